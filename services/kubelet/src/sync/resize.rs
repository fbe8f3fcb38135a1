//! Changing the resources of running containers (KEP-1287): whether the node can give what a pod now wants, and giving it.

use std::sync::Arc;
use std::time::Duration;

use super::PodSync;
use super::plan::Plan;
use crate::admission;
use crate::admitted;
use crate::observed::{Instance, Observed};
use crate::pod::{Container, Pod};
use crate::resources;
use crate::status::resize::{Pending, Resize};

/// Decides about a pod that wants other resources than it was given. Pure but for the `give` that takes them.
fn decide(pod: &Pod, node: &admission::Node, give: impl FnOnce() -> Result<(), String>) -> Option<Pending> {
    if pod.is_static() {
        return Some(Pending::Infeasible("In-place resize of static-pods is not supported".into()));
    }
    if let Err(failure) = admission::resources(pod, &[], node) {
        return Some(Pending::Infeasible(failure.message.replacen("Pod was rejected: ", "", 1)));
    }
    give().err().map(|message| Pending::Deferred(message.replacen("Pod was rejected: ", "", 1)))
}

/// When a resize that failed is tried again: what is in use shrinks without telling anybody.
const AGAIN: Duration = Duration::from_secs(5);

/// A limit of memory that is to be lowered.
struct Lowered {
    /// Whose.
    of: String,
    /// Bytes.
    to: i128,
    /// Bytes in use, if they are known.
    used: Option<i128>,
}

/// Refuses limits below what is in use: the kernel would kill at once.
fn check_lowered(lowered: &[Lowered]) -> Result<(), String> {
    let wrong = |l: &Lowered| match l.used {
        None => Some(format!("missing {} memory usage", l.of)),
        Some(used) if used >= l.to => {
            Some(format!("attempting to set {} memory limit ({}) below current usage ({used})", l.of, l.to))
        }
        Some(_) => None,
    };
    let all: Vec<String> = lowered.iter().filter_map(wrong).collect();
    match all.as_slice() {
        [] => Ok(()),
        [one] => Err(format!("cannot decrease memory limits: {one}")),
        many => Err(format!("cannot decrease memory limits: [{}]", many.join(", "))),
    }
}

/// The running containers that get other resources.
fn resized<'a>(
    pod: &'a Pod,
    observed: &'a Observed,
    plan: &'a Plan,
) -> impl Iterator<Item = (&'a Instance, &'a Container)> {
    let instances = observed.containers.iter().filter(move |c| plan.resize.contains(&c.id));
    instances.filter_map(move |instance| Some((instance, pod.container(&instance.name)?)))
}

impl PodSync {
    pub(super) fn settle_resize(&mut self, pod: &Arc<Pod>) {
        let shared = &self.shared;
        if !admitted::differs(pod, &shared.admitted.effective(pod)) {
            self.resize.pending = None;
            return;
        }
        let Ok(node) = shared.node_view(pod) else { return };
        let pending = if shared.allocation.cpus.fixes(pod) {
            let message = r#"Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static""#;
            Some(Pending::Infeasible(message.into()))
        } else {
            decide(pod, &node, || shared.admitted.resize(pod, &node).map_err(|f| f.message))
        };
        if pending != self.resize.pending
            && let Some((_, reason, message)) = (Resize { pending: pending.clone(), progress: None }).conditions().pop()
        {
            let reason = if reason == "Deferred" { "ResizeDeferred" } else { "ResizeInfeasible" };
            shared.event(pod, true, reason, message);
        }
        self.resize.pending = pending;
    }

    /// Gives running containers what the pod was given; says when to try again if that failed.
    pub(super) async fn apply_resize(&mut self, pod: &Arc<Pod>, observed: &Observed, plan: &Plan) -> Option<Duration> {
        if plan.resize.is_empty() {
            self.resize.progress = None;
            return None;
        }
        let failed_before = matches!(self.resize.progress, Some(Some(_)));
        if !failed_before {
            self.resize.progress = Some(None);
            self.publish(pod, observed, false);
        }
        let Err(error) = self.give(pod, observed, plan).await else {
            self.resize.progress = None;
            return None;
        };
        if !failed_before {
            self.shared.event(pod, true, "ResizeError", error.clone());
        }
        self.resize.progress = Some(Some(error));
        Some(AGAIN)
    }

    /// The limits of memory that a resize would lower.
    async fn lowered(&self, pod: &Pod, observed: &Observed, plan: &Plan) -> Result<Vec<Lowered>, String> {
        let node = self.shared.node_facts();
        let mut lowered = Vec::new();
        let whole = resources::pod_limits(pod, node.throttling).memory.map(i128::from);
        let group = self.shared.cgroups.as_ref().and_then(|cgroups| cgroups.memory(pod));
        if let (Some(to), Some((has, used))) = (whole, group)
            && to < has
        {
            lowered.push(Lowered { of: "pod".into(), to, used: Some(used) });
        }
        let shrinks = |(instance, container): &(&Instance, &Container)| {
            let has = instance.resources.map_or(0, |r| r.memory);
            let to = resources::amounts(pod, container, &node).memory;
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
            lowered.push(Lowered { of: format!("container {name:?}"), to: to.into(), used });
        }
        Ok(lowered)
    }

    async fn give(&self, pod: &Arc<Pod>, observed: &Observed, plan: &Plan) -> Result<(), String> {
        check_lowered(&self.lowered(pod, observed, plan).await?)?;
        // The pod's own cgroup must not be the narrower one at any moment, so it grows first and shrinks last.
        let text = |e: std::io::Error| format!("pod cgroup not changed: {e}");
        if let Some(cgroups) = &self.shared.cgroups {
            cgroups.widen(pod).map_err(text)?;
        }
        let node = self.shared.node_facts();
        for (instance, container) in resized(pod, observed, plan) {
            let wanted = resources::resources(pod, container, &node);
            self.shared
                .cri
                .update(&instance.id, wanted)
                .await
                .map_err(|e| format!("container {}: {e}", container.name))?;
        }
        match &self.shared.cgroups {
            Some(cgroups) => cgroups.apply(pod).map_err(text),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::status::resize::shown;

    fn pod(cpu: &str) -> Pod {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        Pod::from_value(&json!({"spec": {"containers": [container]}})).unwrap()
    }

    #[test]
    fn a_resize_waits_fails_or_takes_place() {
        let allocatable = [("cpu".to_owned(), "2".to_owned()), ("pods".to_owned(), "9".to_owned())];
        let node = admission::Node { allocatable: allocatable.into(), ..admission::Node::default() };
        assert_eq!(decide(&pod("1"), &node, || Ok(())), None);
        assert_eq!(decide(&pod("1"), &node, || Err("full".into())), Some(Pending::Deferred("full".into())));
        let Some(Pending::Infeasible(message)) = decide(&pod("3"), &node, || Ok(())) else { panic!() };
        assert!(message.starts_with("Node didn't have enough resource: cpu"), "{message}");
        let mut of_node = pod("1");
        of_node.metadata.annotations.insert(crate::pod::SOURCE.into(), "file".into());
        assert!(matches!(decide(&of_node, &node, || Ok(())), Some(Pending::Infeasible(_))));
    }

    #[test]
    fn memory_in_use_is_not_taken_away() {
        let lowered = |of: &str, used| Lowered { of: of.into(), to: 100, used };
        assert_eq!(check_lowered(&[lowered("pod", Some(99))]), Ok(()));
        let one = check_lowered(&[lowered("pod", Some(99)), lowered(r#"container "c""#, Some(100))]).unwrap_err();
        let text = r#"attempting to set container "c" memory limit (100) below current usage (100)"#;
        assert_eq!(one, format!("cannot decrease memory limits: {text}"));
        let two = check_lowered(&[lowered("pod", None), lowered(r#"container "c""#, Some(100))]).unwrap_err();
        assert_eq!(two, format!("cannot decrease memory limits: [missing pod memory usage, {text}]"));
    }

    #[test]
    fn the_status_shows_the_old_amounts_until_the_runtime_has_the_new() {
        let container = pod("2").spec.containers[0].clone();
        let before = json!({"resources": {"requests": {"cpu": "1"}}});
        assert_eq!(shown(&container, false, Some(&before)), (json!({"cpu": "2"}), before["resources"].clone()));
        assert_eq!(shown(&container, true, Some(&before)).1, json!({"requests": {"cpu": "2"}}));
    }
}
