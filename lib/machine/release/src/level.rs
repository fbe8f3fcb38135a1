//! The Kubernetes minor version that a system image implements, here called its *level*, and the rule for which levels
//! an upgrade may move between.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Error;

/// The upgrades that may skip a minor version. `docs/cluster/upgrades.md` says why each is safe.
const ALLOWED_SKIPS: [(Level, Level); 1] = [(Level(35), Level(37))];

/// A minor release of Kubernetes 1, written as `1.MINOR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Level(u32);

impl Level {
    /// The level that this source tree implements.
    pub const OWN: Self = Self(apimachinery::level::MINOR);

    /// Returns true if a cluster may be upgraded from this level to `next`. During the upgrade, machines of both levels
    /// run together.
    pub fn reaches(self, next: Self) -> bool {
        next.0 <= self.0.saturating_add(1) || ALLOWED_SKIPS.contains(&(self, next))
    }
}

/// The level of older images, which do not declare one.
impl Default for Level {
    fn default() -> Self {
        Self(35)
    }
}

/// Also reads a version such as `v1.35.0`.
impl FromStr for Level {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let minor = text.trim_start_matches('v').strip_prefix("1.").and_then(|rest| rest.split('.').next());
        minor.and_then(|minor| minor.parse().ok()).map(Self).ok_or_else(|| Error::Level(text.to_owned()))
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.0)
    }
}

impl TryFrom<String> for Level {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl From<Level> for String {
    fn from(level: Level) -> Self {
        level.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_read_from_a_release_or_a_version() {
        for (text, minor) in [("1.35", Some(35)), ("v1.40.2", Some(40)), ("", None), ("2.1", None), ("1.x", None)] {
            assert_eq!(text.parse().ok(), minor.map(Level), "{text}");
        }
    }

    #[test]
    fn only_the_upgrade_from_35_to_37_may_skip_a_level() {
        for (from, to, reaches) in
            [(35, 35, true), (37, 38, true), (35, 37, true), (35, 38, false), (36, 38, false), (37, 39, false)]
        {
            assert_eq!(Level(from).reaches(Level(to)), reaches, "{from} {to}");
        }
    }
}
