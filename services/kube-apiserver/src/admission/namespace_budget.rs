//! Bounds the objects of one namespace that node services keep in memory, and how fast they change.
//! Not in upstream.
//!
//! Nothing is reserved, so the writes that are in flight together can overshoot.

use std::time::{Duration, Instant};

use api_resources::errors::ApiError;
use apimachinery::{meta, tree};
use node_services::budget::{self, Factor};
use serde_json::Value;

use super::budget_usage::{Usage, warn_if_nearly_full};
use super::{AdmissionFuture, AdmissionRequest, Plugin, current_cache, get_object};
use crate::admission_config::Bucket;
use crate::context::Context;
use crate::state::State;
use crate::storage::weight::{self, Weight};
use crate::user::UserInfo;

/// Group, resource, and the weights in MiB of one object and of all in a namespace.
/// See `docs/cluster/namespace-budgets.md`.
const BUDGETS: [(&str, &str, usize, usize); 9] = [
    ("", "configmaps", 32, 512),
    ("", "persistentvolumeclaims", 4, 128),
    ("", "pods", 4, 768),
    ("", "secrets", 32, 1024),
    ("", "services", 4, 128),
    ("certificates.k8s.io", "podcertificaterequests", 4, 256),
    ("discovery.k8s.io", "endpointslices", 8, 256),
    ("networking.k8s.io", "networkpolicies", 4, 16),
    ("resource.k8s.io", "resourceclaims", 4, 128),
];
/// What each node adds to the budget for pods: three ordinary ones, since a DaemonSet grows with the cluster.
const PODS_FOR_EACH_NODE: usize = 512 << 10;
/// The budget for finished pods, which stay until the cluster has 12,500 of them. It holds that many pods of a CI
/// system, so that they do not stop new ones before the pod garbage collector deletes any.
const FINISHED_PODS: usize = 2048 << 20;
const FINISHED_PODS_NAME: &str = "finished pods";
/// The weight that may be written to a namespace in a second.
const RATE: usize = 4 << 20;
/// The largest weight that may use the reserve for small writes. A ConfigMap with 16 KiB of data fits.
const SMALL_WEIGHT: usize = 192 << 10;
/// The API groups that count toward [`RATE`] besides [`BUDGETS`]: workloads, what the gateway reads, and roles, whose
/// check for escalation can be costly.
const PACED_GROUPS: [&str; 5] =
    ["apps", "batch", "networking.k8s.io", gateway_class::GROUP, "rbac.authorization.k8s.io"];
type Count = fn(&Value) -> usize;
/// The parts of a pod that cost more than they weigh, and how many it may have.
const POD_PARTS: [(&str, Count, usize); 3] = [
    // The NetworkPolicies of other namespaces search a pod's labels, and cannot be charged for that.
    ("labels", count_labels, 256),
    // The scheduler's time is quadratic in these.
    ("pod affinity terms and topology spread constraints", count_terms, 100),
    // Each costs its node a key, and the signer a certificate.
    ("podCertificate sources", count_certificates, 16),
];

pub struct NamespaceBudget;

impl Plugin for NamespaceBudget {
    fn name(&self) -> &'static str {
        "NamespaceBudget"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if request.writes("", "namespaces")
                && meta::label(request.object, budget::LABEL).is_some_and(|value| Factor::parse(value).is_none())
            {
                return Err(request.forbidden(&format!("the label {} must be {}", budget::LABEL, Factor::SYNTAX)));
            }
            let row = BUDGETS.iter().find(|(group, plural, ..)| request.writes(group, plural));
            let group = request.resource.group();
            let plural = request.resource.plural();
            let is_paced = request.writes(group, plural) && is_paced(cx.user, group, plural) && !cx.dry_run;
            if (row.is_none() && !is_paced) || request.namespace.is_empty() || cx.user.in_group("system:masters") {
                return Ok(());
            }
            let new = weigh(request.object);
            let factor = factor(cx, request.namespace).await?;
            if is_paced {
                let cost = Duration::from_secs_f64(new as f64 / factor.times(RATE) as f64);
                let fallback = Bucket::fallback(new <= SMALL_WEIGHT, request.old.is_none());
                let rates = &cx.state.admission.write_rates;
                rates.try_acquire(request.namespace, fallback, cost, Instant::now()).map_err(throttled)?;
            }
            let Some(&(_, plural, one, all)) = row else { return Ok(()) };
            if plural == "pods"
                && let Some(figures) = excess_parts(request.object, request.old, factor)
            {
                return Err(refusal(request, plural, &figures));
            }
            let one = factor.times(one << 20);
            // A namespace that is over its budget must be able to shrink, and to lose finalizers.
            if new > one && new > request.old.map_or(0, weigh) {
                let figures = format!("it weighs {} KiB, and one object may weigh {} KiB", new >> 10, one >> 10);
                return Err(refusal(request, plural, &figures));
            }
            let limits = limits(plural, all, cx.state.storage.node_count(), factor);
            // Far from the limits, a cache that lags is good enough.
            let roughly = cx.state.storage.cache(request.resource).weight(request.namespace);
            if roughly.active + new <= limits.active / 2 && roughly.finished + new <= limits.finished / 2 {
                return Ok(());
            }
            let used = current_cache(cx, request.resource).await.weight(request.namespace);
            for demand in demands(plural, request.object, request.old, used, limits) {
                let Demand { things, requested, others, limit } = demand;
                if others + requested > limit {
                    let [requested, others, limit] = [requested, others, limit].map(|bytes| bytes >> 10);
                    let figures = format!("requested {requested} KiB, used {others} KiB of {limit} KiB");
                    return Err(refusal(request, things, &figures));
                }
                warn_if_nearly_full(cx, things, others + requested, limit);
            }
            Ok(())
        })
    }
}

/// What a write asks of one budget, in bytes of weight.
#[derive(Debug, PartialEq, Eq)]
struct Demand {
    /// Names the budget's objects in the plural.
    things: &'static str,
    requested: usize,
    others: usize,
    limit: usize,
}

/// Lists the budgets that must have room for a write. An update that adds no weight needs none.
fn demands(plural: &'static str, new: &Value, old: Option<&Value>, used: Weight, limits: Weight) -> Vec<Demand> {
    let active = |requested, old: usize| Demand {
        things: plural,
        requested,
        others: used.active.saturating_sub(old),
        limit: limits.active,
    };
    let finished = |requested, old: usize| Demand {
        things: FINISHED_PODS_NAME,
        requested,
        others: used.finished.saturating_sub(old),
        limit: limits.finished,
    };
    let Some(old) = old else {
        let mut demands = vec![active(weigh(new), 0)];
        // A pod cannot be kept from finishing, so the budget for finished pods is enforced on new ones.
        demands.extend((plural == "pods").then(|| finished(weigh_finished(new), 0)));
        return demands;
    };
    let is_finished = plural == "pods" && weight::is_finished(tree::str_at(old, &["status", "phase"]));
    let [new, old] = [new, old].map(if is_finished { weigh_finished } else { weigh });
    if new <= old {
        return Vec::new();
    }
    vec![if is_finished { finished(new, old) } else { active(new, old) }]
}

fn refusal(request: &AdmissionRequest<'_>, things: &str, figures: &str) -> ApiError {
    request.forbidden(&format!("{}: {figures}", budget::exceeded(things)))
}

/// Returns the budgets of a resource in one namespace. `all` is the MiB of its row.
fn limits(plural: &str, all: usize, nodes: usize, factor: Factor) -> Weight {
    Weight { active: factor.times(grown(plural, all, nodes)), finished: factor.times(FINISHED_PODS) }
}

/// Lists how much of its budgets each namespace uses, for the resources whose caches run.
pub(super) fn usage(state: &State) -> Vec<Usage> {
    let storage = &state.storage;
    let Some(namespaces) = storage.builtin("", "v1", "namespaces") else { return Vec::new() };
    let nodes = storage.node_count();
    let mut usage = Vec::new();
    for (resource, _) in storage.sizes() {
        let row = BUDGETS.iter().find(|row| (row.0, row.1) == (resource.group(), resource.plural()));
        let Some(&(_, plural, _, all)) = row else { continue };
        for (namespace, used) in storage.cache(&resource).weights() {
            let object = storage.cached_get(namespaces, "", &namespace);
            let factor = Factor::of(object.as_ref().and_then(|found| found.labels.get(budget::LABEL)));
            let limits = limits(plural, all, nodes, factor);
            usage.extend(Usage::if_notable(&namespace, plural, used.active, limits.active));
            usage.extend(Usage::if_notable(&namespace, FINISHED_PODS_NAME, used.finished, limits.finished));
        }
    }
    usage
}

/// Returns the budget of a resource in bytes, from its row's MiB.
fn grown(plural: &str, all: usize, nodes: usize) -> usize {
    (all << 20) + if plural == "pods" { nodes * PODS_FOR_EACH_NODE } else { 0 }
}

/// Whether a write counts toward the rates. The cluster's own components are exempt: they work for all namespaces.
pub(super) fn is_paced(user: &UserInfo, group: &str, plural: &str) -> bool {
    let is_component = match user.name.strip_prefix("system:serviceaccount:") {
        Some(account) => account.starts_with("kube-system:"),
        None => user.name.starts_with("system:"),
    };
    let is_counted = PACED_GROUPS.contains(&group)
        || (group, plural) == ("", "replicationcontrollers")
        || BUDGETS.iter().any(|row| (row.0, row.1) == (group, plural));
    is_counted && !is_component && !user.in_group("system:masters")
}

pub(super) async fn factor(cx: &Context<'_>, namespace: &str) -> Result<Factor, ApiError> {
    let namespace = get_object(cx, "", "namespaces", "", namespace).await?;
    Ok(Factor::of(namespace.as_ref().and_then(|found| found.labels.get(budget::LABEL))))
}

pub(super) fn throttled(wait: Duration) -> ApiError {
    ApiError::too_many_requests(budget::exceeded("writes"), wait.as_secs() as u32 + 1)
}

fn weigh(object: &Value) -> usize {
    weight::weigh(&serde_json::to_vec(object).unwrap_or_default())
}

fn weigh_finished(pod: &Value) -> usize {
    weight::weigh_finished_pod(&serde_json::to_vec(pod).unwrap_or_default())
}

fn excess_parts(pod: &Value, old: Option<&Value>, factor: Factor) -> Option<String> {
    POD_PARTS.into_iter().find_map(|(name, count, limit)| {
        let found = count(pod);
        let most = factor.times(limit);
        (found > most.max(old.map_or(0, count))).then(|| format!("it has {found} {name} of {most}"))
    })
}

fn count_certificates(pod: &Value) -> usize {
    let volumes = tree::items(pod, &["spec", "volumes"]).iter();
    let sources = volumes.flat_map(|volume| tree::items(volume, &["projected", "sources"]));
    sources.filter(|source| tree::has(source, "podCertificate")).count()
}

fn count_terms(pod: &Value) -> usize {
    let kinds = ["podAffinity", "podAntiAffinity"].map(|kind| tree::map_at(pod, &["spec", "affinity", kind]));
    let lists = kinds.into_iter().flatten().flat_map(|lists| lists.values());
    lists.chain([&pod["spec"]["topologySpreadConstraints"]]).filter_map(Value::as_array).map(Vec::len).sum()
}

fn count_labels(object: &Value) -> usize {
    meta::labels(object).map_or(0, |labels| labels.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_tenants_roles_and_bindings_are_paced() {
        let tenant = UserInfo::authenticated("tenant", []);
        assert!(["roles", "rolebindings"].iter().all(|plural| is_paced(&tenant, "rbac.authorization.k8s.io", plural)));
    }

    #[test]
    fn terms_count_together_and_only_when_they_grow() {
        for (each, refused) in [(50, false), (51, true)] {
            let terms = vec![Value::Null; each];
            let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
            let pod = json!({"spec": {"affinity": affinity, "topologySpreadConstraints": terms}});
            assert_eq!(excess_parts(&pod, None, Factor::of(None)).is_some(), refused);
            assert_eq!(excess_parts(&pod, Some(&pod), Factor::of(None)), None);
        }
    }

    #[test]
    fn a_namespace_holds_upstreams_3000_pods_and_a_daemon_set_on_5000_nodes() {
        const POD: usize = 155 << 10;
        let budget = |row: &str, nodes| BUDGETS.iter().find(|it| it.1 == row).map(|it| grown(row, it.3, nodes));
        assert!(budget("pods", 5000) >= Some((3000 + 5000) * POD));
        assert_eq!(budget("pods", 0), Some(768 << 20));
        assert_eq!(budget("services", 5000), budget("services", 0));
    }

    /// Builds a finished pod of a Job, with four containers of 40 variables each.
    fn ci_pod() -> Value {
        const TIME: &str = "2026-01-01T00:00:00Z";
        let image = "registry.example.com/ci/builder:1.2.3";
        let mounts = json!([{"name": "workspace", "mountPath": "/workspace"}, {"name": "kube-api-access-abcde",
            "readOnly": true, "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]);
        let amounts = json!({"cpu": "500m", "memory": "512Mi"});
        let resources = json!({"requests": amounts, "limits": amounts});
        let container = json!({"name": "step", "image": image, "command": ["sh", "-c", "make"], "resources": resources,
            "env": vec![json!({"name": "CI_VARIABLE_NAME", "value": "a value of ordinary length"}); 40],
            "volumeMounts": mounts, "imagePullPolicy": "IfNotPresent",
            "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File"});
        let id = format!("containerd://{}", "0".repeat(64));
        let ended = json!({"exitCode": 0, "reason": "Completed", "startedAt": TIME, "finishedAt": TIME,
            "containerID": id});
        let status = json!({"name": "step", "image": image, "imageID": format!("{image}@sha256:{}", "0".repeat(64)),
            "containerID": id, "state": {"terminated": ended}, "lastState": {}, "ready": false, "started": false,
            "restartCount": 0, "resources": resources, "allocatedResources": amounts, "volumeMounts": mounts,
            "user": {"linux": {"uid": 0, "gid": 0, "supplementalGroups": [0]}}});
        let condition = json!({"type": "ContainersReady", "status": "False", "reason": "PodCompleted",
            "observedGeneration": 1, "lastProbeTime": null, "lastTransitionTime": TIME});
        let uid = "0".repeat(36);
        let mut pod = json!({"metadata": {"name": "build-12345-abcde", "namespace": "ci", "uid": uid,
                "creationTimestamp": TIME, "labels": {"batch.kubernetes.io/controller-uid": uid, "controller-uid": uid,
                    "batch.kubernetes.io/job-name": "build-12345", "job-name": "build-12345"},
                "ownerReferences": [{"apiVersion": "batch/v1", "kind": "Job", "name": "build-12345", "uid": uid}]},
            "spec": {"containers": vec![container; 4], "volumes": [{"name": "workspace", "emptyDir": {}}],
                "nodeName": "worker-1", "restartPolicy": "Never", "dnsPolicy": "ClusterFirst"},
            "status": {"phase": "Succeeded", "conditions": vec![condition; 5], "containerStatuses": vec![status; 4],
                "hostIPs": [{"ip": "192.0.2.1"}], "podIPs": [{"ip": "10.244.0.1"}], "startTime": TIME}});
        super::super::service_account::apply(&mut pod, &json!({}));
        super::super::tolerations::apply(&mut pod, [300, 300]);
        pod
    }

    #[test]
    fn finished_pods_stop_new_ones_only_beyond_upstreams_threshold() {
        let pod = ci_pod();
        let mut labeled = pod.clone();
        labeled["metadata"]["labels"]["archived"] = "true".into();
        let limits = limits("pods", 768, 1, Factor::of(None));
        // Columns: the running and the finished pods, the write, and the budget that refuses it.
        for (running, finished, new, old, expected) in [
            (1000, 12_500, &pod, None, None),
            (0, 50_000, &pod, None, Some("finished pods")),
            (10_000, 0, &pod, None, Some("pods")),
            (10_000, 1, &labeled, Some(&pod), None),
            (0, 50_000, &labeled, Some(&pod), Some("finished pods")),
            (10_000, 50_000, &pod, Some(&labeled), None),
        ] {
            let used = Weight { active: running * weigh(&pod), finished: finished * weigh_finished(&pod) };
            let demands = demands("pods", new, old, used, limits);
            let exceeded = demands.iter().find(|demand| demand.others + demand.requested > demand.limit);
            assert_eq!(exceeded.map(|demand| demand.things), expected, "{demands:?}");
        }
        let at_threshold = 12_500 * weigh_finished(&pod);
        assert!(at_threshold < limits.finished / 10 * 8, "{} MiB would raise the alert", at_threshold >> 20);
    }
}
