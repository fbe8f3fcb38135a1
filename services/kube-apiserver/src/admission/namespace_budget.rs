//! Bounds the objects of one namespace that node services keep in memory. Not in upstream.
//!
//! Nothing is reserved, so the writes that are in flight together can overshoot.

use apimachinery::meta;
use node_services::budget;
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
                && meta::label(request.object, budget::LABEL).is_some_and(|value| budget::parse(value).is_none())
            {
                return Err(request.forbidden(&format!("the label {} must be from 1 to 65535", budget::LABEL)));
            }
            let row = BUDGETS.iter().find(|(group, plural, ..)| request.writes(group, plural));
            let Some(&(_, plural, one, all)) = row.filter(|_| !cx.user.in_group("system:masters")) else {
                return Ok(());
            };
            let new = weigh(request.object);
            let labels = if plural == "pods" { count_labels(request.object) } else { 0 };
            // Far from the limits, a cache that lags is good enough.
            let roughly = cx.state.storage.cache(request.resource).weight(request.namespace);
            if new <= one << 20 && labels <= POD_LABELS && roughly + new <= (all << 20) / 2 {
                return Ok(());
            }
            let namespace = get_object(cx, "", "namespaces", "", request.namespace).await?.map(|found| found.object());
            let factor = budget::factor(namespace.as_ref().and_then(|found| meta::label(found, budget::LABEL)));
            let old = request.old.map_or(0, weigh);
            let others = current_cache(cx, request.resource).await.weight(request.namespace).saturating_sub(old);
            let figures = if labels > (POD_LABELS * factor).max(request.old.map_or(0, count_labels)) {
                format!("it has {labels} labels of {}", POD_LABELS * factor)
            } else if new <= old {
                // A namespace that is over its budget must be able to shrink, and to lose finalizers.
                return Ok(());
            } else if new > (one * factor) << 20 {
                format!("it weighs {} KiB, and one object may weigh {} MiB", new >> 10, one * factor)
            } else if others + new > (all * factor) << 20 {
                format!("requested {} KiB, used {} KiB of {} MiB", new >> 10, others >> 10, all * factor)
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
