//! Decides when an allocation has ended. Pure.
//!
//! The kubelet never tells a device plugin that a device is free again. Its podresources API lists the devices of
//! running pods, but it omits those of init containers, and is empty for a moment after a restart. So an allocation
//! ends only when the API server agrees that no pod can have it.

use std::collections::{BTreeMap, BTreeSet};

use device_api::Owner;

use super::{Allocation, Ledger, PodReference};

/// The time for the pod of a new allocation to show up. Its admission may have failed.
const ADMISSION_SECONDS: u64 = 10;
/// The time for the kubelet to stop the pods of a claim and unprepare it. It runs out only if the kubelet has lost its
/// state.
const UNPREPARE_SECONDS: u64 = 120;

/// The pods of the node, according to the kubelet and to the API server.
#[derive(Debug, Default)]
pub struct Observation {
    /// Allocations with a higher serial are newer than the observation.
    pub last_serial: u64,
    /// The namespace and name of the pod for which the kubelet lists a unit, by extended resource and unit.
    pub listed: BTreeMap<(String, String), (String, String)>,
    /// The units that the kubelet lists for a claim.
    pub prepared: BTreeSet<String>,
    pub pods: Vec<LivePod>,
}

/// A pod that the API server has, and that has not ended.
#[derive(Debug, Clone)]
pub struct LivePod {
    pub reference: PodReference,
    /// The resources in the limits of its containers and sidecars.
    pub resources: BTreeSet<String>,
    /// Those in the limits of its other init containers.
    pub init_resources: BTreeSet<String>,
    /// The names of its ResourceClaims.
    pub claims: BTreeSet<String>,
}

enum Usage {
    /// These pods have the unit.
    Pods(Vec<PodReference>),
    /// Only the kubelet knows the pods, so no event will announce their end.
    KubeletOnly(Vec<PodReference>),
    /// No pod is known. The allocation is released after this grace period in seconds.
    None(u64),
}

impl Ledger {
    /// Notes the pods of each allocation, and drops the allocations that have ended. `now` is in seconds of a monotonic
    /// clock.
    ///
    /// Returns false if the caller must observe again later, even if no pod changes.
    pub fn observe(&mut self, observation: &Observation, now: u64) -> bool {
        let mut is_settled = true;
        self.allocations.retain(|unit, allocation| {
            if allocation.serial > observation.last_serial {
                is_settled = false;
                return true;
            }
            let since = allocation.orphaned_since.take().unwrap_or(now);
            match observation.usage(unit, allocation) {
                Usage::Pods(pods) => allocation.pods = pods,
                Usage::KubeletOnly(pods) => (allocation.pods, is_settled) = (pods, false),
                Usage::None(grace_seconds) if now - since >= grace_seconds => return false,
                Usage::None(_) => (allocation.orphaned_since, is_settled) = (Some(since), false),
            }
            true
        });
        is_settled
    }
}

impl Observation {
    fn usage(&self, unit: &str, allocation: &Allocation) -> Usage {
        let resource = &allocation.class.resource_name;
        if let Owner::Claim { namespace, name, .. } = &allocation.owner {
            let pods = self.live(|pod| pod.reference.namespace == *namespace && pod.claims.contains(name));
            return match (pods.is_empty(), self.prepared.contains(unit)) {
                (false, _) => Usage::Pods(pods),
                (true, true) => Usage::KubeletOnly(Vec::new()),
                (true, false) => Usage::None(UNPREPARE_SECONDS),
            };
        }
        if let Some((namespace, name)) = self.listed.get(&(resource.clone(), unit.to_owned())).cloned() {
            let pods = self.live(|pod| pod.reference.namespace == namespace && pod.reference.name == name);
            let unknown = PodReference { namespace, name, uid: String::new() };
            return if pods.is_empty() { Usage::KubeletOnly(vec![unknown]) } else { Usage::Pods(pods) };
        }
        if let Some(known) = allocation.pods.first() {
            let is_named = |pod: &PodReference| pod.namespace == known.namespace && pod.name == known.name;
            let may_be = |pod: &LivePod| {
                known.uid.is_empty() && is_named(&pod.reference) && self.may_have_unlisted(pod, resource)
            };
            let pods = self.live(|pod| pod.reference == *known || may_be(pod));
            return if pods.is_empty() { Usage::None(0) } else { Usage::Pods(pods) };
        }
        if self.pods.iter().any(|pod| self.may_have_unlisted(pod, resource)) {
            return Usage::Pods(Vec::new());
        }
        Usage::None(ADMISSION_SECONDS)
    }

    fn live(&self, filter: impl Fn(&LivePod) -> bool) -> Vec<PodReference> {
        self.pods.iter().filter(|pod| filter(pod)).map(|pod| pod.reference.clone()).collect()
    }

    /// Returns whether the pod may have units of a resource that the kubelet does not list.
    fn may_have_unlisted(&self, pod: &LivePod, resource: &str) -> bool {
        let PodReference { namespace, name, .. } = &pod.reference;
        let is_listed = self.listed.iter().any(|((of, _), by)| of == resource && by.0 == *namespace && by.1 == *name);
        pod.init_resources.contains(resource) || (pod.resources.contains(resource) && !is_listed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::classes::DeviceClass;
    use crate::testing::{claim, class, gpu, live_pod};

    const RESOURCE: &str = "corten.dev/a";

    fn holding(owner: &Owner) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.insert("gpu-1", &Arc::new(gpu(1)), &Arc::new(DeviceClass::from(&class("a", "true"))), owner);
        ledger
    }

    fn seen(listed: Option<&str>, pods: &[&LivePod]) -> Observation {
        let entry = |pod: &str| ((RESOURCE.to_owned(), "gpu-1".to_owned()), ("default".to_owned(), pod.to_owned()));
        let pods = pods.iter().map(|pod| (*pod).clone()).collect();
        Observation { last_serial: 1, listed: listed.map(entry).into_iter().collect(), pods, prepared: BTreeSet::new() }
    }

    #[test]
    fn a_hold_ends_when_kubelet_and_api_server_agree() {
        let pod = LivePod { resources: [RESOURCE.to_owned()].into(), ..live_pod("web", "1") };
        let successor = LivePod { reference: live_pod("web", "2").reference, ..pod.clone() };
        let init = LivePod { init_resources: [RESOURCE.to_owned()].into(), ..live_pod("job", "3") };
        let running = || (0, seen(Some("web"), &[&pod]));
        let earlier = || Observation { last_serial: 0, ..seen(None, &[]) };
        // Each row has observations with their times, and then whether the unit is allocated and the ledger settled.
        for (story, steps, expected) in [
            ("running", vec![running()], (true, true)),
            ("ended", vec![running(), (0, seen(None, &[]))], (false, true)),
            ("the kubelet restarts", vec![running(), (500, seen(None, &[&pod]))], (true, true)),
            ("the kubelet lags", vec![running(), (500, seen(Some("web"), &[]))], (true, false)),
            ("replaced under its name", vec![running(), (0, seen(None, &[&successor]))], (false, true)),
            ("just allocated", vec![(0, seen(None, &[])), (9, seen(None, &[]))], (true, false)),
            ("never admitted", vec![(0, seen(None, &[])), (10, seen(None, &[]))], (false, true)),
            ("in an init container", vec![(0, seen(None, &[&init])), (500, seen(None, &[&init]))], (true, true)),
            ("allocated after the observation", vec![(0, earlier()), (500, earlier())], (true, false)),
        ] {
            let mut ledger = holding(&Owner::Kubelet);
            let mut is_settled = false;
            for (now, observation) in &steps {
                is_settled = ledger.observe(observation, *now);
            }
            assert_eq!((ledger.get("gpu-1").is_some(), is_settled), expected, "{story}");
        }
    }

    #[test]
    fn a_claim_that_is_never_unprepared_ends_late() {
        let pod = LivePod { claims: ["one".to_owned()].into(), ..live_pod("web", "1") };
        let mut ledger = holding(&claim("one"));
        assert!(ledger.observe(&seen(None, &[&pod]), 0));
        assert_eq!(ledger.get("gpu-1").unwrap().pods, [pod.reference]);
        // A pod that was deleted by force is still stopping.
        for now in [1, 900] {
            assert!(!ledger.observe(&Observation { prepared: ["gpu-1".to_owned()].into(), ..seen(None, &[]) }, now));
        }
        for (now, is_allocated) in [(1000, true), (1119, true), (1120, false)] {
            ledger.observe(&seen(None, &[]), now);
            assert_eq!(ledger.get("gpu-1").is_some(), is_allocated, "{now}");
        }
    }
}
