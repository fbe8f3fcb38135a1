//! What keeps a machine awake, short of a lack of room elsewhere. The names are upstream's where it has one.

use std::sync::Arc;
use std::time::Duration;

use component_helpers::taints::Taint;
use scheduler_framework::cache::Cache;
use scheduler_framework::node::NodeInfo;
use scheduler_framework::pod::Pod;
use scheduler_framework::resource::Resource;

use super::Pass;
use super::context::{FAILED, MachineContext};
use crate::autoscaler::kinds::{Drainability, TO_BE_DELETED, is_expendable};
use crate::fleet::kinds::{PowerPolicy, Reason, reason};

/// Upstream's `--scale-down-utilization-threshold`, in thousandths.
const THRESHOLD: i128 = 500;
/// A drain that fails has disturbed pods for nothing, so it is not soon repeated.
const HOLD_AFTER_FAILURE: Duration = Duration::from_secs(1800);

/// Returns the slot of a candidate's node.
pub fn of_machine(pass: &Pass<'_>, case: &MachineContext<'_>, cache: &Cache) -> Result<usize, Reason> {
    let (machine, name) = (&case.member.machine, case.member.name());
    let refuse = |applies: bool, name, message: &str| if applies { Err(reason(name, message)) } else { Ok(()) };
    refuse(machine.status.control_plane, "ControlPlane", "only workers sleep")?;
    refuse(machine.spec.power != PowerPolicy::Auto, "PowerPolicy", "spec.power is not Auto")?;
    let ready = case.node.zip(cache.slot(name)).filter(|_| case.is_ready());
    let (node, slot) = ready.ok_or_else(|| reason("NotReady", "it has no Ready Node"))?;
    case.member.can_wake()?;
    refuse(node.node.unschedulable, "Cordoned", "its Node is cordoned")?;
    refuse(node.is_scale_down_disabled, "ScaleDownDisabled", "its Node has the annotation scale-down-disabled")?;
    if let Some((at, why)) = &case.memory.failure {
        refuse(!pass.has_lasted(*at, HOLD_AFTER_FAILURE), FAILED, why)?;
    }
    if let Some(volume) = pass.facts.volumes.of(name).next() {
        return Err(reason("LocalVolume", format!("it holds {volume}")));
    }
    let info = cache.node_info(slot);
    refuse(
        info.pods.iter().any(|it| pass.facts.pending.contains_key(&it.uid)),
        "PodsExpected",
        "pending pods need it",
    )?;
    // If the real Node has less room than was foreseen, that pod would wake it again and again.
    let is_in_vain = case.memory.woken_for.as_ref().is_some_and(|uid| pass.facts.pending.contains_key(uid));
    refuse(is_in_vain, "PodsExpected", "the pod that woke it is still pending")?;
    let (share, resource) = utilization(pass, info);
    refuse(share >= THRESHOLD, "NotUnderutilized", &format!("pods request half of its {resource} or more"))?;
    Ok(slot)
}

/// The pods that a drain has to see gone.
pub fn leaving<'a>(pass: &'a Pass<'_>, info: &'a NodeInfo) -> impl Iterator<Item = &'a Arc<Pod>> {
    let drainability = &pass.facts.drainability;
    info.pods.iter().filter(move |pod| !matches!(drainability.get(&pod.uid), Some(Drainability::Daemon(_))))
}

/// Returns the thousandths that are requested of the scarcest resource, and its name.
pub fn utilization<'a>(pass: &Pass<'_>, info: &'a NodeInfo) -> (i128, &'a str) {
    let (all, mut used) = (&info.node.allocatable, Resource::default());
    for pod in leaving(pass, info).filter(|pod| !pod.terminating && !is_expendable(pod)) {
        used.merge(&pod.spec.requests, i64::saturating_add);
    }
    let names = ["cpu", "memory"].into_iter().chain(all.scalar_resources.keys().map(|name| &**name));
    names.map(|it| (i128::from(used.get(it)) * 1000 / i128::from(all.get(it).max(1)), it)).max().unwrap_or_default()
}

pub fn blame(pod: &Pod, name: &'static str, why: &str) -> Reason {
    reason(name, format!("the pod {} {why}", pod.key()))
}

/// Tells whether a pod that leaves needs room elsewhere.
pub fn of_pod(pass: &Pass<'_>, pod: &Pod, is_draining: bool) -> Result<bool, Reason> {
    let resident = pass.facts.drainability.get(&pod.uid);
    if pod.terminating {
        return Ok(is_draining
            && !is_expendable(pod)
            && matches!(resident, Some(Drainability::Movable { is_stateful: true, .. })));
    }
    if let Some(Drainability::Blocking(name, why)) = resident
        && (!is_expendable(pod) || *name == "NotSafeToEvict")
    {
        return Err(blame(pod, name, why));
    }
    let taint = Taint { key: TO_BE_DELETED.to_owned(), value: String::new(), effect: "NoSchedule".to_owned() };
    if pod.spec.tolerates_taints(&[taint]) {
        return Err(blame(pod, "ToleratesDrain", "tolerates the taint of a drain"));
    }
    let mut budgets = pass.facts.budgets.of(&pod.spec.namespace).filter(|(it, _)| it.matches(Some(&pod.spec.labels)));
    match (budgets.next(), budgets.next()) {
        (_, Some(_)) => Err(blame(pod, "NotEnoughPdb", "has several disruption budgets")),
        // A drain uses up budgets itself, and then waits for them.
        (Some((_, ..=0)), _) if !is_draining => {
            Err(blame(pod, "NotEnoughPdb", "has a budget that allows no disruption"))
        }
        (None, _) if matches!(resident, Some(Drainability::Movable { needs_budget: true, .. })) => {
            Err(blame(pod, "UnmovableKubeSystemPod", "has no disruption budget"))
        }
        _ => Ok(!is_expendable(pod)),
    }
}
