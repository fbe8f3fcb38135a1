//! Queries of a node's logs, and the lines that they return. A query's times are in nanoseconds since the
//! Unix epoch.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Query {
    /// Selects the pods to read, running or deleted. If `None`, no pod is read.
    pub pods: Option<Pods>,
    /// The names of the services to read. `kernel` counts as a service, and `*` selects all.
    pub services: Vec<String>,
    pub since: Option<i64>,
    pub until: Option<i64>,
    /// Text that a line must contain.
    pub contains: Option<String>,
    /// Returns only this many of the last matching lines.
    pub tail: Option<usize>,
    /// Keeps the response open and streams new lines, including those of pods that start later.
    pub follow: bool,
}

/// Selects containers. A container must match all fields that are set.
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
    /// The text of the line, without the trailing newline.
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Source {
    Container { namespace: String, pod: String, container: String },
    Service { service: String },
}
