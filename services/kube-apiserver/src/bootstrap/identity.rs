//! API server identity: each server renews a Lease in kube-system while it runs, and garbage-collects expired ones.
//! The Lease also tells the other servers its level.

use std::time::Duration;

use apimachinery::{level, meta, time};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::Writer;
use crate::state::{Shared, State};
use crate::storage::Preconditions;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{int_at, object, set, str_at};

const GROUP: &str = "coordination.k8s.io";
const NAMESPACE: &str = "kube-system";
/// Distinguishes identity leases from leader election leases.
const LABEL: &str = "apiserver.kubernetes.io/identity";
const COMPONENT: &str = "kube-apiserver";
/// Holds the minor number of the level and the holder, such as `37 apiserver-…`. After a rollback, an earlier system
/// takes the Lease over and leaves the annotation in place, which then names another holder.
const LEVEL_ANNOTATION: &str = "corten.dev/level";
/// Lease duration and garbage collection interval, in seconds.
const DURATION: u32 = 3600;
const RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// Renews and garbage-collects leases until shutdown.
pub async fn run(state: Shared) {
    let host = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let name = lease_name(&host);
    let holder = format!("{name}_{}", uuid::Uuid::new_v4());
    let mut swept: Option<Instant> = None;
    loop {
        if let Err(error) = renew(&state, &host, &name, &holder).await {
            tracing::warn!(%error, name, "failed to renew the identity lease");
        }
        if swept.is_none_or(|at| at.elapsed() >= Duration::from_secs(DURATION.into())) {
            swept = Some(Instant::now());
            if let Err(error) = delete_expired(&state).await {
                tracing::warn!(%error, "failed to delete expired identity leases");
            }
        }
        tokio::select! {
            () = state.shutdown.wait() => return,
            () = tokio::time::sleep(RENEW_INTERVAL) => {}
        }
    }
}

/// Derives a name that is stable across restarts on the same host.
fn lease_name(host: &str) -> String {
    format!("apiserver-{}", base32(&Sha256::digest(host)[..16]))
}

/// Encodes as lowercase RFC 4648 base32 without padding.
fn base32(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    let bit = |at: usize| bytes.get(at / 8).map_or(0, |byte| usize::from((byte >> (7 - at % 8)) & 1));
    let digit = |start: usize| (start..start + 5).fold(0, |digit, at| (digit << 1) | bit(at));
    (0..bytes.len() * 8).step_by(5).map(|start| char::from(ALPHABET[digit(start)])).collect()
}

async fn renew(state: &Shared, host: &str, name: &str, holder: &str) -> Result<(), ApiError> {
    let now = time::now_rfc3339_micro();
    let announced = format!("{} {holder}", level::MINOR);
    let mut lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {LABEL: COMPONENT, "kubernetes.io/hostname": host}},
        "spec": {"holderIdentity": holder, "leaseDurationSeconds": DURATION, "renewTime": now},
    });
    meta::set_annotation(&mut lease, LEVEL_ANNOTATION, &announced);
    let found = Writer::new(state).ensure(GROUP, "leases", lease.clone()).await?;
    let renewed = |mut found: Value| {
        set(&mut found, "spec", lease["spec"].clone());
        for (key, value) in lease["metadata"]["labels"].as_object().into_iter().flatten() {
            set(object(object(&mut found, "metadata"), "labels"), key, value.clone());
        }
        meta::set_annotation(&mut found, LEVEL_ANNOTATION, &announced);
        Ok(found)
    };
    let res = state.storage.require(GROUP, "leases")?;
    state.storage.guaranteed_update(res, NAMESPACE, &found.name, &Preconditions::default(), renewed).await.map(drop)
}

async fn delete_expired(state: &Shared) -> Result<(), ApiError> {
    let Some(res) = state.resource(GROUP, "v1", "leases") else { return Ok(()) };
    let now = jiff::Timestamp::now();
    for lease in state.storage.list(res, Some(NAMESPACE)).await?.0 {
        if !is_expired(&lease.object(), now) {
            continue;
        }
        let same = Preconditions { resource_version: Some(lease.revision.to_string()), ..Preconditions::default() };
        match state.storage.delete(res, NAMESPACE, &lease.name, &same).await {
            Err(error) if !matches!(error.code(), 404 | 409) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Describes a server of an older level. One that is down counts until its Lease expires, since it may come back.
pub fn older_server(state: &State) -> Option<String> {
    let cache = state.storage.cache(state.resource(GROUP, "v1", "leases")?);
    let now = jiff::Timestamp::now();
    let (leases, _) = cache.snapshot(&format!("{NAMESPACE}/"));
    let servers = leases.iter().filter(|stored| stored.labels.get(LABEL) == Some(COMPONENT));
    let lease = servers.map(|stored| stored.object()).find(|lease| is_older(lease) && !is_expired(lease, now))?;
    let host = meta::label(&lease, "kubernetes.io/hostname").unwrap_or_default();
    Some(format!("that of {host} (Lease {})", meta::key(&lease)))
}

/// Returns true if the holder of an identity lease has announced a lower level, or none.
fn is_older(lease: &Value) -> bool {
    let announced = meta::annotation(lease, LEVEL_ANNOTATION).and_then(|text| text.split_once(' '));
    let minor = announced.filter(|(_, holder)| *holder == str_at(lease, &["spec", "holderIdentity"]));
    minor.and_then(|(minor, _)| minor.parse::<u32>().ok()).is_none_or(|minor| minor < level::MINOR)
}

/// Returns true for an API server identity lease that has expired.
fn is_expired(lease: &Value, now: jiff::Timestamp) -> bool {
    let renewed = time::parse_rfc3339(str_at(lease, &["spec", "renewTime"]));
    let lasts = int_at(lease, &["spec", "leaseDurationSeconds"]);
    str_at(lease, &["metadata", "labels", LABEL]) == COMPONENT
        && renewed.ok().zip(lasts).is_none_or(|(renewed, lasts)| renewed.as_second() + lasts < now.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_derive_from_hostname() {
        assert_eq!(base32(b"foobar"), "mzxw6ytboi");
        let name = lease_name("node-1");
        assert!(name.len() == "apiserver-".len() + 26 && name == lease_name("node-1") && name != lease_name("node-2"));
    }

    #[test]
    fn only_the_holder_announces_a_level() {
        for (announced, want) in [
            (format!("{} holder", level::MINOR), false),
            (format!("{} holder", level::MINOR + 1), false),
            (format!("{} holder", level::MINOR - 1), true),
            (format!("{} predecessor", level::MINOR), true),
            (String::new(), true),
        ] {
            let metadata = json!({"annotations": {LEVEL_ANNOTATION: announced}});
            let lease = json!({"metadata": metadata, "spec": {"holderIdentity": "holder"}});
            assert_eq!(is_older(&lease), want, "{lease}");
        }
    }

    #[test]
    fn identity_leases_expire() {
        let now = time::parse_rfc3339("2026-01-02T04:00:00Z").expect("a time");
        let lease = |component: &str, renewed: &str| json!({"metadata": {"labels": {LABEL: component}}, "spec": {"renewTime": renewed, "leaseDurationSeconds": 3600}});
        for (lease, want) in [
            (lease(COMPONENT, "2026-01-02T02:59:59.000000Z"), true),
            (lease(COMPONENT, "2026-01-02T03:00:01.000000Z"), false),
            (lease("another", "2026-01-02T02:59:59.000000Z"), false),
            (json!({"metadata": {"labels": {LABEL: COMPONENT}}}), true),
            (json!({"metadata": {"name": "kube-scheduler"}}), false),
        ] {
            assert_eq!(is_expired(&lease, now), want, "{lease}");
        }
    }
}
