//! Levels and versions of the Pod Security Standards, and evaluation of their checks.

use std::fmt;

use serde_json::Value;

use super::{baseline, restricted};

/// A level pinned to a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    pub level: Level,
    /// The release whose rules apply.
    pub version: Version,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Places no restrictions on pods.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Also requires pods to be hardened.
    Restricted,
}

/// Kubernetes release that defines the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// The `N` of `v1.N`.
    Minor(u32),
    Latest,
}

impl Policy {
    /// Default when neither labels nor configuration select a policy.
    pub const PRIVILEGED: Policy = Policy { level: Level::Privileged, version: Version::Latest };
}

impl Level {
    pub fn parse(text: &str) -> Result<Self, String> {
        match text {
            "privileged" => Ok(Self::Privileged),
            "baseline" => Ok(Self::Baseline),
            "restricted" => Ok(Self::Restricted),
            _ => Err("must be one of privileged, baseline, restricted".into()),
        }
    }
}

impl Version {
    /// Parses `latest` or `v1.N`.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let digits = text.strip_prefix("v1.").filter(|d| *d == "0" || !d.starts_with('0'));
        let number =
            digits.filter(|d| !d.is_empty() && d.bytes().all(|b| b.is_ascii_digit())).and_then(|d| d.parse().ok());
        number.map(Self::Minor).ok_or_else(|| "must be \"latest\" or \"v1.x\"".into())
    }

    /// Returns true for 1.`minor` and later.
    pub fn since(self, minor: u32) -> bool {
        match self {
            Self::Minor(n) => n >= minor,
            Self::Latest => true,
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.version {
            Version::Latest => write!(f, "{level}:latest"),
            Version::Minor(n) => write!(f, "{level}:v1.{n}"),
        }
    }
}

/// Result of a failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Short summary, such as "host namespaces".
    pub reason: String,
    /// The offending containers, fields and values.
    pub detail: String,
}

impl Violation {
    pub fn new(reason: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { reason: reason.into(), detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        if self.detail.is_empty() { Ok(()) } else { write!(f, " ({})", self.detail) }
    }
}

/// A check, called with a pod's metadata and spec.
pub type Check = fn(&Value, &Value, Version) -> Option<Violation>;

/// Returns all violations of the policy by a pod or template.
pub fn evaluate(policy: Policy, metadata: &Value, spec: &Value) -> Vec<Violation> {
    let run = |checks: &[Check]| -> Vec<Violation> {
        checks.iter().filter_map(|check| check(metadata, spec, policy.version)).collect()
    };
    match policy.level {
        Level::Privileged => Vec::new(),
        Level::Baseline => run(baseline::CHECKS),
        Level::Restricted => {
            let replaced = restricted::overridden_checks(policy.version);
            let kept: Vec<Check> = baseline::CHECKS
                .iter()
                .copied()
                .filter(|c| !replaced.iter().any(|r| std::ptr::fn_addr_eq(*c, *r)))
                .collect();
            [run(&kept), run(restricted::CHECKS)].concat()
        }
    }
}

/// Joins violations into a comma-separated message.
pub fn join_violations(violations: &[Violation]) -> String {
    violations.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
