use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::behavior::History;
use super::plan::{self, decide};
use super::replicas::{Parameters, Proposal, Replica, Sample, Samples, Target, for_single_value, per_pod};
use crate::clock;
use crate::config::HpaConfig;
use crate::pods::{Pod, ScaledPod};

fn now() -> Timestamp {
    "2026-01-02T00:00:00Z".parse().unwrap()
}

fn after(seconds: i64) -> Timestamp {
    clock::plus(now(), seconds)
}

const SETTINGS: HpaConfig = HpaConfig {
    period: Duration::from_secs(15),
    downscale_stabilization: 300,
    tolerance: 0.1,
    cpu_initialization: 300,
    readiness_delay: 30,
};

fn parameters() -> Parameters {
    plan::parameters(&json!({}), &SETTINGS, now())
}

/// Returns a history that is older than any stabilization window.
fn history() -> History {
    History::begin(300, 0, after(-3600))
}

fn hpa(min_replicas: i64, max_replicas: i64, behavior: Value) -> Value {
    json!({"metadata": {"name": "h", "namespace": "n", "generation": 1},
           "spec": {"minReplicas": min_replicas, "maxReplicas": max_replicas, "behavior": behavior}})
}

fn replica(pod: &Value) -> Replica {
    let cached = crate::trim::cached_pod(pod);
    (Arc::new(Pod::from(&cached)), Arc::new(ScaledPod::from(&cached)))
}

/// Pods that request one CPU: `+` ready, `-` never ready, `p` pending.
fn pods(states: &str) -> Vec<Replica> {
    let one = |(index, state): (usize, char)| {
        let ready = if state == '+' { "True" } else { "False" };
        let phase = if state == 'p' { "Pending" } else { "Running" };
        replica(&json!({
            "metadata": {"name": index.to_string()},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]},
            "status": {"phase": phase, "startTime": "2026-01-01T00:00:00Z", "conditions": [
                {"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:00Z"}]},
        }))
    };
    states.chars().enumerate().map(one).collect()
}

fn samples(milli: &[i128]) -> Samples {
    let sample = |milli: &i128| Sample { milli: *milli, at: now(), window: 60 };
    milli.iter().enumerate().filter(|(_, m)| **m >= 0).map(|(i, m)| (i.to_string(), sample(m))).collect()
}

#[test]
fn replicas_by_utilization() {
    // Target: half of one CPU per pod.
    let cases: &[(&str, &str, &[i128], i64)] = &[
        ("double", "+++", &[1000, 1000, 1000], 6),
        ("near enough", "+++", &[540, 540, 540], 3),
        ("half", "++++", &[250, 250, 250, 250], 2),
        ("pending pods count as idle when growing", "++p", &[1000, 1000, -1], 4),
        ("unready ones as well", "++-", &[1000, 1000, 0], 4),
        ("missing ones count as idle when growing", "+++", &[1000, 1000, -1], 4),
        ("missing ones count as busy when shrinking", "+++", &[100, 100, -1], 3),
    ];
    for (case, states, used, expected) in cases {
        let all = pods(states);
        let current = i64::try_from(all.len()).unwrap();
        let got = per_pod(current, Target::Utilization(50), &all, &samples(used), Some(("cpu", None)), &parameters())
            .unwrap();
        assert_eq!(got.replicas, *expected, "{case}");
    }
    let got = per_pod(2, Target::Average(100), &pods("++"), &samples(&[300, 100]), None, &parameters()).unwrap();
    assert_eq!((got.replicas, got.average, got.utilization), (4, 200, None));
    let error = |states: &str, used: &[i128], name: &str| {
        per_pod(1, Target::Utilization(50), &pods(states), &samples(used), Some((name, None)), &parameters())
            .unwrap_err()
    };
    assert!(error("+", &[-1], "cpu").contains("did not receive metrics"));
    assert!(error("+", &[1], "memory").contains("missing request for memory in container c of Pod 0"));
    assert!(error("", &[], "cpu").contains("no pods"));
}

#[test]
fn pod_level_requests_count_unless_a_container_is_named() {
    let cases = [
        (json!({"memory": "4"}), "memory", None, Ok(25)),
        (json!({"memory": "4"}), "memory", Some("a"), Ok(50)),
        (json!({"cpu": "4"}), "memory", None, Ok(50)),
        (json!({"cpu": "4"}), "other", None, Err("missing pod-level request for other in Pod 0")),
        (json!({}), "memory", None, Err("missing request for memory in container b of Pod 0")),
    ];
    for (requests, resource, container, expected) in cases {
        let containers = json!([{"name": "a", "resources": {"requests": {"memory": "2"}}}, {"name": "b"}]);
        let spec = json!({"resources": {"requests": requests}, "containers": containers});
        let all = [replica(&json!({"metadata": {"name": "0"}, "spec": spec, "status": {"phase": "Running"}}))];
        let metric = Some((resource, container));
        let got = per_pod(1, Target::Utilization(50), &all, &samples(&[1000]), metric, &parameters());
        assert_eq!(got.map(|it| it.utilization.unwrap()), expected.map_err(str::to_owned), "{requests} {metric:?}");
    }
}

#[test]
fn replicas_by_one_value() {
    let replicas = |current, ready, value, target, average| {
        for_single_value((current, ready), value, target, average, &parameters()).replicas
    };
    assert_eq!(replicas(2, 2, 3000, 1000, false), 6);
    assert_eq!(replicas(2, 2, 1050, 1000, false), 2, "near enough");
    assert_eq!(replicas(0, 0, 3000, 1000, false), 3, "from nothing");
    assert_eq!(replicas(2, 2, 5000, 1000, true), 5);
}

#[test]
fn bounds_windows_and_policies() {
    let up_slowly = json!({"scaleUp": {"policies": [{"type": "Pods", "value": 2, "periodSeconds": 60}]}});
    let never_down = json!({"scaleDown": {"selectPolicy": "Disabled"}});
    let both = json!({"scaleUp": {"selectPolicy": "Min", "policies": [
        {"type": "Pods", "value": 5, "periodSeconds": 60}, {"type": "Percent", "value": 10, "periodSeconds": 60}]}});
    let quick_down = json!({"scaleDown": {"stabilizationWindowSeconds": 0}});
    let cases = [
        ("within", hpa(1, 10, json!({})), 4, 6, 6, "DesiredWithinRange"),
        ("too many", hpa(1, 5, json!({})), 4, 8, 5, "TooManyReplicas"),
        ("at most double by default", hpa(1, 100, json!({})), 10, 50, 20, "ScaleUpLimit"),
        ("four more at the start", hpa(1, 100, json!({})), 1, 50, 5, "ScaleUpLimit"),
        ("a slow policy", hpa(1, 100, up_slowly), 10, 50, 12, "ScaleUpLimit"),
        ("the smaller of two", hpa(1, 100, both), 10, 50, 11, "ScaleUpLimit"),
        ("never down", hpa(1, 100, never_down), 10, 2, 10, "ScaleDownLimit"),
        ("too few", hpa(3, 100, quick_down), 10, 1, 3, "TooFewReplicas"),
    ];
    for (case, hpa, current, proposed, expected, reason) in cases {
        let limited = history().limit(&hpa, current, proposed, now());
        assert_eq!((limited.replicas, limited.limit.1), (expected, reason), "{case}");
    }
}

#[test]
fn scale_down_waits_for_stabilization_window() {
    let hpa = hpa(1, 10, json!({}));
    let mut history = history();
    assert_eq!(history.limit(&hpa, 8, 8, now()).replicas, 8);
    let held = history.limit(&hpa, 8, 3, after(15));
    assert_eq!((held.replicas, held.stabilized.map(|s| s.0)), (8, Some("ScaleDownStabilized")));
    assert_eq!(history.limit(&hpa, 8, 3, after(301)).replicas, 3);
}

#[test]
fn stabilization_survives_a_restart() {
    let hpa = hpa(1, 10, json!({}));
    let mut history = History::begin(300, 8, now());
    assert_eq!(history.limit(&hpa, 8, 3, now()).replicas, 8);
    assert_eq!(history.limit(&hpa, 8, 3, after(299)).replicas, 8);
    assert_eq!(history.limit(&hpa, 8, 3, after(301)).replicas, 3);
    let mut hasty = History::begin(60, 8, now());
    assert_eq!(hasty.limit(&hpa, 8, 3, after(61)).replicas, 3, "the flag's window");
}

#[test]
fn per_hpa_tolerances() {
    let own = json!({"scaleUp": {"tolerance": "500m"}, "scaleDown": {"tolerance": "0"}});
    let of = |behavior: Value, value| {
        for_single_value((10, 10), value, 1000, false, &plan::parameters(&hpa(1, 99, behavior), &SETTINGS, now()))
    };
    for (behavior, value, expected) in
        [(json!({}), 1400, 14), (own.clone(), 1400, 10), (own.clone(), 1600, 16), (json!({}), 950, 10), (own, 900, 9)]
    {
        assert_eq!(of(behavior.clone(), value).replicas, expected, "{value} {behavior}");
    }
}

#[test]
fn scaling_policy_counts_earlier_changes_in_period() {
    let slowly = json!({"scaleUp": {"policies": [{"type": "Pods", "value": 2, "periodSeconds": 60}]}});
    let hpa = hpa(1, 100, slowly);
    let mut history = history();
    assert_eq!(history.limit(&hpa, 10, 50, now()).replicas, 12);
    history.changed(now(), 2);
    assert_eq!(history.limit(&hpa, 12, 50, after(15)).replicas, 12);
    assert_eq!(history.limit(&hpa, 12, 50, after(61)).replicas, 14);
}

#[test]
fn decisions_and_conditions() {
    let proposal = |replicas| {
        let proposal = Proposal { replicas, utilization: Some(80), average: 800 };
        let metric = json!({"type": "Resource", "resource": {"name": "cpu"}});
        Ok((proposal, plan::metric_status(&metric, "resource", &proposal, false)))
    };
    let missing = || {
        let reason = "FailedGetResourceMetric";
        let cause = "no metrics API".to_owned();
        let subject = "cpu resource metric value".to_owned();
        Err(plan::Failure { reason, cause, subject })
    };
    let reason = |decision: &plan::Decision, kind: &str| {
        let found = decision.conditions.iter().find(|c| c["type"] == kind);
        found.map(|c| c["reason"].as_str().unwrap().to_owned()).unwrap_or_default()
    };
    let cases = [
        ("grows", 2, vec![proposal(4)], Some(4), "SucceededRescale", "ValidMetricFound"),
        ("the largest wins", 2, vec![proposal(3), proposal(4)], Some(4), "SucceededRescale", "ValidMetricFound"),
        ("stays", 2, vec![proposal(2)], None, "ReadyForNewScale", "ValidMetricFound"),
        ("no metrics", 2, vec![missing()], None, "SucceededGetScale", "FailedGetResourceMetric"),
        ("one is missing: may grow", 2, vec![proposal(4), missing()], Some(4), "SucceededRescale", "ValidMetricFound"),
        (
            "one is missing: not less",
            4,
            vec![proposal(2), missing()],
            None,
            "SucceededGetScale",
            "FailedGetResourceMetric",
        ),
        ("switched off", 0, vec![], None, "SucceededGetScale", "ScalingDisabled"),
        ("above", 20, vec![], Some(10), "SucceededRescale", ""),
    ];
    for (case, current, outcomes, expected, able, active) in cases {
        let decision = decide(&hpa(1, 10, json!({})), current, outcomes, &mut history(), now());
        assert_eq!(decision.rescale.as_ref().map(|r| r.0), expected, "{case}");
        assert_eq!(
            (reason(&decision, "AbleToScale").as_str(), reason(&decision, "ScalingActive").as_str()),
            (able, active),
            "{case}"
        );
    }
    let mut settled = hpa(1, 10, json!({}));
    let decide = |hpa: &Value| decide(hpa, 2, vec![proposal(2)], &mut history(), now());
    let status = plan::status(&settled, Some(2), &decide(&settled), now()).unwrap();
    assert_eq!(
        status["currentMetrics"][0]["resource"]["current"],
        json!({"averageUtilization": 80, "averageValue": "800m"})
    );
    settled["status"] = status;
    assert_eq!(plan::status(&settled, Some(2), &decide(&settled), now()), None);
}

#[test]
fn scaled_to_zero_tells_an_idle_autoscaler_from_one_that_is_switched_off() {
    // minReplicas, the condition, the scale and the proposal; then the new scale, the condition and ScalingActive.
    let cases = [
        (0, None, 2, 0, Some(0), Some("True"), "ValidMetricFound"),
        (0, Some("True"), 0, 0, None, Some("True"), "ValidMetricFound"),
        (0, Some("True"), 0, 3, Some(3), Some("False"), "ValidMetricFound"),
        (0, None, 0, 3, None, None, "ScalingDisabled"),
        (0, Some("False"), 0, 3, None, Some("False"), "ScalingDisabled"),
        (0, Some("True"), 2, 2, None, Some("False"), "ValidMetricFound"),
        (2, Some("True"), 0, 0, Some(2), Some("False"), ""),
        (1, None, 2, 0, Some(1), Some("False"), "ValidMetricFound"),
    ];
    for case @ (min_replicas, before, current, replicas, rescale, after, active) in cases {
        let mut hpa = hpa(min_replicas, 10, json!({}));
        hpa["status"]["conditions"] = before.iter().map(|it| json!({"type": "ScaledToZero", "status": it})).collect();
        let outcome = Ok((Proposal { replicas, utilization: None, average: 0 }, json!({"type": "External"})));
        let decision = decide(&hpa, current, vec![outcome], &mut history(), now());
        hpa["status"] = plan::status(&hpa, Some(current), &decision, now()).unwrap();
        let field = |kind: &str, field: &str| meta::condition(&hpa, kind).and_then(|found| found[field].as_str());
        let conditions = (field("ScaledToZero", "status"), field("ScalingActive", "reason").unwrap_or_default());
        assert_eq!((decision.rescale.map(|it| it.0), conditions), (rescale, (after, active)), "{case:?}");
    }
}

#[test]
fn status_and_conditions_name_the_generation() {
    let mut hpa = hpa(1, 10, json!({}));
    for generation in [1, 2] {
        hpa["metadata"]["generation"] = generation.into();
        let decision = decide(&hpa, 0, Vec::new(), &mut history(), now());
        hpa["status"] = plan::status(&hpa, Some(0), &decision, now()).unwrap();
        assert_eq!(hpa["status"]["observedGeneration"], generation);
        assert_eq!(hpa["status"]["conditions"][1]["observedGeneration"], generation);
    }
}
