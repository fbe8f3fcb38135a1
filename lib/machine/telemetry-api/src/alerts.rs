//! Alerts, as nodes report them.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::series::Labels;

/// An alert that fires. Its name and labels identify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// As in kube-prometheus, where that has the same alert.
    pub name: String,
    pub severity: Severity,
    /// What it is about: `node`, `namespace`, `pod`, `device` and so on.
    pub labels: Labels,
    /// What is wrong, with figures.
    pub description: String,
    /// What to do about it.
    pub remedy: String,
    #[serde(with = "crate::rfc3339")]
    pub since: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Critical,
    Warning,
}
