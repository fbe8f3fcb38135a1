//! Cleans up when the gateway is disabled: deletes the LoadBalancer Services that it has created, and removes their
//! addresses from the statuses of Ingresses and Gateways.
//!
//! The gateway is disabled on one control plane machine after another, and only the last machine may clean up. If an
//! earlier machine cleaned up, the leader on a remaining machine would create the Services again. The new Services
//! would have different addresses, and would lack the source ranges that an administrator has added.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use apimachinery::{meta, tree};
use client::{Client, DeleteParams, Error, ListParams, Patch, Resource, resource};
use controller::ignore_not_found;
use controller::leader::ElectionConfig;
use daemon::Outcome;
use serde_json::{Value, json};
use tracing::{info, warn};

use super::NAME;
use super::plan::managed_by_selector;
use crate::caches::{GATEWAYS, INGRESSES};
use crate::frontend::{self, NAMESPACE};

/// Limits the cleanup, because it holds up other changes of the machine's configuration.
const TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Cleans up, unless another gateway of the control plane still runs.
pub async fn run(client: &Client) -> Outcome {
    let attempts = async {
        while let Err(error) = attempt(client).await {
            warn!(%error, "failed to clean up");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    Ok(tokio::time::timeout(TIMEOUT, attempts).await?)
}

async fn attempt(client: &Client) -> Result<(), Error> {
    let ours = ListParams { label_selector: managed_by_selector(), ..ListParams::default() };
    if client.list(resource::SERVICES, Some(NAMESPACE), &ours).await?.items.is_empty() || has_leader(client).await? {
        return Ok(());
    }
    // List the Services again, since `has_leader` has taken several seconds.
    let services = client.list(resource::SERVICES, Some(NAMESPACE), &ours).await?.items;
    let addresses: BTreeSet<&str> = services.iter().flat_map(frontend::addresses).collect();
    for resource in [INGRESSES, GATEWAYS] {
        withdraw(client, resource, &addresses).await?;
    }
    // The Services are deleted last, because a retry needs their addresses.
    for resource in [resource::ENDPOINTSLICES, resource::SERVICES] {
        for object in client.list(resource, Some(NAMESPACE), &ours).await?.items {
            ignore_not_found(
                client.delete(resource, Some(NAMESPACE), meta::name(&object), &DeleteParams::default()).await,
            )?;
        }
    }
    info!(services = services.len(), "cleaned up");
    Ok(())
}

/// Watches the leader election's Lease for a while, and returns true if another gateway writes it. Releasing the Lease
/// counts as a write. A gateway that releases it because it is being disabled will run its own cleanup afterwards.
async fn has_leader(client: &Client) -> Result<bool, Error> {
    let Some(first) = ignore_not_found(client.get(resource::LEASES, Some(NAMESPACE), NAME).await)? else {
        return Ok(false);
    };
    let end = Instant::now() + observation_time(&first);
    while Instant::now() < end {
        tokio::time::sleep(POLL_INTERVAL).await;
        let lease = client.get(resource::LEASES, Some(NAMESPACE), NAME).await?;
        if lease["spec"] != first["spec"] {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the time within which any other running gateway would have written this Lease.
fn observation_time(lease: &Value) -> Duration {
    let ElectionConfig { lease_duration, retry_period, .. } = ElectionConfig::default();
    let is_free = tree::str_at(lease, &["spec", "holderIdentity"]).is_empty();
    // Wait for three retry periods, since jitter can stretch one period to more than twice its length. If the Lease is
    // held, it must also expire first.
    retry_period * 3 + if is_free { Duration::ZERO } else { lease_duration }
}

/// Removes the addresses from the statuses of all objects of a resource. Other Services may get these addresses, so
/// tools that derive DNS records from a status must no longer find them there.
async fn withdraw(client: &Client, resource: Resource<'static>, addresses: &BTreeSet<&str>) -> Result<(), Error> {
    let Some(list) = ignore_not_found(client.list(resource, None, &ListParams::default()).await)? else {
        return Ok(());
    };
    for object in &list.items {
        let Some(status) = withdrawal(object, addresses) else { continue };
        let namespace = Some(meta::namespace(object));
        let patch = Patch::Merge(json!({"status": status}));
        ignore_not_found(client.patch(resource, namespace, meta::name(object), Some("status"), &patch).await)?;
    }
    Ok(())
}

/// Returns the fields to replace in the status of an Ingress or a Gateway that shows one of these addresses.
fn withdrawal(object: &Value, addresses: &BTreeSet<&str>) -> Option<Value> {
    // An Ingress has its addresses in `status.loadBalancer`, and a Gateway has them in `status.addresses`.
    if frontend::addresses(object).iter().any(|address| addresses.contains(address)) {
        return Some(json!({"loadBalancer": {"ingress": []}}));
    }
    let mut shown = tree::items(object, &["status", "addresses"]).iter().filter_map(|entry| entry["value"].as_str());
    if shown.any(|address| addresses.contains(address)) {
        return Some(json!({"addresses": null, "conditions": null, "listeners": null}));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statuses_with_our_addresses_are_withdrawn() {
        let ours = BTreeSet::from(["192.0.2.1"]);
        // `expected` is a field that the patch must contain, or `None` if the status must be left alone.
        for (status, expected) in [
            (json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}), Some("loadBalancer")),
            (json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}}), None),
            (json!({"addresses": [{"value": "192.0.2.1"}]}), Some("addresses")),
            (json!({"addresses": [{"value": "192.0.2.2"}]}), None),
            (json!({}), None),
        ] {
            let fields = withdrawal(&json!({"status": status}), &ours);
            assert_eq!(fields.is_some(), expected.is_some(), "{status}");
            assert!(fields.zip(expected).is_none_or(|(fields, name)| fields.get(name).is_some()), "{status}");
        }
    }

    #[test]
    fn candidates_get_the_time_to_replace_a_leader_that_has_died() {
        // By default the retry period is 2 seconds, and a Lease lasts 15 seconds. A free Lease is therefore watched
        // for 3 * 2 seconds, and a held Lease for 15 seconds longer.
        for (holder, seconds) in [(json!(null), 6), (json!(""), 6), (json!("other"), 21)] {
            assert_eq!(observation_time(&json!({"spec": {"holderIdentity": holder}})).as_secs(), seconds, "{holder}");
        }
    }
}
