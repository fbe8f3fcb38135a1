//! The replica calculator, whose results match upstream's. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;

use crate::clock;
use crate::object::Object as _;
use crate::pods::{Phase, Pod, ScaledPod};

/// A pod of the target.
pub(super) type Replica = (Arc<Pod>, Arc<ScaledPod>);

#[derive(Clone, Copy, Debug)]
pub(super) struct Parameters {
    pub(super) now: Timestamp,
    /// The range of usage ratios that cause no scaling.
    pub(super) tolerated_ratios: (f64, f64),
    /// Seconds after a pod's start during which its CPU samples may be ignored.
    pub(super) cpu_initialization: i64,
    /// A pod that became unready within this many seconds of its start has never been ready.
    pub(super) readiness_delay: i64,
}

impl Parameters {
    fn is_within_tolerance(&self, ratio: f64) -> bool {
        (self.tolerated_ratios.0..=self.tolerated_ratios.1).contains(&ratio)
    }
}

/// One pod's metric value, in milli-units.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sample {
    pub(super) milli: i128,
    pub(super) at: Timestamp,
    /// Seconds that the measurement covers.
    pub(super) window: i64,
}

/// Measurements by pod name.
pub(super) type Samples = BTreeMap<String, Sample>;

/// A proposed replica count and the current metric value for the status.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Proposal {
    pub(super) replicas: i64,
    /// Utilization in percent, if the target is a utilization.
    pub(super) utilization: Option<i64>,
    /// Average per pod, in milli-units.
    pub(super) average: i128,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Target {
    /// A percentage of the pods' requests.
    Utilization(i64),
    /// An average per pod, in milli-units.
    Average(i128),
}

#[derive(Debug, Default)]
struct Groups<'a> {
    ready: Vec<&'a str>,
    unready: Vec<&'a str>,
    missing: Vec<&'a str>,
}

fn ceil(value: f64) -> i64 {
    value.ceil() as i64
}

fn ratio(a: i128, b: i128) -> f64 {
    if b == 0 { 0.0 } else { a as f64 / b as f64 }
}

fn groups<'a>(all: &'a [Replica], samples: &Samples, cpu: bool, parameters: &Parameters) -> Groups<'a> {
    let mut groups = Groups::default();
    for (pod, scaled) in all.iter().filter(|(pod, _)| pod.is_active()) {
        let name = pod.name();
        if pod.phase == Phase::Pending {
            groups.unready.push(name);
            continue;
        }
        match samples.get(name) {
            None => groups.missing.push(name),
            Some(sample) if cpu && is_starting(pod, scaled, *sample, parameters) => groups.unready.push(name),
            Some(_) => groups.ready.push(name),
        }
    }
    groups
}

fn is_starting(pod: &Pod, scaled: &ScaledPod, sample: Sample, parameters: &Parameters) -> bool {
    let (Some(started), Some(changed)) = (scaled.started, scaled.ready_changed) else { return true };
    let unready = !pod.is_ready;
    if clock::plus(started, parameters.cpu_initialization) > parameters.now {
        return unready || sample.at < clock::plus(changed, sample.window);
    }
    unready && clock::plus(started, parameters.readiness_delay) > changed
}

/// Returns a request in milli-units: that of the named container, or else the pod's own, or else its containers' sum.
fn request(pod: &str, scaled: &ScaledPod, resource: &str, container: Option<&str>) -> Result<i128, String> {
    if let (Some(requests), None) = (&scaled.pod_level, container) {
        return requests.get(resource).ok_or_else(|| format!("missing pod-level request for {resource} in Pod {pod}"));
    }
    let chosen = scaled.containers.iter().filter(|(name, _)| container.is_none_or(|wanted| **name == *wanted));
    let missing = |name: &str| format!("missing request for {resource} in container {name} of Pod {pod}");
    chosen.map(|(name, requests)| requests.get(resource).ok_or_else(|| missing(name))).sum()
}

/// Computes the replicas for a Resource, ContainerResource or Pods metric.
pub(super) fn per_pod(
    current: i64,
    goal: Target,
    all: &[Replica],
    samples: &Samples,
    resource: Option<(&str, Option<&str>)>,
    parameters: &Parameters,
) -> Result<Proposal, String> {
    if all.is_empty() {
        return Err("no pods returned by selector while calculating replica count".to_owned());
    }
    let groups = groups(all, samples, resource.is_some_and(|(name, _)| name == "cpu"), parameters);
    if groups.ready.is_empty() {
        return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
    }
    // The value that counts as 100% for each pod: its request, or the target average.
    let mut goals: BTreeMap<&str, i128> = BTreeMap::new();
    for (pod, scaled) in all.iter().filter(|(pod, _)| pod.is_active()) {
        let whole = match (goal, resource) {
            (Target::Utilization(_), Some((name, container))) => request(pod.name(), scaled, name, container)?,
            (Target::Average(milli), _) => milli,
            (Target::Utilization(_), None) => return Err("utilization needs a resource".to_owned()),
        };
        goals.insert(pod.name(), whole);
    }
    let target = match goal {
        Target::Utilization(percent) => i128::from(percent),
        Target::Average(_) => 100,
    };
    let used: i128 = groups.ready.iter().filter_map(|name| samples.get(*name)).map(|sample| sample.milli).sum();
    let baseline = |names: &[&str]| names.iter().filter_map(|name| goals.get(*name)).sum::<i128>();
    let now_ratio = ratio(used * 100, baseline(&groups.ready) * target);
    let ready = i64::try_from(groups.ready.len()).unwrap_or(i64::MAX);
    let proposal = |replicas| Proposal {
        replicas,
        utilization: matches!(goal, Target::Utilization(_))
            .then(|| i64::try_from(used * 100 / baseline(&groups.ready).max(1)).unwrap_or(i64::MAX)),
        average: used / i128::from(ready.max(1)),
    };
    let replicas = rebalance(current, (now_ratio, used, target), &groups, &baseline, parameters);
    Ok(proposal(replicas))
}

/// Dampens the change for pods without metrics: they count as idle when scaling up and as fully used when scaling down.
fn rebalance(
    current: i64,
    (now, used, target): (f64, i128, i128),
    groups: &Groups<'_>,
    baseline: &dyn Fn(&[&str]) -> i128,
    parameters: &Parameters,
) -> i64 {
    let ready = groups.ready.len();
    let grows = now > 1.0;
    let count_unready = grows && !groups.unready.is_empty();
    if groups.missing.is_empty() && !count_unready {
        return if parameters.is_within_tolerance(now) { current } else { ceil(now * as_f64(ready)) };
    }
    let mut counted = ready + groups.missing.len();
    let mut all_used = used;
    let mut all_baseline = baseline(&groups.ready) + baseline(&groups.missing);
    if now < 1.0 {
        all_used += baseline(&groups.missing) * target.max(100) / 100;
    }
    if count_unready {
        counted += groups.unready.len();
        all_baseline += baseline(&groups.unready);
    }
    let then = ratio(all_used * 100, all_baseline * target);
    if parameters.is_within_tolerance(then) || (now < 1.0 && then > 1.0) || (grows && then < 1.0) {
        return current;
    }
    let replicas = ceil(then * as_f64(counted));
    if (then < 1.0 && replicas > current) || (then > 1.0 && replicas < current) { current } else { replicas }
}

fn as_f64(count: usize) -> f64 {
    count as f64
}

/// Computes the replicas for an Object or External metric with a Value or AverageValue target.
pub(super) fn for_single_value(
    (current, ready): (i64, i64),
    value: i128,
    target: i128,
    average: bool,
    parameters: &Parameters,
) -> Proposal {
    let whole = i128::from(current.max(1));
    if average {
        let change = ratio(value, target * i128::from(current.max(0)));
        let replicas =
            if current > 0 && parameters.is_within_tolerance(change) { current } else { ceil(ratio(value, target)) };
        return Proposal { replicas, utilization: None, average: (value + whole - 1).div_euclid(whole) };
    }
    let change = ratio(value, target);
    let replicas = match current {
        0 => ceil(change),
        _ if parameters.is_within_tolerance(change) => current,
        _ => ceil(change * ready as f64),
    };
    Proposal { replicas, utilization: None, average: value }
}
