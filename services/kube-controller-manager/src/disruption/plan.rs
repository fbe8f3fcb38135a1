//! Computes the status of a PodDisruptionBudget. Pure.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::intstr::{self, Round};
use apimachinery::{meta, time, tree};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::pods::{self, Pod};
use crate::{clock, object};

/// Seconds after which an eviction that has not led to a deletion expires.
const DELETION_TIMEOUT: i64 = 120;

/// The expected number of a budget's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scale {
    /// The total scale of the pods' controllers.
    Known(i64),
    /// A controller is missing or has no scale, as the message explains.
    Unknown(String),
}

/// The status and events that one sync should write.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// The new status, or `None` if it is unchanged.
    pub(super) status: Option<Value>,
    /// The error, if the expected pod count is unknown.
    pub(super) failure: Option<String>,
    /// Names of evicted pods that were not deleted in time.
    pub(super) not_deleted: Vec<String>,
    /// Delay until the next entry of `status.disruptedPods` expires.
    pub(super) next: Option<Duration>,
}

/// Tells whether the budget depends on controller scales. An integer minAvailable does not.
pub(super) fn needs_scale(budget: &Value) -> bool {
    let spec = &budget["spec"];
    tree::has(spec, "maxUnavailable") || spec["minAvailable"].is_string()
}

/// Plans one sync. `pods` are the pods that the budget selects.
pub(super) fn plan(budget: &Value, pods: &[Arc<Pod>], scale: &Scale, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    let disrupted = plan.still_disrupted(budget, pods, now);
    let counted = match expected_pod_count(budget, pods, scale) {
        Ok(counted) => counted,
        Err(reason) => {
            plan.failure = Some(reason.clone());
            let mut status = tree::map_at(budget, &["status"]).cloned().unwrap_or_default();
            // Fail safe: allow no disruptions if the pods cannot be counted.
            status.insert("disruptionsAllowed".to_owned(), json!(0));
            let seen = status.get("observedGeneration").cloned().unwrap_or(json!(0));
            plan.finish(budget, status.into(), &disrupted, ("False", "SyncFailed", reason), (seen, now));
            return plan;
        }
    };
    let (expected, desired) = counted;
    let healthy = |pod: &&Arc<Pod>| pod.is_ready && !pod.is_terminating && !disrupted.contains_key(&*pod.name);
    let current = i64::try_from(pods.iter().filter(healthy).count()).unwrap_or(i64::MAX);
    let allowed = if expected > 0 { (current - desired).max(0) } else { 0 };
    let condition = if allowed > 0 {
        ("True", "SufficientPods", String::new())
    } else {
        ("False", "InsufficientPods", String::new())
    };
    let status = json!({"currentHealthy": current, "desiredHealthy": desired, "expectedPods": expected,
                        "disruptionsAllowed": allowed});
    plan.finish(budget, status, &disrupted, condition, (meta::generation(budget).into(), now));
    plan
}

/// Returns the time until a pod's DisruptionTarget condition becomes stale, or `None` if it has none that can. A
/// condition set by the kubelet never does.
pub(super) fn stale_in(pod: &Value, now: Timestamp) -> Option<Duration> {
    let condition = meta::condition(pod, "DisruptionTarget")?;
    let is_set = condition["status"] == "True" && condition["reason"] != "TerminationByKubelet";
    if !is_set || pods::is_terminating(pod) || pods::is_finished(pod) {
        return None;
    }
    let since = condition["lastTransitionTime"].as_str().and_then(clock::parse);
    Some(since.map_or(Duration::ZERO, |since| clock::until(now, clock::plus(since, DELETION_TIMEOUT))))
}

/// Builds upstream's message for the UnmanagedPods event.
pub(super) fn unmanaged(budget: &Value) -> String {
    let selector = object::selector_go_string(&budget["spec"]["selector"]);
    format!(
        "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a result, the status of \
         the PDB cannot be calculated correctly, which may result in undefined behavior. To account for these pods please set \
         \".spec.minAvailable\" field of the PDB to an integer value."
    )
}

/// Returns the values of expectedPods and desiredHealthy.
fn expected_pod_count(budget: &Value, pods: &[Arc<Pod>], scale: &Scale) -> Result<(i64, i64), String> {
    let spec = &budget["spec"];
    let selected = i64::try_from(pods.len()).unwrap_or(i64::MAX);
    let of_scale = |field: &str| {
        let total = match scale {
            Scale::Known(total) => *total,
            Scale::Unknown(reason) => return Err(reason.clone()),
        };
        let scaled = intstr::scaled_value(&spec[field], total, Round::Up).map_err(|e| format!("{field}: {e}"))?;
        Ok((total, scaled))
    };
    if tree::has(spec, "maxUnavailable") {
        let (total, unavailable) = of_scale("maxUnavailable")?;
        return Ok((total, (total - unavailable).max(0)));
    }
    match &spec["minAvailable"] {
        Value::Number(number) => Ok((selected, number.as_i64().unwrap_or(0))),
        Value::String(_) => of_scale("minAvailable"),
        // The API's default.
        _ => Ok((selected, 1)),
    }
}

impl Plan {
    /// Returns the unexpired entries of `status.disruptedPods` whose deletion the informer has not observed yet.
    fn still_disrupted(&mut self, budget: &Value, pods: &[Arc<Pod>], now: Timestamp) -> Map<String, Value> {
        let mut kept = Map::new();
        for (name, since) in tree::map_at(budget, &["status", "disruptedPods"]).into_iter().flatten() {
            let Some(pod) = pods.iter().find(|pod| *pod.name == **name) else { continue };
            if pod.is_terminating {
                continue;
            }
            let until = since.as_str().and_then(clock::parse).map_or(now, |since| clock::plus(since, DELETION_TIMEOUT));
            if until <= now {
                self.not_deleted.push(name.clone());
                continue;
            }
            let left = clock::until(now, until);
            self.next = Some(self.next.map_or(left, |next| next.min(left)));
            kept.insert(name.clone(), since.clone());
        }
        kept
    }

    fn finish(
        &mut self,
        budget: &Value,
        mut status: Value,
        disrupted: &Map<String, Value>,
        condition: (&str, &str, String),
        (generation, now): (Value, Timestamp),
    ) {
        let (state, reason, message) = condition;
        let mut conditions = tree::items(budget, &["status", "conditions"]).to_vec();
        let new = json!({"type": "DisruptionAllowed", "status": state, "reason": reason, "message": message,
                         "observedGeneration": generation});
        object::set_condition(&mut conditions, new, &time::rfc3339(now));
        status["conditions"] = conditions.into();
        status["observedGeneration"] = generation;
        if let Some(fields) = status.as_object_mut() {
            fields.remove("disruptedPods");
            if !disrupted.is_empty() {
                fields.insert("disruptedPods".to_owned(), disrupted.clone().into());
            }
        }
        self.status = (!same(&status, &budget["status"])).then_some(status);
    }
}

fn same(new: &Value, old: &Value) -> bool {
    let counts = ["currentHealthy", "desiredHealthy", "expectedPods", "disruptionsAllowed", "observedGeneration"];
    let count = |status: &Value, field: &str| tree::int_at(status, &[field]);
    counts.iter().all(|field| count(new, field) == count(old, field))
        && tree::map_at(new, &["disruptedPods"]).filter(|m| !m.is_empty())
            == tree::map_at(old, &["disruptedPods"]).filter(|m| !m.is_empty())
        && tree::items(new, &["conditions"]) == tree::items(old, &["conditions"])
}
