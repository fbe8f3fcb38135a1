//! The query of a node's logs. Instants are in nanoseconds since the Unix epoch.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Query {
    /// The pods whose lines are wanted, running or deleted; none if absent.
    pub pods: Option<Pods>,
    /// The services whose lines are wanted. `kernel` is one, and `*` stands for all.
    pub services: Vec<String>,
    pub since: Option<i64>,
    pub until: Option<i64>,
    /// Text that a line must contain.
    pub contains: Option<String>,
    /// Only so many of the last lines that match.
    pub tail: Option<usize>,
    /// Goes on with new lines, also of pods that start later.
    pub follow: bool,
}

/// Conditions that a container must all meet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pods {
    pub namespace: Option<String>,
    pub name: Option<String>,
    pub container: Option<String>,
    /// In the syntax of the API's `labelSelector`.
    pub label_selector: Option<String>,
    /// A kind in lower case and a name, as in `deployment/web`.
    pub workload: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    #[serde(with = "crate::rfc3339")]
    pub time: Timestamp,
    pub node: String,
    #[serde(flatten)]
    pub source: Source,
    /// Without the newline.
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Source {
    Container { namespace: String, pod: String, container: String },
    Service { service: String },
}
