//! The entries of `status.conditions`, which have the same fields in most kinds.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One aspect of the state of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    /// The aspect that the condition describes.
    #[serde(rename = "type")]
    pub kind: String,
    /// True, False or Unknown.
    pub status: String,
    /// The cause of the status, as one word in CamelCase.
    pub reason: String,
    /// The cause of the status, as a text for people.
    pub message: String,
    /// The time at which the status last changed, in RFC 3339.
    pub last_transition_time: String,
}

impl Condition {
    /// Finds the condition of a type, such as `Ready`.
    pub fn find<'a>(conditions: &'a [Condition], kind: &str) -> Option<&'a Condition> {
        conditions.iter().find(|condition| condition.kind == kind)
    }

    pub fn is_true(&self) -> bool {
        self.status == "True"
    }
}
