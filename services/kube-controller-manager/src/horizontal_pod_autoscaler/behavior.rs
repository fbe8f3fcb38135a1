//! Scaling behavior: stabilization windows and rate-limiting policies. Pure.

use std::collections::VecDeque;

use apimachinery::tree;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::clock;

/// An autoscaler's recent recommendations and scale events. As upstream, they are lost on restart.
#[derive(Clone, Debug)]
pub(super) struct History {
    /// Default stabilization window for scaling down, in seconds.
    window: i64,
    recommendations: VecDeque<(Timestamp, i64)>,
    /// Scale events as signed replica deltas.
    changes: VecDeque<(Timestamp, i64)>,
}

/// A replica count after stabilization and rate limiting.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Limited {
    pub(super) replicas: i64,
    /// Status, reason and message of ScalingLimited.
    pub(super) limit: (&'static str, &'static str, String),
    /// Reason and message of AbleToScale, if stabilization changed the recommendation.
    pub(super) stabilized: Option<(&'static str, &'static str)>,
}

const MAX_WINDOW: i64 = 3600;

fn rules(hpa: &Value, up: bool, window: i64) -> Value {
    let field = if up { "scaleUp" } else { "scaleDown" };
    let own = &hpa["spec"]["behavior"][field];
    let mut rules = if up {
        json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [
            {"type": "Pods", "value": 4, "periodSeconds": 15}, {"type": "Percent", "value": 100, "periodSeconds": 15}]})
    } else {
        json!({"stabilizationWindowSeconds": window, "selectPolicy": "Max", "policies": [
            {"type": "Percent", "value": 100, "periodSeconds": 15}]})
    };
    for (key, value) in own.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        rules[key] = value.clone();
    }
    rules
}

impl History {
    /// Starts a history with the current scale as its first recommendation, so that a restart of the controller does
    /// not bypass the stabilization window.
    pub(super) fn begin(window: i64, size: i64, now: Timestamp) -> Self {
        History { window, recommendations: [(now, size)].into(), changes: VecDeque::new() }
    }

    /// Records a scale event of `by` replicas.
    pub(super) fn changed(&mut self, now: Timestamp, by: i64) {
        self.changes.push_back((now, by));
        self.forget(now);
    }

    fn forget(&mut self, now: Timestamp) {
        let old = clock::plus(now, -MAX_WINDOW);
        self.changes.retain(|(at, _)| *at >= old);
        self.recommendations.retain(|(at, _)| *at >= old);
    }

    fn change_since(&self, from: Timestamp, up: bool) -> i64 {
        let recent = self.changes.iter().filter(|(at, by)| *at > from && (*by > 0) == up);
        recent.map(|(_, by)| by.abs()).sum()
    }

    /// Applies the stabilization windows, the policies, and minReplicas and maxReplicas to a proposal.
    pub(super) fn limit(&mut self, hpa: &Value, current: i64, proposed: i64, now: Timestamp) -> Limited {
        self.forget(now);
        let up = rules(hpa, true, self.window);
        let down = rules(hpa, false, self.window);
        let stable = self.stabilize(&up, &down, current, proposed, now);
        let stabilized = match stable.cmp(&proposed) {
            std::cmp::Ordering::Equal => None,
            _ if stable > proposed => Some((
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            )),
            _ => Some((
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            )),
        };
        let (replicas, limit) = self.by_policy(hpa, (&up, &down), current, stable, now);
        Limited { replicas, limit, stabilized }
    }

    /// Returns the lowest recent recommendation when scaling up, and the highest when scaling down.
    fn stabilize(&mut self, up: &Value, down: &Value, current: i64, proposed: i64, now: Timestamp) -> i64 {
        let window =
            |rules: &Value| clock::plus(now, -tree::int_at(rules, &["stabilizationWindowSeconds"]).unwrap_or(0));
        let recent = |from: Timestamp| self.recommendations.iter().filter(move |(at, _)| *at > from).map(|(_, r)| *r);
        let low = recent(window(up)).chain([proposed]).min().unwrap_or(proposed);
        let high = recent(window(down)).chain([proposed]).max().unwrap_or(proposed);
        self.recommendations.push_back((now, proposed));
        current.max(low).min(high)
    }

    fn by_policy(
        &self,
        hpa: &Value,
        (up, down): (&Value, &Value),
        current: i64,
        stable: i64,
        now: Timestamp,
    ) -> (i64, (&'static str, &'static str, String)) {
        let max_replicas = tree::int_at(hpa, &["spec", "maxReplicas"]).unwrap_or(i64::MAX);
        let min_replicas = tree::int_at(hpa, &["spec", "minReplicas"]).unwrap_or(1);
        let limited = |replicas, reason, message: &str| (replicas, ("True", reason, message.to_owned()));
        let too_many = || {
            limited(max_replicas, "TooManyReplicas", "the desired replica count is more than the maximum replica count")
        };
        let too_few = || {
            limited(min_replicas, "TooFewReplicas", "the desired replica count is less than the minimum replica count")
        };
        if stable > current {
            let allowed = self.bound(up, current, true, now).max(current);
            if stable > allowed.min(max_replicas) {
                let message = "the desired replica count is increasing faster than the maximum scale rate";
                return if allowed < max_replicas { limited(allowed, "ScaleUpLimit", message) } else { too_many() };
            }
        } else if stable < current {
            let allowed = self.bound(down, current, false, now).min(current);
            if stable < allowed.max(min_replicas) {
                let message = "the desired replica count is decreasing faster than the maximum scale rate";
                return if allowed > min_replicas { limited(allowed, "ScaleDownLimit", message) } else { too_few() };
            }
        }
        if stable > max_replicas {
            return too_many();
        }
        if stable < min_replicas {
            return too_few();
        }
        (stable, ("False", "DesiredWithinRange", "the desired count is within the acceptable range".to_owned()))
    }

    /// Returns the replica limit that the policies impose in one direction.
    fn bound(&self, rules: &Value, current: i64, up: bool, now: Timestamp) -> i64 {
        let select = tree::str_at(rules, &["selectPolicy"]);
        if select == "Disabled" {
            return current;
        }
        let bounds = tree::items(rules, &["policies"]).iter().map(|policy| {
            let value = tree::int_at(policy, &["value"]).unwrap_or(0);
            let from = clock::plus(now, -tree::int_at(policy, &["periodSeconds"]).unwrap_or(0));
            // Policies apply to the replica count at the start of their period.
            let start = current - self.change_since(from, true) + self.change_since(from, false);
            match (tree::str_at(policy, &["type"]), up) {
                ("Pods", true) => start + value,
                ("Pods", false) => start - value,
                (_, true) => (start * (100 + value) + 99) / 100,
                (_, false) => start * (100 - value).max(0) / 100,
            }
        });
        // selectPolicy picks the policy that allows the largest or the smallest change.
        let farthest = select != "Min";
        let bound = if up == farthest { bounds.max() } else { bounds.min() };
        bound.unwrap_or(current)
    }
}
