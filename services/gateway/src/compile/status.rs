//! Builds the status conditions of Gateway API objects, and collects the warnings that become Events.

use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use super::{Compiler, Problem};
use crate::cluster::{identity, key};

/// The maximum number of warnings about one object. The Event recorder would drop any more.
const MAX_WARNINGS: usize = 25;
/// The maximum number of characters in the message of an Event.
const MAX_MESSAGE_LENGTH: usize = 1024;
/// The condition types that the gateway writes. Conditions of other types belong to other controllers.
const OUR_CONDITION_TYPES: [&str; 5] = ["Accepted", "Conflicted", "PartiallyInvalid", "Programmed", "ResolvedRefs"];

pub(super) fn condition(kind: &str, holds: bool, reason: &str, message: &str) -> Value {
    json!({"type": kind, "status": if holds { "True" } else { "False" }, "reason": reason, "message": message})
}

/// Builds a condition that is true unless there is a problem. A true condition has its type as its reason.
pub(super) fn condition_unless(kind: &str, problem: Option<&Problem>) -> Value {
    match problem {
        None => condition(kind, true, kind, ""),
        Some(problem) => condition(kind, false, problem.reason, &problem.message),
    }
}

impl Compiler<'_> {
    /// Adds `observedGeneration` and `lastTransitionTime` to new conditions, and appends the conditions of other
    /// controllers from `old`, which is the corresponding part of the current status.
    pub(super) fn complete_conditions(&self, object: &Value, old: Option<&Value>, mut new: Vec<Value>) -> Vec<Value> {
        let old = old.map_or(&[][..], |old| tree::items(old, &["conditions"]));
        for condition in &mut new {
            // A condition keeps its transition time for as long as its status stays the same.
            let same = old.iter().find(|c| c["type"] == condition["type"] && c["status"] == condition["status"]);
            condition["lastTransitionTime"] =
                same.map_or(self.now, |c| tree::str_at(c, &["lastTransitionTime"])).into();
            condition["observedGeneration"] = meta::generation(object).into();
        }
        new.extend(
            old.iter().filter(|condition| !OUR_CONDITION_TYPES.contains(&tree::str_at(condition, &["type"]))).cloned(),
        );
        new
    }

    /// Records a warning about an object, unless it repeats an earlier one or the object has too many.
    pub(super) fn warn(&mut self, object: &Value, Problem { reason, message }: Problem) {
        let entry = self.warned.entry((meta::kind(object).to_owned(), key(object)));
        let (subject, messages) = entry.or_insert_with(|| (Arc::new(identity(object)), Vec::new()));
        if messages.len() < MAX_WARNINGS && !messages.contains(&message) {
            let short = message.chars().take(MAX_MESSAGE_LENGTH).collect();
            self.out.warnings.push((Arc::clone(subject), Problem { reason, message: short }));
            messages.push(message);
        }
    }

    /// Queues an update of the fields in `status`, unless the object's status already has the same values. A missing
    /// field counts as equal to an empty list.
    pub(super) fn report(&mut self, object: &Arc<Value>, status: Value) {
        let is_current = |(field, new): (&String, &Value)| {
            let old = &object["status"][field];
            old == new || (old.is_null() && new.as_array().is_some_and(Vec::is_empty))
        };
        if !status.as_object().into_iter().flatten().all(is_current) {
            self.out.statuses.push((Arc::new(identity(object)), status));
        }
    }
}
