//! Lets the plugin start a pod that no policy affects while the daemon is down.
//!
//! The plugin queries the API server itself, because state saved by the daemon would lack the policies created since.

use std::net::IpAddr;
use std::path::Path;
use std::{fs, io};

use client::{Client, ListParams};
use daemon::Failure;
use netlink::nftables::{Connection, Contents, Family};
use serde::Deserialize;
use serde_json::Value;

use super::attachments::{PodName, unless_missing};
use super::ruleset::TABLE;
use super::selector::{Labels, Selector};
use super::sources::{POD_VIEW, POLICIES};

/// A link to the daemon's kubeconfig.
const KUBECONFIG: &str = "/run/cni/corten-policy.conf";

/// Links the daemon's kubeconfig to where the plugin finds it.
///
/// # Errors
/// The link cannot be made.
pub fn share_kubeconfig(path: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(KUBECONFIG))?;
    std::os::unix::fs::symlink(std::path::absolute(path)?, KUBECONFIG)
}

/// Returns the reason why a pod must wait for the daemon, if it must.
pub async fn reason_to_wait(pod: &PodName, addresses: &[IpAddr]) -> Result<Option<String>, Failure> {
    // The plugin can attach a namespace that is not a pod's, to which no policy applies.
    if !pod.namespace.is_empty()
        && let Some(policy) = selecting_policy(pod).await?
    {
        return Ok(Some(format!("the NetworkPolicy {policy} selects the pod")));
    }
    if Connection::new()?.contents(Family::Inet, TABLE).await? == Contents::default() {
        return Ok(None);
    }
    let rules = netlink::nft(&format!("list table inet {TABLE}")).await?;
    let mut named = rules.split([' ', '\t', '\n', ',']).filter_map(|word| word.parse::<IpAddr>().ok());
    let inherited = named.find(|address| addresses.contains(address));
    Ok(inherited.map(|address| format!("the rules still give {address} the rights of an earlier pod")))
}

async fn selecting_policy(pod: &PodName) -> Result<Option<String>, Failure> {
    let client = Client::from_kubeconfig(&fs::read_link(KUBECONFIG)?)?;
    let all = ListParams::default();
    let policies = client.list(POLICIES, Some(&*pod.namespace), &all).await?.items;
    if policies.is_empty() {
        return Ok(None);
    }
    let pods = client.list(POD_VIEW, Some(&*pod.namespace), &all).await?.items;
    let own = pods.iter().find(|one| one["metadata"]["uid"] == *pod.uid).ok_or("the API server lacks the pod")?;
    let labels = Option::<Labels>::deserialize(&own["metadata"]["labels"])?.unwrap_or_default();
    // A selector that is absent or unreadable selects every pod.
    let selects =
        |policy: &&Value| Selector::deserialize(&policy["spec"]["podSelector"]).unwrap_or_default().matches(&labels);
    Ok(policies.iter().find(selects).map(|policy| policy["metadata"]["name"].to_string()))
}
