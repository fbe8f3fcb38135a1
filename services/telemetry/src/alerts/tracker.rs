//! Decides which alerts fire, from the successive results of rules. It does no I/O.
//!
//! A finding is a subject for which a rule's condition holds. As with `for` in Prometheus, it is pending at first, and
//! fires once it has lasted for the rule's `hold`. It is resolved once it has been absent for a while.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use telemetry_api::alerts::Alert;
use telemetry_api::series::Labels;

use super::facts::{Facts, Finding};
use super::rules::Rule;

/// The limit on the findings of one rule in one namespace. Any further ones are summarized in a single finding.
const PER_NAMESPACE: usize = 10;
/// After its finding has gone, an alert keeps firing for its rule's `hold`, but at most for this long. The delay keeps
/// the alert from flapping when a value hovers around the threshold.
const MAX_KEEP_FIRING: Duration = Duration::from_mins(5);

pub struct Tracker {
    rules: Vec<RuleState>,
    /// Labels that are added to every alert.
    labels: Labels,
}

/// A rule with its pending and firing alerts.
struct RuleState {
    rule: &'static Rule,
    evaluated: Option<Instant>,
    by_labels: BTreeMap<Labels, Tracked>,
}

struct Tracked {
    alert: Alert,
    state: State,
}

/// Times are monotonic, so a jump of the clock neither raises nor ends an alert.
#[derive(Clone, Copy)]
enum State {
    Pending { since: Instant },
    Firing { missing_since: Option<Instant> },
}

impl Tracker {
    /// Creates a tracker. The alerts in `fired`, from an earlier process, keep firing until their rules resolve them.
    pub fn new(rules: &'static [Rule], labels: Labels, fired: &[Alert]) -> Self {
        let restore = |rule: &'static Rule| {
            let state = State::Firing { missing_since: None };
            let own = fired.iter().filter(|alert| alert.name == rule.name);
            let by_labels = own.map(|alert| (alert.labels.clone(), Tracked { alert: alert.clone(), state })).collect();
            RuleState { rule, evaluated: None, by_labels }
        };
        Tracker { rules: rules.iter().map(restore).collect(), labels }
    }

    /// Evaluates the rules that are due, and returns the alerts that fire.
    pub fn evaluate(&mut self, facts: &Facts, now: Instant) -> Vec<Alert> {
        for rule_state in &mut self.rules {
            if rule_state.evaluated.is_none_or(|last| now - last >= rule_state.rule.interval) {
                rule_state.evaluated = Some(now);
                rule_state.evaluate(facts, &self.labels, now);
            }
        }
        let all = self.rules.iter().flat_map(|rule_state| rule_state.by_labels.values());
        all.filter(|tracked| matches!(tracked.state, State::Firing { .. }))
            .map(|tracked| tracked.alert.clone())
            .collect()
    }
}

impl RuleState {
    fn evaluate(&mut self, facts: &Facts, common: &Labels, now: Instant) {
        let rule = self.rule;
        // If the rule's data is not available, all its alerts stay as they are.
        let Some(findings) = (rule.check)(facts) else { return };
        let mut earlier = std::mem::take(&mut self.by_labels);
        for Finding { mut labels, description } in limit_per_namespace(findings) {
            labels.extend(common.clone());
            // `first_seen` is the wall-clock time that the alert displays. The time in `State` is monotonic.
            let (state, first_seen) = match earlier.remove(&labels) {
                Some(old) => (old.state, old.alert.since),
                None => (State::Pending { since: now }, facts.now),
            };
            let state = match state {
                State::Pending { since } if now - since < rule.hold => state,
                State::Pending { .. } | State::Firing { .. } => State::Firing { missing_since: None },
            };
            let alert = Alert {
                name: rule.name.to_owned(),
                severity: rule.severity,
                remedy: format!("{} See the runbook {}.", expand_template(rule.remedy, &labels), rule.runbook()),
                labels: labels.clone(),
                description,
                since: first_seen,
            };
            self.by_labels.insert(labels, Tracked { alert, state });
        }
        // The remaining alerts have no finding now. Pending alerts are dropped, and firing alerts are kept for a while.
        for (labels, mut tracked) in earlier {
            let State::Firing { missing_since } = &mut tracked.state else { continue };
            let missing_since = *missing_since.get_or_insert(now);
            if now - missing_since < rule.hold.min(MAX_KEEP_FIRING) {
                self.by_labels.insert(labels, tracked);
            }
        }
    }
}

/// Removes findings with duplicate labels, and applies [`PER_NAMESPACE`]. Sorting ensures that the same findings are
/// kept each time.
fn limit_per_namespace(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.sort();
    findings.dedup_by(|a, b| a.labels == b.labels);
    let mut counts = BTreeMap::<String, usize>::new();
    findings.retain(|finding| {
        let Some(namespace) = finding.labels.get("namespace") else { return true };
        let count = counts.entry(namespace.clone()).or_default();
        *count += 1;
        *count <= PER_NAMESPACE
    });
    for (namespace, count) in counts {
        if count > PER_NAMESPACE {
            let description = format!("Namespace {namespace} has {} more alerts of this kind.", count - PER_NAMESPACE);
            findings.push(Finding::new(&[("namespace", &namespace)], description));
        }
    }
    findings
}

/// Replaces each `{label}` by the label's value, or by the label's name in capitals if there is no such label.
fn expand_template(template: &str, labels: &Labels) -> String {
    let mut text = String::new();
    for (index, part) in template.split(['{', '}']).enumerate() {
        let is_placeholder = index % 2 == 1;
        if !is_placeholder {
            text.push_str(part);
        } else if let Some(value) = labels.get(part) {
            text.push_str(value);
        } else {
            text.push_str(&part.to_uppercase());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::alerts::facts::Observed;
    use crate::alerts::rules::NODE_RULES;

    /// Evaluates once per letter, a minute apart. The API is down for `d`, up for `u` and unknown for `?`. Returns one
    /// mark per minute (`x` if an alert fired, otherwise `.`), and the alerts of the last minute.
    fn play(tracker: &mut Tracker, minutes: &str) -> (String, Vec<Alert>) {
        let start = Instant::now();
        let (mut marks, mut last) = (String::new(), Vec::new());
        for (minute, letter) in (0..).zip(minutes.chars()) {
            let is_api_down = match letter {
                'd' => Some(true),
                'u' => Some(false),
                _ => None,
            };
            let observed = Observed { is_api_down, ..Observed::default() };
            // The wall clock jumps back and forth by years, which must not affect the alerts.
            let now = Timestamp::from_second(100_000_000 * (minute % 2) as i64).unwrap();
            let facts = Facts { node: "a", now, history: &|_| None, observed: &observed };
            last = tracker.evaluate(&facts, start + Duration::from_mins(minute));
            marks.push(if last.is_empty() { '.' } else { 'x' });
        }
        (marks, last)
    }

    #[test]
    fn an_alert_fires_after_its_hold_and_does_not_flap() {
        // The rule KubeAPIDown has a hold of five minutes.
        for (minutes, expected) in [
            ("ddddddd", ".....xx"),
            // A recovery restarts the hold.
            ("ddddudddddd", "..........x"),
            // A firing alert ends only after five minutes without a finding.
            ("dddddduuduuuuuu", ".....xxxxxxxxx."),
            // An unknown state neither ends nor raises an alert.
            ("dddddd????????", ".....xxxxxxxxx"),
            ("d???????", "........"),
        ] {
            assert_eq!(play(&mut Tracker::new(NODE_RULES, Labels::new(), &[]), minutes).0, expected, "{minutes}");
        }
    }

    #[test]
    fn an_alert_survives_a_restart() {
        let labels = Labels::from([("node".into(), "a".into())]);
        let (_, fired) = play(&mut Tracker::new(NODE_RULES, labels.clone(), &[]), "udddddd");
        assert_eq!(fired[0].labels, labels);
        assert_eq!(play(&mut Tracker::new(NODE_RULES, labels, &fired), "??d"), ("xxx".to_owned(), fired));
    }

    #[test]
    fn the_remedy_names_the_runbook() {
        let (_, fired) = play(&mut Tracker::new(NODE_RULES, Labels::new(), &[]), "dddddd");
        assert!(fired[0].remedy.ends_with(". See the runbook docs/runbooks/KubeAPIDown.md."), "{fired:?}");
    }

    #[test]
    fn a_namespace_has_a_bounded_number_of_findings() {
        let of = |namespace: &str, pod: usize| Finding::new(&[("namespace", namespace), ("pod", &pod.to_string())], "");
        let found =
            limit_per_namespace((0..100).map(|pod| of("loud", pod)).chain([of("quiet", 0), of("quiet", 0)]).collect());
        // Besides the findings that `loud` may keep, there are the deduplicated finding of `quiet` and a summary.
        assert_eq!(found.len(), PER_NAMESPACE + 2);
        assert!(found.contains(&of("quiet", 0)));
        let summary = &found[PER_NAMESPACE + 1];
        assert_eq!(summary.description, "Namespace loud has 90 more alerts of this kind.");
        assert_eq!(expand_template("-n {namespace} logs {pod}.", &summary.labels), "-n loud logs POD.");
    }
}
