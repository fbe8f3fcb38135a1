//! The controller's view of the pods that have no node yet. It watches no others.

use api_types::{Meta as _, ObjectMeta, impl_object};
use client::resource::PODS;
use serde::Deserialize;

use super::Cached;
use crate::controller::indexes;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct UnscheduledPod {
    pub metadata: ObjectMeta,
    spec: PodSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PodSpec {
    volumes: Vec<PodVolume>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodVolume {
    name: String,
    persistent_volume_claim: Option<ClaimSource>,
    ephemeral: Option<EphemeralSource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSource {
    claim_name: String,
}

/// Only the presence of this source matters. The controller reads the claim that Kubernetes creates from the source's
/// template, and never the template itself.
#[derive(Debug, Deserialize)]
struct EphemeralSource {}

impl_object!(UnscheduledPod, PODS);

impl UnscheduledPod {
    /// The field selector that finds these pods.
    pub const SELECTOR: &str = "spec.nodeName=";

    /// Returns the names of the pod's claims, sorted and without duplicates.
    pub fn claim_names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for volume in &self.spec.volumes {
            if let Some(source) = &volume.persistent_volume_claim {
                names.push(source.claim_name.clone());
            } else if volume.ephemeral.is_some() {
                names.push(format!("{}-{}", self.name(), volume.name));
            }
        }
        names.sort();
        names.dedup();
        names
    }
}

impl Cached for UnscheduledPod {
    fn trim(&mut self) {
        self.metadata.labels.clear();
        self.metadata.annotations.clear();
        self.spec.volumes.retain(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some());
    }

    fn index_keys(&self) -> Vec<String> {
        indexes::keys_of_pod(self)
    }

    /// A pod's volumes cannot change, so only its replacement by another pod of the same name matters.
    fn is_relevant_update(&self, old: &Self) -> bool {
        self.uid() != old.uid()
    }
}
