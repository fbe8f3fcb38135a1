//! Bounds the objects of one namespace that node services keep in memory. Not in upstream.
//!
//! Nothing is reserved, so the writes that are in flight together can overshoot.

use apimachinery::meta;
use node_services::budget::{self, Factor};
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Plugin, current_cache, get_object};
use crate::context::Context;
use crate::storage::weight;

/// Group, resource, and the weights in MiB of one object and of all in a namespace. See `docs/budgets.md`.
const BUDGETS: [(&str, &str, usize, usize); 8] = [
    ("", "configmaps", 32, 512),
    ("", "persistentvolumeclaims", 4, 128),
    ("", "pods", 4, 384),
    ("", "secrets", 32, 1024),
    ("", "services", 4, 128),
    ("discovery.k8s.io", "endpointslices", 8, 256),
    ("networking.k8s.io", "networkpolicies", 4, 16),
    ("resource.k8s.io", "resourceclaims", 4, 128),
];
/// The NetworkPolicies of other namespaces search a pod's labels, and cannot be charged for that.
const POD_LABELS: usize = 256;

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
            let Some(&(_, plural, one, all)) = row.filter(|_| !cx.user.in_group("system:masters")) else {
                return Ok(());
            };
            let new = weigh(request.object);
            let labels = if plural == "pods" { count_labels(request.object) } else { 0 };
            let namespace = get_object(cx, "", "namespaces", "", request.namespace).await?;
            let factor =
                Factor::of(namespace.as_ref().and_then(|found| found.labels.as_ref()?.get(budget::LABEL)?.as_str()));
            let [one, all, most_labels] = [one << 20, all << 20, POD_LABELS].map(|limit| factor.times(limit));
            // Far from the limits, a cache that lags is good enough.
            let roughly = cx.state.storage.cache(request.resource).weight(request.namespace);
            if new <= one && labels <= most_labels && roughly + new <= all / 2 {
                return Ok(());
            }
            let old = request.old.map_or(0, weigh);
            let others = current_cache(cx, request.resource).await.weight(request.namespace).saturating_sub(old);
            let figures = if labels > most_labels.max(request.old.map_or(0, count_labels)) {
                format!("it has {labels} labels of {most_labels}")
            } else if new <= old {
                // A namespace that is over its budget must be able to shrink, and to lose finalizers.
                return Ok(());
            } else if new > one {
                format!("it weighs {} KiB, and one object may weigh {} KiB", new >> 10, one >> 10)
            } else if others + new > all {
                format!("requested {} KiB, used {} KiB of {} KiB", new >> 10, others >> 10, all >> 10)
            } else {
                return Ok(());
            };
            Err(request.forbidden(&format!("{}: {figures}", budget::exceeded(plural))))
        })
    }
}

fn weigh(object: &Value) -> usize {
    weight::weigh(&serde_json::to_vec(object).unwrap_or_default())
}

fn count_labels(object: &Value) -> usize {
    meta::labels(object).map_or(0, |labels| labels.len())
}
