//! The feature gates of Kubernetes, and the state that each has in Corten.
//!
//! Owns the table of gates and the syntax of `--feature-gates` and `--runtime-config`. Must never accept a value that
//! the components would then ignore. Start reading at `table.rs`. To make a gate switchable, give it a [`Switch`] there
//! and ask that in the component.

#[cfg(test)]
mod evidence;
#[cfg(test)]
mod reference;
mod runtime_config;
mod table;

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use runtime_config::RuntimeConfig;
pub use table::{
    API_RESPONSE_COMPRESSION, CRD_OBSERVED_GENERATION_TRACKING, REDUCE_DEFAULT_CRASH_LOOP_BACK_OFF_DECAY, WATCH_LIST,
};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("unrecognized feature gate: {0}")]
    Unknown(String),
    #[error("unrecognized feature gate: {0}: Kubernetes has removed it; delete it")]
    Removed(String),
    #[error("missing bool value for {0}")]
    MissingValue(String),
    #[error("invalid value of {0}={1}: expected true or false")]
    InvalidValue(String, String),
    #[error("cannot set feature gate {0} to true: Corten does not implement this feature")]
    AlwaysOff(String),
    #[error("cannot set feature gate {0} to true: {1}")]
    Unsupported(String, &'static str),
    #[error("cannot set feature gate {0} to false: in Corten, this feature is always on")]
    AlwaysOn(String),
    #[error("cannot set feature gate {0}: Corten has no switch for a whole stage; name the gates one by one")]
    Stage(String),
    #[error("invalid key {0}: expected GROUP/VERSION, GROUP/VERSION/RESOURCE, api/all, api/ga, api/beta or api/alpha")]
    InvalidApi(String),
    #[error("cannot enable {0}: Corten does not implement this API")]
    ApiAlwaysOff(String),
    #[error("cannot disable {0}: in Corten, stable APIs are always served")]
    ApiAlwaysOn(String),
}

/// A gate whose two states are both implemented.
#[derive(Debug, Clone, Copy)]
pub struct Switch {
    name: &'static str,
    default: bool,
}

impl Switch {
    /// Returns the gate's value in the last of `settings` that names it, or else its default.
    pub fn is_on<'a>(self, settings: impl IntoIterator<Item = &'a FeatureGates>) -> bool {
        settings.into_iter().filter_map(|gates| gates.0.get(self.name).copied()).last().unwrap_or(self.default)
    }
}

/// Values of gates that Corten implements, from one flag or one configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "BTreeMap<String, bool>")]
pub struct FeatureGates(BTreeMap<String, bool>);

impl FeatureGates {
    /// Takes over the values of `other`, replacing those of the same gates.
    pub fn merge(&mut self, other: &FeatureGates) {
        self.0.extend(other.0.clone());
    }
}

impl TryFrom<BTreeMap<String, bool>> for FeatureGates {
    type Error = Error;

    fn try_from(values: BTreeMap<String, bool>) -> Result<Self, Error> {
        values.iter().try_for_each(|(name, value)| check(name, *value))?;
        Ok(FeatureGates(values))
    }
}

/// Parses the value of `--feature-gates`, such as `WatchList=false,kube:NodeSwap=true`.
impl FromStr for FeatureGates {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let pair = |pair: &str| {
            let (name, value) = pair.split_once('=').ok_or_else(|| Error::MissingValue(pair.to_owned()))?;
            setting(name.strip_prefix("kube:").unwrap_or(name), value)
        };
        let pairs = text.split(',').map(str::trim).filter(|pair| !pair.is_empty());
        pairs.map(pair).collect::<Result<BTreeMap<_, _>, _>>()?.try_into()
    }
}

/// Parses the two sides of `name=value`, with the spellings of Go's strconv.ParseBool.
fn setting(name: &str, value: &str) -> Result<(String, bool), Error> {
    let name = name.trim().to_owned();
    match value.trim() {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok((name, true)),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok((name, false)),
        other => Err(Error::InvalidValue(name, other.to_owned())),
    }
}

/// Checks that the gate exists, and that Corten behaves as the value demands.
///
/// # Errors
/// [`Error::Unknown`], [`Error::Removed`] or [`Error::Stage`] if the name is no single gate; [`Error::AlwaysOn`],
/// [`Error::AlwaysOff`] or [`Error::Unsupported`] if the gate is fixed at the other value.
pub fn check(name: &str, value: bool) -> Result<(), Error> {
    use table::State::{Internal, Off, On, Stage, Switchable, Unsupported};
    let found = table::GATES.iter().find(|(known, _)| *known == name);
    match (found.map(|(_, state)| state), value) {
        (None, _) if table::REMOVED.contains(&name) => Err(Error::Removed(name.to_owned())),
        (None, _) => Err(Error::Unknown(name.to_owned())),
        (Some(Stage), _) => Err(Error::Stage(name.to_owned())),
        (Some(On), false) => Err(Error::AlwaysOn(name.to_owned())),
        (Some(Off), true) => Err(Error::AlwaysOff(name.to_owned())),
        (Some(Unsupported(reason)), true) => Err(Error::Unsupported(name.to_owned(), reason)),
        (Some(On | Off | Unsupported(_) | Internal | Switchable), _) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_implemented_states_are_accepted() {
        for (text, want) in [
            ("", "accepted"),
            ("NodeSwap=true, kube:KMSv1=False,", "accepted"),
            ("WatchList=0,SchedulerAsyncAPICalls=false", "accepted"),
            ("WatchList=1,SchedulerAsyncAPICalls=true", "accepted"),
            ("NodeSwap=false", "cannot set feature gate NodeSwap to false: in Corten"),
            ("WatchList=true,KMSv1=true", "cannot set feature gate KMSv1 to true: Corten does not implement"),
            ("KubeletTracing=false", "accepted"),
            ("KubeletTracing=true", "cannot set feature gate KubeletTracing to true: no traces"),
            ("AllBeta=true", "cannot set feature gate AllBeta: Corten has no switch"),
            ("watchlist=true", "unrecognized feature gate: watchlist"),
            ("wardle:WatchList=true", "unrecognized feature gate: wardle:WatchList"),
            ("WatchList", "missing bool value for WatchList"),
            ("WatchList=on", "invalid value of WatchList=on"),
        ] {
            let got = text.parse::<FeatureGates>().map_or_else(|error| error.to_string(), |_| "accepted".to_owned());
            assert!(got.starts_with(want), "{text}: {got}");
        }
    }

    #[test]
    fn gates_that_were_turned_off_before_the_release_are_off() {
        for name in ["PodLevelResourceManagers", "SchedulerPreQueueingHints"] {
            assert_eq!((check(name, false), check(name, true)), (Ok(()), Err(Error::AlwaysOff(name.to_owned()))));
        }
    }

    #[test]
    fn an_old_gate_is_an_error_whatever_its_value() {
        for text in ["SidecarContainers=true", "MemoryManager=false"] {
            let error = text.parse::<FeatureGates>().unwrap_err().to_string();
            assert!(error.starts_with("unrecognized feature gate") && error.ends_with("delete it"), "{error}");
        }
    }

    #[test]
    fn the_last_setting_of_a_switch_counts() {
        let table: [(&[&str], bool); 4] = [
            (&[], true),
            (&["WatchList=false", "NodeSwap=true"], false),
            (&["WatchList=false", "WatchList=true"], true),
            (&["WatchList=true,WatchList=false"], false),
        ];
        for (flags, want) in table {
            let settings: Vec<FeatureGates> = flags.iter().map(|flag| flag.parse().unwrap()).collect();
            assert_eq!(WATCH_LIST.is_on(&settings), want, "{flags:?}");
        }
    }

    #[test]
    fn the_table_is_sorted_and_has_no_gate_twice() {
        assert!(table::GATES.is_sorted_by(|(a, _), (b, _)| a < b));
        assert!(table::GATES.iter().all(|(name, _)| !table::REMOVED.contains(name)));
    }
}
