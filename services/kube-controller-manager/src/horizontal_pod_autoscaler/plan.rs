//! Combines metric proposals into a scaling decision and a status. Pure.

use apimachinery::quantity::Quantity;
use apimachinery::{meta, time, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::behavior::{History, Limited};
use super::replicas::{Parameters, Proposal, Target};
use crate::config::HpaConfig;
use crate::object;

/// A metric's replica proposal and its entry for `status.currentMetrics`.
pub(super) type Outcome = Result<(Proposal, Value), Failure>;

/// A metric that could not be computed.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Failure {
    pub(super) reason: &'static str,
    pub(super) cause: String,
    /// The text after `failed to get` in the summary event. See [`failure_subject`].
    pub(super) subject: String,
}

/// Describes a metric source as upstream's FailedComputeMetricsReplicas event does.
pub(super) fn failure_subject(field: &str, source: &Value) -> String {
    let metric = tree::str_at(source, &["metric", "name"]);
    let average = source["target"]["averageValue"].is_string();
    match field {
        "resource" => format!("{} resource metric value", tree::str_at(source, &["name"])),
        "containerResource" => format!("{} container metric value", tree::str_at(source, &["container"])),
        "external" if average => format!("{metric} external metric value: failed to get {metric} external metric"),
        "external" => format!("{metric} external metric value: failed to get external metric {metric}"),
        "object" if average => format!("object metric value: failed to get {metric} object metric"),
        _ => format!("{field} metric value"),
    }
}

/// The writes that one sync should perform.
#[derive(Debug, PartialEq)]
pub(super) struct Decision {
    /// The new replica count and the reason for the event.
    pub(super) rescale: Option<(i64, String)>,
    pub(super) desired: i64,
    pub(super) conditions: Vec<Value>,
    pub(super) current_metrics: Vec<Value>,
    /// Reason and message of each warning event.
    pub(super) warnings: Vec<(&'static str, String)>,
}

pub(super) fn bounds(hpa: &Value) -> (i64, i64) {
    let min_replicas = tree::int_at(hpa, &["spec", "minReplicas"]).unwrap_or(1);
    (min_replicas, tree::int_at(hpa, &["spec", "maxReplicas"]).unwrap_or(min_replicas.max(1)))
}

/// Tells whether scaling is disabled or the scale is outside minReplicas and maxReplicas, which needs no metrics.
pub(super) fn is_out_of_bounds(hpa: &Value, current: i64) -> bool {
    let (min_replicas, max_replicas) = bounds(hpa);
    is_disabled(hpa, current) || current > max_replicas || current < min_replicas
}

/// Tells whether somebody else has scaled the target to zero, which switches the autoscaler off.
fn is_disabled(hpa: &Value, current: i64) -> bool {
    current == 0 && !meta::is_condition_true(hpa, "ScaledToZero")
}

/// Builds the condition ScaledToZero for a target that has, or is about to have, this many replicas.
pub(super) fn scaled_to_zero(replicas: i64) -> Value {
    if replicas == 0 {
        condition("ScaledToZero", "True", "ScaledToZero", "the HPA controller scaled the workload to zero")
    } else {
        condition("ScaledToZero", "False", "NotScaledToZero", "the HPA controller did not scale the workload to zero")
    }
}

/// Combines the flags with the tolerances in the autoscaler's `spec.behavior`.
pub(super) fn parameters(hpa: &Value, settings: &HpaConfig, now: Timestamp) -> Parameters {
    let tolerance = |direction: &str| {
        let own = hpa["spec"]["behavior"][direction]["tolerance"].as_str().and_then(|text| Quantity::parse(text).ok());
        own.map_or(settings.tolerance, |own| own.milli() as f64 / 1000.0)
    };
    Parameters {
        now,
        tolerated_ratios: (1.0 - tolerance("scaleDown"), 1.0 + tolerance("scaleUp")),
        cpu_initialization: settings.cpu_initialization,
        readiness_delay: settings.readiness_delay,
    }
}

pub(super) fn condition(kind: &str, status: &str, reason: &str, message: &str) -> Value {
    json!({"type": kind, "status": status, "reason": reason, "message": message})
}

/// Decides on the scale. `outcomes` is empty if [`is_out_of_bounds`] holds.
pub(super) fn decide(
    hpa: &Value,
    current: i64,
    outcomes: Vec<Outcome>,
    history: &mut History,
    now: Timestamp,
) -> Decision {
    let (min_replicas, max_replicas) = bounds(hpa);
    let able = condition(
        "AbleToScale",
        "True",
        "SucceededGetScale",
        "the HPA controller was able to get the target's current scale",
    );
    if is_disabled(hpa, current) {
        let message = "scaling is disabled since the replica count of the target is zero";
        let disabled = condition("ScalingActive", "False", "ScalingDisabled", message);
        return Decision {
            rescale: None,
            desired: 0,
            conditions: vec![able, disabled],
            current_metrics: Vec::new(),
            warnings: Vec::new(),
        };
    }
    if is_out_of_bounds(hpa, current) {
        let (desired, cause) = if current > max_replicas {
            (max_replicas, "Current number of replicas above Spec.MaxReplicas")
        } else {
            (min_replicas, "Current number of replicas below Spec.MinReplicas")
        };
        return rescaled(desired, cause.to_owned(), Vec::new(), Vec::new());
    }
    let metrics: usize = outcomes.len();
    let failures: Vec<Failure> = outcomes.iter().filter_map(|o| o.as_ref().err()).cloned().collect();
    let failed = failures.first();
    let warnings: Vec<_> = failures.iter().map(|failure| (failure.reason, failure.cause.clone())).collect();
    let proposed = outcomes.iter().enumerate().filter_map(|(at, found)| Some((at, found.as_ref().ok()?.0.replicas)));
    // On a tie, the first metric wins.
    let best = proposed.rev().max_by_key(|(_, replicas)| *replicas);
    // Clients match status and spec by index, so a failed metric leaves an empty entry.
    let current_metrics: Vec<Value> =
        outcomes.into_iter().map(|found| found.map_or_else(|_| json!({"type": ""}), |(_, entry)| entry)).collect();
    // Never scale down while a metric is missing, because it might require more replicas.
    let Some((index, proposal)) = best.filter(|(_, replicas)| failed.is_none() || *replicas >= current) else {
        let desired = tree::int_at(hpa, &["status", "desiredReplicas"]).unwrap_or(0);
        return failed_to_compute(desired, &failures, metrics, able, current_metrics, warnings);
    };
    let name = metric_name(&current_metrics[index]);
    let active = condition(
        "ScalingActive",
        "True",
        "ValidMetricFound",
        &format!("the HPA was able to successfully calculate a replica count from {name}"),
    );
    let limited = history.limit(hpa, current, proposal, now);
    Decision { warnings, ..finish(limited, current, &name, active, current_metrics) }
}

/// Builds the decision for missing metrics, which keeps the previous desired replica count.
fn failed_to_compute(
    desired: i64,
    failures: &[Failure],
    metrics: usize,
    able: Value,
    current_metrics: Vec<Value>,
    mut warnings: Vec<(&'static str, String)>,
) -> Decision {
    let failed = failures.first();
    let (reason, cause) =
        failed.map_or(("InvalidMetricSourceType", "no metrics"), |failure| (failure.reason, failure.cause.as_str()));
    let message = format!("the HPA was unable to compute the replica count: {cause}");
    let conditions = vec![able, condition("ScalingActive", "False", reason, &message)];
    let invalid = failures.len();
    let subject = failed.map_or("metric value", |failure| failure.subject.as_str());
    let all = format!(
        "invalid metrics ({invalid} invalid out of {metrics}), first error is: failed to get {subject}: {cause}"
    );
    warnings.push(("FailedComputeMetricsReplicas", all));
    Decision { rescale: None, desired, conditions, current_metrics, warnings }
}

fn finish(limited: Limited, current: i64, name: &str, active: Value, current_metrics: Vec<Value>) -> Decision {
    let (status, reason, message) = &limited.limit;
    let limit = condition("ScalingLimited", status, reason, message);
    if limited.replicas != current {
        let cause = if limited.replicas > current {
            format!("{name} above target")
        } else {
            "All metrics below target".to_owned()
        };
        return rescaled(limited.replicas, cause, vec![active, limit], current_metrics);
    }
    let (reason, message) = limited.stabilized.unwrap_or(("ReadyForNewScale", "recommended size matches current size"));
    let able = condition("AbleToScale", "True", reason, message);
    Decision {
        rescale: None,
        desired: current,
        conditions: vec![able, active, limit],
        current_metrics,
        warnings: Vec::new(),
    }
}

fn rescaled(desired: i64, cause: String, mut conditions: Vec<Value>, current_metrics: Vec<Value>) -> Decision {
    let message = format!("the HPA controller was able to update the target scale to {desired}");
    conditions.insert(0, condition("AbleToScale", "True", "SucceededRescale", &message));
    conditions.push(scaled_to_zero(desired));
    Decision { rescale: Some((desired, cause)), desired, conditions, current_metrics, warnings: Vec::new() }
}

/// Names the metric of an entry of `status.currentMetrics`, for events and conditions.
fn metric_name(entry: &Value) -> String {
    let kind = tree::str_at(entry, &["type"]);
    let fields = ["resource", "containerResource", "pods", "object", "external"];
    let of = fields.iter().find_map(|field| entry.get(field)).unwrap_or(&Value::Null);
    let name = of["name"].as_str().or(of["metric"]["name"].as_str()).unwrap_or_default();
    let has = |field: &str| of["current"].get(field).is_some();
    match kind {
        "Resource" if has("averageUtilization") => format!("{name} resource utilization (percentage of request)"),
        "ContainerResource" if has("averageUtilization") => {
            format!("{name} container resource utilization (percentage of request)")
        }
        "Resource" | "ContainerResource" => format!("{name} resource"),
        "Pods" => format!("pods metric {name}"),
        "Object" if has("value") => format!("{} metric {name}", tree::str_at(of, &["describedObject", "kind"])),
        // Upstream also calls an object's average external.
        _ => format!("external metric {name}({})", object::selector_go_string(&of["metric"]["selector"])),
    }
}

/// Parses the averageUtilization or averageValue of a metric target.
///
/// # Errors
/// The target has neither field.
pub(super) fn goal(target: &Value) -> Result<Target, String> {
    if let Some(percent) = tree::int_at(target, &["averageUtilization"]) {
        return Ok(Target::Utilization(percent));
    }
    amount(&target["averageValue"]).map(Target::Average).ok_or_else(|| "invalid metric target".to_owned())
}

pub(super) fn amount(value: &Value) -> Option<i128> {
    Quantity::parse(value.as_str()?).ok().map(|quantity| quantity.milli())
}

fn quantity(milli: i128, is_memory: bool) -> Value {
    let milli = i64::try_from(milli).unwrap_or(i64::MAX);
    let is_binary = is_memory && milli % 1000 == 0;
    if is_binary { Quantity::from_bytes(milli / 1000) } else { Quantity::from_milli(milli) }.to_string().into()
}

/// Builds a metric's entry for `status.currentMetrics`.
pub(super) fn metric_status(metric: &Value, field: &str, proposal: &Proposal, whole: bool) -> Value {
    let source = &metric[field];
    let mut current = json!({});
    current[if whole { "value" } else { "averageValue" }] = quantity(proposal.average, source["name"] == "memory");
    if let Some(utilization) = proposal.utilization {
        current["averageUtilization"] = utilization.into();
    }
    let mut status = json!({"current": current});
    for name in ["name", "container", "metric", "describedObject"] {
        if let Some(value) = source.get(name) {
            status[name] = value.clone();
        }
    }
    let mut entry = json!({"type": metric["type"]});
    entry[field] = status;
    entry
}

/// Returns the status with these conditions, which describe the present generation.
pub(super) fn with_conditions(hpa: &Value, new: Vec<Value>, now: Timestamp) -> Value {
    let mut conditions = tree::items(hpa, &["status", "conditions"]).to_vec();
    for condition in new {
        let kind = condition["type"].clone();
        object::set_condition(&mut conditions, condition, &time::rfc3339(now));
        for condition in conditions.iter_mut().filter(|condition| condition["type"] == kind) {
            observe_generation(condition, hpa);
        }
    }
    let mut status = hpa["status"].clone();
    status["conditions"] = conditions.into();
    status
}

/// An autoscaler that an older API server has stored has no generation.
fn observe_generation(observer: &mut Value, hpa: &Value) {
    if meta::generation(hpa) > 0 {
        observer["observedGeneration"] = meta::generation(hpa).into();
    }
}

/// Returns the new status, or `None` if it is unchanged.
pub(super) fn status(hpa: &Value, current: Option<i64>, decision: &Decision, now: Timestamp) -> Option<Value> {
    let mut conditions = decision.conditions.clone();
    // Somebody else has scaled the target up. If they scale it to zero again, they mean to switch the autoscaler off.
    let replicas = current.filter(|current| *current > 0 && decision.rescale.is_none());
    conditions.extend(replicas.filter(|_| meta::is_condition_true(hpa, "ScaledToZero")).map(scaled_to_zero));
    let mut status = with_conditions(hpa, conditions, now);
    observe_generation(&mut status, hpa);
    status["desiredReplicas"] = decision.desired.into();
    if let Some(current) = current {
        status["currentReplicas"] = current.into();
    }
    if decision.rescale.is_some() {
        status["lastScaleTime"] = time::rfc3339(now).into();
    }
    if let Some(fields) = status.as_object_mut() {
        fields.remove("currentMetrics");
        if !decision.current_metrics.is_empty() {
            fields.insert("currentMetrics".to_owned(), decision.current_metrics.clone().into());
        }
    }
    (status != hpa["status"]).then_some(status)
}
