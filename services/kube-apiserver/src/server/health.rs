//! /healthz, /livez and /readyz. Each runs a list of checks, which also have their own paths. Output matches
//! upstream's.

use self::Milestone::{Aggregating, Listed, Started};
use crate::context::Call;
use crate::state::State;
use crate::transport::body::Response;
use crate::transport::respond;
use api_resources::errors::ApiError;
use std::fmt::Write;
use std::time::Duration;

/// Timeout of the etcd check.
const ETCD_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that a check of the start waits for. None is ever left again, since these checks decide liveness too.
#[derive(Clone, Copy)]
enum Milestone {
    /// The bootstrap objects exist and the background tasks run.
    Started,
    /// The watch caches of these resources of one group have been filled.
    Listed(&'static str, &'static [&'static str]),
    /// The aggregator routes by the stored APIServices.
    Aggregating,
}

const ADMISSION: Milestone =
    Listed("admissionregistration.k8s.io", &["mutatingwebhookconfigurations", "validatingwebhookconfigurations"]);
const DEFINITIONS: Milestone = Listed("apiextensions.k8s.io", &["customresourcedefinitions"]);

/// Checks of the start, with upstream's names and order.
const START_CHECKS: &[(&str, Milestone)] = &[
    ("poststarthook/start-apiserver-admission-initializer", ADMISSION),
    ("poststarthook/generic-apiserver-start-informers", Started),
    ("poststarthook/priority-and-fairness-config-consumer", Started),
    ("poststarthook/priority-and-fairness-filter", Started),
    ("poststarthook/storage-object-count-tracker-hook", Started),
    ("poststarthook/start-apiextensions-informers", DEFINITIONS),
    ("poststarthook/start-apiextensions-controllers", Started),
    ("poststarthook/crd-informer-synced", DEFINITIONS),
    ("poststarthook/start-system-namespaces-controller", Started),
    ("poststarthook/start-cluster-authentication-info-controller", Started),
    ("poststarthook/start-kube-apiserver-identity-lease-controller", Started),
    ("poststarthook/start-kube-apiserver-identity-lease-garbage-collector", Started),
    ("poststarthook/start-legacy-token-tracking-controller", Started),
    ("poststarthook/start-service-ip-repair-controllers", Started),
    ("poststarthook/rbac/bootstrap-roles", Started),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", Started),
    ("poststarthook/priority-and-fairness-config-producer", Started),
    ("poststarthook/bootstrap-controller", Started),
    ("poststarthook/start-kubernetes-service-cidr-controller", Started),
    ("poststarthook/start-kube-aggregator-informers", Aggregating),
    ("poststarthook/apiservice-status-local-available-controller", Aggregating),
    ("poststarthook/apiservice-status-remote-available-controller", Aggregating),
    ("poststarthook/apiservice-registration-controller", Aggregating),
    ("poststarthook/apiservice-discovery-controller", Aggregating),
    ("poststarthook/kube-apiserver-autoregistration", Started),
    ("autoregister-completion", Started),
    ("poststarthook/apiservice-openapi-controller", Aggregating),
    ("poststarthook/apiservice-openapiv3-controller", Aggregating),
];

impl Milestone {
    fn is_reached(self, state: &State) -> bool {
        let is_listed = |res| state.storage.cache(res).is_synced();
        match self {
            Started => state.is_started(),
            Listed(group, plurals) => plurals.iter().filter_map(|one| state.resource(group, "v1", one)).all(is_listed),
            Aggregating => state.aggregator.is_synced(),
        }
    }
}

/// Lists the paths of all checks except those that depend on configuration.
pub fn paths() -> Vec<String> {
    let mut paths = Vec::new();
    for which in ["healthz", "livez", "readyz"] {
        let own: &[&str] = if which == "readyz" { &["etcd-readiness", "informer-sync", "shutdown"] } else { &[] };
        let checks = ["ping", "log", "etcd"].iter().chain(own).chain(START_CHECKS.iter().map(|(name, _)| name));
        paths.push(format!("/{which}"));
        paths.extend(checks.map(|check| format!("/{which}/{check}")));
    }
    paths
}

/// Name and result of a check. The failure reason is shown only on the check's own path.
type Check = (&'static str, Result<(), String>);

/// Serves `/<which>`, or `/<which>/<single>` for one check.
pub async fn serve(call: &Call, which: &'static str, single: &str) -> Result<Response, ApiError> {
    let checks = checks(call, which).await;
    for (name, result) in checks.iter().filter(|(name, _)| single.is_empty() || *name == single) {
        call.state.metrics.health_checks.record(name, which, result.is_ok());
    }
    if !single.is_empty() {
        let (_, result) = checks.iter().find(|(name, _)| *name == single).ok_or_else(ApiError::no_such_path)?;
        return Ok(match result {
            Ok(()) => respond::text(200, "ok"),
            Err(reason) => respond::text(500, format!("internal server error: {reason}\n")),
        });
    }
    let (status, text) = report(which, &checks, call.query.all("exclude").collect(), call.query.has("verbose"));
    Ok(respond::text(status, text))
}

async fn checks(call: &Call, which: &str) -> Vec<Check> {
    let state = &call.state;
    let store = match tokio::time::timeout(ETCD_TIMEOUT, state.storage.store().revision()).await {
        Ok(reply) => reply.map(drop).map_err(|e| e.to_string()),
        Err(_) => Err("the store does not answer in time".into()),
    };
    let reached = |milestone: Milestone| if milestone.is_reached(state) { Ok(()) } else { Err("not finished".into()) };
    let mut checks: Vec<Check> = vec![("ping", Ok(())), ("log", Ok(())), ("etcd", store.clone())];
    if which == "readyz" {
        let is_disk_full = tokio::time::timeout(ETCD_TIMEOUT, state.storage.store().is_disk_full());
        let is_disk_full = store.is_ok() && is_disk_full.await == Ok(true);
        checks.push(("etcd-readiness", if is_disk_full { Err(store_api::DISK_FULL.into()) } else { store }));
    }
    if let Some(health) = state.storage.encryption().health().await {
        checks.push(("kms-providers", health.map_err(|e| e.to_string())));
    }
    if which == "readyz" {
        checks.push(("informer-sync", reached(Started)));
    }
    checks.extend(START_CHECKS.iter().map(|(name, milestone)| (*name, reached(*milestone))));
    if which == "readyz" {
        let shutting_down = state.shutdown.triggered();
        checks.push(("shutdown", if shutting_down { Err("process is shutting down".into()) } else { Ok(()) }));
    }
    checks
}

/// Returns status and body: `ok`, or one line per check if `verbose` is set or a check failed.
fn report(which: &str, checks: &[Check], mut excluded: Vec<&str>, verbose: bool) -> (u16, String) {
    excluded.sort_unstable();
    excluded.dedup();
    let mut text = String::new();
    let mut healthy = true;
    for (name, result) in checks {
        let skipped = excluded.iter().position(|e| e == name).map(|at| excluded.remove(at)).is_some();
        // Writing to a String cannot fail.
        let _ = match result {
            _ if skipped => writeln!(text, "[+]{name} excluded: ok"),
            Ok(()) => writeln!(text, "[+]{name} ok"),
            Err(_) => writeln!(text, "[-]{name} failed: reason withheld"),
        };
        healthy &= skipped || result.is_ok();
    }
    if !excluded.is_empty() {
        let unknown: Vec<String> = excluded.iter().map(|e| format!("{e:?}")).collect();
        let _ = writeln!(text, "warn: some health checks cannot be excluded: no matches for {}", unknown.join(","));
    }
    match (healthy, verbose) {
        (false, _) => (500, format!("{text}{which} check failed\n")),
        (true, true) => (200, format!("{text}{which} check passed\n")),
        (true, false) => (200, "ok".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_is_reported_check_by_check() {
        let checks: &[Check] = &[("ping", Ok(())), ("etcd", Err("secret".into()))];
        let good: &[Check] = &[("ping", Ok(())), ("etcd", Ok(()))];
        let table = [
            (checks, vec![], false, 500, "[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n"),
            (checks, vec!["etcd"], false, 200, "ok"),
            (checks, vec!["etcd"], true, 200, "[+]ping ok\n[+]etcd excluded: ok\nreadyz check passed\n"),
            (good, vec![], false, 200, "ok"),
            (
                good,
                vec!["z", "a", "z"],
                true,
                200,
                "[+]ping ok\n[+]etcd ok\nwarn: some health checks cannot be excluded: no matches for \"a\",\"z\"\nreadyz check passed\n",
            ),
        ];
        for (checks, excluded, verbose, status, text) in table {
            assert_eq!(report("readyz", checks, excluded, verbose), (status, text.to_owned()));
        }
    }
}
