//! In-place pod resize (KEP-1287): admits the new resources and applies them to running containers.

use std::sync::Arc;
use std::time::Duration;

use super::PodSync;
use super::error::ResizeError;
use super::plan::Plan;
use crate::admission;
use crate::observed::{RuntimeContainer, RuntimePod};
use crate::pod::{Container, Pod};
use crate::pod_allocations;
use crate::resources;
use crate::status::compute::PodFailure;
use crate::status::resize::{Pending, Resize};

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
        if !pod_allocations::resources_differ(pod, &shared.pod_allocations.allocated_pod(pod)) {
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
        self.resize.pending = pending;
    }

    /// Applies the allocated resources to running containers. Returns a retry delay on failure.
    pub(super) async fn apply_resize(
        &mut self,
        pod: &Arc<Pod>,
        observed: &RuntimePod,
        plan: &Plan,
    ) -> Option<Duration> {
        if plan.resize.is_empty() {
            self.resize.progress = None;
            return None;
        }
        let failed_before = matches!(self.resize.progress, Some(Some(_)));
        if !failed_before {
            self.resize.progress = Some(None);
            self.publish(pod, observed, false);
        }
        let Err(error) = self.actuate_resize(pod, observed, plan).await else {
            self.resize.progress = None;
            return None;
        };
        if !failed_before {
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
        let stats = self.shared.cri.stats().await?;
        for (id, name, to) in containers {
            let of_it = stats.iter().find(|s| s.attributes.as_ref().is_some_and(|a| a.id == id));
            let used = of_it.and_then(|s| s.memory.as_ref()?.usage_bytes).map(|bytes| i128::from(bytes.value));
            lowered.push(MemoryDecrease { of: format!("container {name:?}"), to: to.into(), used });
        }
        Ok(lowered)
    }

    async fn actuate_resize(&self, pod: &Arc<Pod>, observed: &RuntimePod, plan: &Plan) -> Result<(), ResizeError> {
        check_decreases(&self.lowered(pod, observed, plan).await?)?;
        // The pod cgroup must never be tighter than its containers, so it grows first and shrinks last.

        if let Some(cgroups) = &self.shared.cgroups {
            cgroups.raise_limits(pod).map_err(ResizeError::Cgroup)?;
        }
        let node = self.shared.node_resources();
        for (instance, container) in resized(pod, observed, plan) {
            let desired = resources::resources(pod, container, &node);
            self.shared
                .cri
                .update(&instance.id, desired)
                .await
                .map_err(|source| ResizeError::Container { name: container.name.clone(), source })?;
        }
        match &self.shared.cgroups {
            Some(cgroups) => cgroups.apply(pod).map_err(ResizeError::Cgroup),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
