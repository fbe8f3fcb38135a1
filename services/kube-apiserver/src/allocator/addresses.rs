//! Cluster IP allocation. Each IP is claimed by creating an IPAddress object, which only one request can do.

use std::collections::HashSet;
use std::net::IpAddr;

use apimachinery::time;
use daemon::task;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::range::Range;
use super::{Context, invalid};
use crate::storage::{Preconditions, Storage, Stored, Swap};
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::service::family_of;
use api_resources::strategy::tree::{items, str_at};

const GROUP: &str = "networking.k8s.io";
/// Age after which an IPAddress without a Service is considered leaked.
const IN_FLIGHT_SECONDS: i64 = 60;

/// Claims the address a client asked for.
pub async fn claim(cx: &Context<'_>, svc: &Value, ranges: &[Range], text: &str) -> Result<Value, ApiError> {
    let fail = |reason: String| {
        let list = svc["spec"]["clusterIPs"].clone();
        invalid(svc, &[FieldError::invalid("spec.clusterIPs", list, format!("failed to allocate IP {text}: {reason}"))])
    };
    let ip: IpAddr = text.parse().map_err(|_| fail("it is not an address".into()))?;
    if !ranges.iter().any(|range| range.contains(ip)) {
        return Err(fail("the provided network does not match the current range".into()));
    }
    if try_claim(cx, svc, ip).await? { Ok(json!(text)) } else { Err(fail("provided IP is already allocated".into())) }
}

/// Claims any free address.
pub async fn any(cx: &Context<'_>, svc: &Value, ranges: &[Range]) -> Result<Value, ApiError> {
    let claims = cx.storage.cache(cx.storage.require(GROUP, "ipaddresses")?);
    let is_taken = |ip: &IpAddr| claims.get(&ip.to_string()).is_some();
    let random = rand::random::<u128>();
    let all = || ranges.iter().flat_map(move |range| range.order(random));
    // The cache avoids most failed attempts, but the store is authoritative.
    for ip in all().filter(|ip| !is_taken(ip)) {
        if try_claim(cx, svc, ip).await? {
            return Ok(json!(ip.to_string()));
        }
    }
    // The range looks full: try to take over leaked addresses, and those that were released meanwhile.
    for ip in all() {
        if try_claim(cx, svc, ip).await? {
            return Ok(json!(ip.to_string()));
        }
    }
    Err(ApiError::internal("failed to allocate a serviceIP: range is full"))
}

async fn try_claim(cx: &Context<'_>, svc: &Value, ip: IpAddr) -> Result<bool, ApiError> {
    let res = cx.storage.require(GROUP, "ipaddresses")?;
    let storage = cx.storage;
    let namespace = str_at(svc, &["metadata", "namespace"]);
    let name = str_at(svc, &["metadata", "name"]);
    if cx.dry_run {
        return Ok(storage.get(res, "", &ip.to_string()).await?.is_none());
    }
    // The existing claim can be released between any two of these steps. The address is then free, so start again.
    loop {
        match storage.create(res, record(ip, namespace, name, cx.now)).await {
            Ok(_) => return Ok(true),
            Err(e) if e.code() == 409 => {}
            Err(e) => return Err(e),
        }
        let Some(found) = storage.get(res, "", &ip.to_string()).await? else { continue };
        if !is_free(storage, &found, ip, namespace, name, cx.now).await? {
            return Ok(false);
        }
        match storage.swap(res, record(ip, namespace, name, cx.now), found.revision).await? {
            Swap::Done(_) => return Ok(true),
            Swap::Conflict(Some(_)) => return Ok(false),
            Swap::Conflict(None) => {}
        }
    }
}

/// Returns true if no Service has the IP and the claim is either from our own earlier attempt or leaked.
async fn is_free(
    storage: &Storage,
    found: &Stored,
    ip: IpAddr,
    namespace: &str,
    name: &str,
    now: &str,
) -> Result<bool, ApiError> {
    let claim = found.object();
    let parent = &claim["spec"]["parentRef"];
    let home = str_at(parent, &["namespace"]);
    let owner = str_at(parent, &["name"]);
    if str_at(parent, &["resource"]) != "services" {
        return Ok(false);
    }
    let holder = storage.get(storage.require("", "services")?, home, owner).await?;
    if holder.is_some_and(|s| holds(&s.object(), ip)) {
        return Ok(false);
    }
    Ok((home, owner) == (namespace, name) || is_old(&claim, now))
}

fn holds(svc: &Value, ip: IpAddr) -> bool {
    items(svc, &["spec", "clusterIPs"]).iter().filter_map(Value::as_str).any(|t| t.parse() == Ok(ip))
}

fn is_old(claim: &Value, now: &str) -> bool {
    let created = time::parse_rfc3339(str_at(claim, &["metadata", "creationTimestamp"]));
    match (created, time::parse_rfc3339(now)) {
        (Ok(c), Ok(n)) => n.as_second() - c.as_second() > IN_FLIGHT_SECONDS,
        _ => true,
    }
}

fn record(ip: IpAddr, namespace: &str, name: &str, now: &str) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IPAddress",
        "metadata": {
            "name": ip.to_string(),
            "uid": uuid::Uuid::new_v4().to_string(),
            "creationTimestamp": now,
            "generation": 1,
            "labels": {
                "ipaddress.kubernetes.io/ip-family": family_of(ip),
                "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
            },
        },
        "spec": {"parentRef": {"group": "", "resource": "services", "namespace": namespace, "name": name}},
    })
}

/// Releases addresses in the background, if they still belong to this Service.
pub fn release(cx: &Context<'_>, svc: &Value, ips: Vec<String>) {
    release_before(cx, svc, ips, i64::MAX);
}

/// Like [`release`], but keeps claims that were written after `revision`. Returns the background task, if there is one.
///
/// A claim that is newer than the deletion of a Service belongs to a successor with the same name, which may not have
/// been stored yet.
pub fn release_before(cx: &Context<'_>, svc: &Value, ips: Vec<String>, revision: i64) -> Option<JoinHandle<()>> {
    if cx.dry_run || ips.is_empty() {
        return None;
    }
    let storage = cx.storage.clone();
    let owner = (str_at(svc, &["metadata", "namespace"]).to_owned(), str_at(svc, &["metadata", "name"]).to_owned());
    Some(tokio::spawn(task::isolated(async move {
        for ip in ips {
            if let Err(error) = drop_claim(&storage, &ip, &owner, revision).await {
                tracing::warn!(%ip, %error, "failed to release a cluster IP; it will be repaired at the next start");
            }
        }
    })))
}

async fn drop_claim(storage: &Storage, ip: &str, owner: &(String, String), revision: i64) -> Result<(), ApiError> {
    let res = storage.require(GROUP, "ipaddresses")?;
    let Some(found) = storage.get(res, "", ip).await? else { return Ok(()) };
    if found.revision > revision {
        return Ok(());
    }
    let claim = found.object();
    let parent = &claim["spec"]["parentRef"];
    let ours = (str_at(parent, &["namespace"]), str_at(parent, &["name"])) == (owner.0.as_str(), owner.1.as_str());
    // The Service may have been recreated with the same address.
    let again = storage.get(storage.require("", "services")?, &owner.0, &owner.1).await?;
    let held = again.is_some_and(|s| ip.parse().is_ok_and(|ip| holds(&s.object(), ip)));
    if ours && !held {
        storage.remove(res, &found).await?;
    }
    Ok(())
}

/// Creates missing IPAddress objects and deletes leaked ones. Recent ones are kept: another server may be using them.
pub async fn repair(cx: &Context<'_>, services: &[Value]) -> Result<(), ApiError> {
    let res = cx.storage.require(GROUP, "ipaddresses")?;
    // One list, since a read for each of thousands of Services would keep the server unready for a minute.
    cx.storage.cache(res).synced().await;
    let (claims, _) = cx.storage.list(res, None).await?;
    let claimed: HashSet<&str> = claims.iter().map(|claim| claim.name.as_str()).collect();
    let mut used = HashSet::new();
    for svc in services {
        for ip in items(svc, &["spec", "clusterIPs"]).iter().filter_map(|v| v.as_str()?.parse::<IpAddr>().ok()) {
            used.insert(ip.to_string());
            if claimed.contains(ip.to_string().as_str()) {
                continue;
            }
            let claim = record(ip, str_at(svc, &["metadata", "namespace"]), str_at(svc, &["metadata", "name"]), cx.now);
            match cx.storage.create(res, claim).await {
                Err(e) if e.code() != 409 => return Err(e),
                _ => {}
            }
        }
    }
    for claim in claims.iter().filter(|claim| !used.contains(&claim.name)) {
        let object = claim.object();
        let managed =
            str_at(&object, &["metadata", "labels", "ipaddress.kubernetes.io/managed-by"]) == "ipallocator.k8s.io";
        if managed && is_old(&object, cx.now) {
            let same = Preconditions { resource_version: Some(claim.revision.to_string()), ..Preconditions::default() };
            match cx.storage.delete(res, "", &claim.name, &same).await {
                Err(e) if !matches!(e.code(), 404 | 409) => return Err(e),
                _ => {}
            }
        }
    }
    Ok(())
}
