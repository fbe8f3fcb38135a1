//! Limits required anti-affinity to single nodes, so that one pod cannot keep others out of a whole zone. Upstream:
//! `plugin/pkg/admission/antiaffinity`.

use super::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::context::Context;
use api_resources::strategy::tree::{items, str_at};

const HOSTNAME: &str = "kubernetes.io/hostname";
const TERMS: &[&str] = &["spec", "affinity", "podAntiAffinity", "requiredDuringSchedulingIgnoredDuringExecution"];

pub struct LimitPodHardAntiAffinityTopology;

impl Plugin for LimitPodHardAntiAffinityTopology {
    fn name(&self) -> &'static str {
        "LimitPodHardAntiAffinityTopology"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn validate<'a>(&'a self, _: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        let mut keys = items(request.object, TERMS).iter().map(|term| str_at(term, &["topologyKey"]));
        Box::pin(std::future::ready(match keys.find(|key| *key != HOSTNAME) {
            Some(key) if request.writes("", "pods") => Err(request.forbidden(&format!(
                "affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey {key} but only key {HOSTNAME} is \
                 allowed"
            ))),
            _ => Ok(()),
        }))
    }
}
