//! In-place pod resize (KEP-1287, KEP-5419): admits the new resources and applies them to the pod's cgroup and
//! its running containers. A container that has to restart is stopped before, and started afterwards.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cri_api::v1;
use serde::Deserialize as _;
use serde_json::json;

use super::PodSync;
use super::error::ResizeError;
use super::plan::Plan;
use crate::admission;
use crate::observed::{Amounts, RuntimeContainer, RuntimePod};
use crate::pod::{Container, Pod, Resources};
use crate::pod_allocations;
use crate::resources::{self, CpuQuotaPolicy, PodLimits};
use crate::status::compute::PodFailure;
use crate::status::resize::{Pending, Resize};

/// The resources that have been put into effect, which trail the allocated ones during a resize.
#[derive(Debug, Default)]
pub struct Actuated {
    /// Unknown until the first sync, since the kubelet may have been killed during a resize.
    pod: Option<PodLimits>,
    /// Keyed by the container's ID.
    containers: HashMap<String, Amounts>,
}

impl Actuated {
    /// Adds the amounts to the observed containers. One that is seen for the first time has those in the pod's status
    /// if an earlier kubelet started it, and else the allocated ones.
    pub fn track(&mut self, pod: &Pod, observed: &mut RuntimePod) {
        self.containers.retain(|id, _| observed.containers.iter().any(|instance| instance.id == *id));
        for instance in &mut observed.containers {
            let Some(container) = pod.container(&instance.name) else { continue };
            let amounts = self.containers.entry(instance.id.clone()).or_insert_with(|| {
                let status = pod.container_status(&instance.id);
                let reported = status.and_then(|status| Resources::deserialize(&status["resources"]).ok());
                resources::amounts(reported.as_ref().unwrap_or(&container.resources))
            });
            instance.actuated = Some(*amounts);
        }
    }
}

/// Describes the pod's resources for an Event.
fn summary(pod: &Pod) -> String {
    let one = |c: &Container| json!({"name": c.name, "resources": {"limits": c.resources.limits, "requests": c.resources.requests}});
    let mut summary = json!({"generation": pod.metadata.generation});
    for (name, list) in [("initContainers", &pod.spec.init_containers), ("containers", &pod.spec.containers)] {
        if !list.is_empty() {
            summary[name] = list.iter().map(one).collect();
        }
    }
    if let Some(own) = &pod.spec.resources {
        summary["resources"] = json!({"limits": own.limits, "requests": own.requests});
    }
    summary.to_string()
}

/// Admits a resize or explains why it is pending. Pure except for the callback that allocates.
fn decide(pod: &Pod, node: &admission::Node, allocate: impl FnOnce() -> Result<(), PodFailure>) -> Option<Pending> {
    if pod.is_static() {
        return Some(Pending::Infeasible("In-place resize of static-pods is not supported".into()));
    }
    if let Err(failure) = admission::resources(pod, &[], node) {
        return Some(Pending::Infeasible(failure.message.replacen("Pod was rejected: ", "", 1)));
    }
    allocate().err().map(|failure| Pending::Deferred(failure.message.replacen("Pod was rejected: ", "", 1)))
}

/// Retry interval for a failed resize; there is no event when memory usage drops.
const RETRY_DELAY: Duration = Duration::from_secs(5);

struct MemoryDecrease {
    /// The pod or container, as named in error messages.
    of: String,
    /// New limit in bytes.
    to: i128,
    /// Current usage in bytes, if known.
    used: Option<i128>,
}

/// Rejects limits below current usage, which would trigger an immediate OOM kill.
fn check_decreases(lowered: &[MemoryDecrease]) -> Result<(), ResizeError> {
    let wrong = |l: &MemoryDecrease| match l.used {
        None => Some(format!("missing {} memory usage", l.of)),
        Some(used) if used >= l.to => {
            Some(format!("attempting to set {} memory limit ({}) below current usage ({used})", l.of, l.to))
        }
        Some(_) => None,
    };
    let all: Vec<String> = lowered.iter().filter_map(wrong).collect();
    if all.is_empty() { Ok(()) } else { Err(ResizeError::MemoryInUse { violations: all }) }
}

/// Returns a container's memory usage in bytes. cri-dockerd reports it only in the field for the working set.
fn memory_usage(memory: &v1::MemoryUsage) -> Option<i128> {
    memory.usage_bytes.or(memory.working_set_bytes).map(|bytes| i128::from(bytes.value))
}

fn resized<'a>(
    pod: &'a Pod,
    observed: &'a RuntimePod,
    plan: &'a Plan,
) -> impl Iterator<Item = (&'a RuntimeContainer, &'a Container)> {
    let instances = observed.containers.iter().filter(move |c| plan.resize.contains(&c.id));
    instances.filter_map(move |instance| Some((instance, pod.container(&instance.name)?)))
}

impl PodSync {
    pub(super) fn admit_resize(&mut self, pod: &Arc<Pod>) {
        let shared = &self.shared;
        let before = shared.pod_allocations.allocated_pod(pod);
        if !pod_allocations::resources_differ(pod, &before) {
            self.resize.pending = None;
            return;
        }
        let Ok(node) = shared.admission_node(pod) else { return };
        let pending = if shared.allocation.cpus.forbids_resize(pod) {
            let message = r#"Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static""#;
            Some(Pending::Infeasible(message.into()))
        } else {
            decide(pod, &node, || shared.pod_allocations.resize(pod, &node))
        };
        if pending != self.resize.pending
            && let Some((_, reason, message)) = (Resize { pending: pending.clone(), progress: None }).conditions().pop()
        {
            let reason = if reason == "Deferred" { "ResizeDeferred" } else { "ResizeInfeasible" };
            shared.event(pod, true, reason, message);
        }
        if pending.is_none() {
            shared.event(pod, false, "ResizeStarted", format!("Pod resize started: {}", summary(pod)));
            self.resize.progress = Some(None);
            // The new resources may be the cure for a crash loop.
            let pairs = pod.init_and_main_containers().zip(before.init_and_main_containers());
            for (container, _) in pairs.filter(|(new, old)| new.resources != old.resources) {
                self.backoffs.reset(&container.name);
            }
        }
        self.resize.pending = pending;
    }

    /// Applies the allocated resources to the pod's cgroup and running containers. Returns a retry delay on failure.
    pub(super) async fn apply_resize(
        &mut self,
        pod: &Arc<Pod>,
        observed: &RuntimePod,
        plan: &Plan,
    ) -> Option<Duration> {
        let Err(error) = self.actuate_resize(pod, observed, plan).await else {
            if self.resize.progress.take().is_some() {
                self.shared.event(pod, false, "ResizeCompleted", format!("Pod resize completed: {}", summary(pod)));
            }
            return None;
        };
        if !matches!(self.resize.progress, Some(Some(_))) {
            self.shared.event(pod, true, "ResizeError", error.to_string());
        }
        self.resize.progress = Some(Some(error.to_string()));
        Some(RETRY_DELAY)
    }

    async fn lowered(&self, pod: &Pod, observed: &RuntimePod, plan: &Plan) -> Result<Vec<MemoryDecrease>, ResizeError> {
        let node = self.shared.node_resources();
        let mut lowered = Vec::new();
        let whole = resources::pod_limits(pod, node.quota_policy).memory.map(i128::from);
        let group = self.shared.cgroups.as_ref().and_then(|cgroups| cgroups.memory(pod));
        if let (Some(to), Some((has, used))) = (whole, group)
            && to < has
        {
            lowered.push(MemoryDecrease { of: "pod".into(), to, used: Some(used) });
        }
        let shrinks = |(instance, container): &(&RuntimeContainer, &Container)| {
            let has = instance.resources.map_or(0, |r| r.memory);
            let to = resources::cgroup_resources(pod, container, &node).memory;
            (to > 0 && (has == 0 || to < has)).then(|| (instance.id.clone(), instance.name.clone(), to))
        };
        let containers: Vec<_> = resized(pod, observed, plan).filter_map(|pair| shrinks(&pair)).collect();
        if containers.is_empty() {
            return Ok(lowered);
        }
        // Asking about all containers would fail if the shim of any pod hangs.
        let ids: Vec<String> = containers.iter().map(|(id, ..)| id.clone()).collect();
        let stats = self.shared.cri.stats_of(&ids).await;
        for (id, name, to) in containers {
            let of_it = stats.iter().find(|s| s.attributes.as_ref().is_some_and(|a| a.id == id));
            let used = of_it.and_then(|s| memory_usage(s.memory.as_ref()?));
            lowered.push(MemoryDecrease { of: format!("container {name:?}"), to: to.into(), used });
        }
        Ok(lowered)
    }

    async fn actuate_resize(&mut self, pod: &Pod, observed: &RuntimePod, plan: &Plan) -> Result<(), ResizeError> {
        let limits = resources::pod_limits(pod, CpuQuotaPolicy::of(&self.shared.config));
        if plan.resize.is_empty() && self.actuated.pod == Some(limits) && self.resize.progress.is_none() {
            return Ok(());
        }
        let node = self.shared.node_resources();
        self.actuated.pod = None;
        // The pod cgroup must never be tighter than its containers, so it grows first and shrinks last. It grows even
        // if the rest fails, for a container that is about to start.
        if let Some(cgroups) = self.shared.cgroups.clone() {
            let pod = pod.clone();
            daemon::task::blocking(move || cgroups.raise_limits(&pod)).await.map_err(ResizeError::Cgroup)?;
        }
        check_decreases(&self.lowered(pod, observed, plan).await?)?;
        let mut containers: Vec<_> = resized(pod, observed, plan).collect();
        // Memory is taken from one container before it is given to another.
        containers.sort_by_key(|(instance, container)| {
            resources::cgroup_resources(pod, container, &node).memory - instance.resources.map_or(0, |r| r.memory)
        });
        for (instance, container) in containers {
            let updated = self.shared.cri.update(&instance.id, resources::resources(pod, container, &node)).await;
            updated.map_err(|source| ResizeError::Container { name: container.name.clone(), source })?;
            self.actuated.containers.insert(instance.id.clone(), resources::amounts(&container.resources));
        }
        if let Some(cgroups) = self.shared.cgroups.clone() {
            // Lowering a memory limit waits until the kernel has reclaimed the difference.
            let pod = pod.clone();
            daemon::task::blocking(move || cgroups.apply(&pod)).await.map_err(ResizeError::Cgroup)?;
        }
        self.actuated.pod = Some(limits);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(cpu: &str) -> Pod {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        Pod::from_value(&json!({"spec": {"containers": [container]}})).unwrap()
    }

    #[test]
    fn resize_is_deferred_infeasible_or_applied() {
        let allocatable = [("cpu".to_owned(), "2".to_owned()), ("pods".to_owned(), "9".to_owned())];
        let node = admission::Node { allocatable: allocatable.into(), ..admission::Node::default() };
        assert_eq!(decide(&pod("1"), &node, || Ok(())), None);
        assert_eq!(
            decide(&pod("1"), &node, || Err(PodFailure {
                reason: "OutOfcpu".into(),
                message: "full".into(),
                disruption: false
            })),
            Some(Pending::Deferred("full".into()))
        );
        let Some(Pending::Infeasible(message)) = decide(&pod("3"), &node, || Ok(())) else { panic!() };
        assert!(message.starts_with("Node didn't have enough resource: cpu"), "{message}");
        let mut of_node = pod("1");
        of_node.metadata.annotations.insert(crate::pod::SOURCE_ANNOTATION.into(), "file".into());
        assert!(matches!(decide(&of_node, &node, || Ok(())), Some(Pending::Infeasible(_))));
    }

    #[test]
    fn a_request_that_changed_while_the_kubelet_was_away_is_a_resize() {
        let memory = |amount| json!({"requests": {"memory": amount}});
        let status = json!({"containerStatuses": [{"containerID": "containerd://old", "resources": memory("1Mi")}]});
        let spec = json!({"containers": [{"name": "c", "resources": memory("2Mi")}]});
        let pod = Pod::from_value(&json!({"spec": spec, "status": status})).unwrap();
        for (id, expected) in [("old", &["memory"][..]), ("new", &[])] {
            let instance = RuntimeContainer { id: id.into(), name: "c".into(), ..RuntimeContainer::default() };
            let mut observed = RuntimePod { containers: vec![instance], ..RuntimePod::default() };
            Actuated::default().track(&pod, &mut observed);
            let policy = resources::CpuQuotaPolicy::default();
            assert_eq!(resources::changed(&pod, &pod.spec.containers[0], &observed.containers[0], policy), expected);
        }
    }

    #[test]
    fn the_working_set_stands_in_for_a_missing_memory_usage() {
        let bytes = |value: Option<u64>| value.map(|value| v1::UInt64Value { value });
        for (usage, working_set, expected) in
            [(Some(9), Some(5), Some(9)), (None, Some(5), Some(5)), (None, None, None)]
        {
            let memory = v1::MemoryUsage {
                usage_bytes: bytes(usage),
                working_set_bytes: bytes(working_set),
                ..Default::default()
            };
            assert_eq!(memory_usage(&memory), expected);
        }
    }

    #[test]
    fn memory_limit_is_not_lowered_below_usage() {
        let lowered = |of: &str, used| MemoryDecrease { of: of.into(), to: 100, used };
        check_decreases(&[lowered("pod", Some(99))]).unwrap();
        let one = check_decreases(&[lowered("pod", Some(99)), lowered(r#"container "c""#, Some(100))])
            .unwrap_err()
            .to_string();
        let text = r#"attempting to set container "c" memory limit (100) below current usage (100)"#;
        assert_eq!(one, format!("cannot decrease memory limits: {text}"));
        let two =
            check_decreases(&[lowered("pod", None), lowered(r#"container "c""#, Some(100))]).unwrap_err().to_string();
        assert_eq!(two, format!("cannot decrease memory limits: [missing pod memory usage, {text}]"));
    }
}
