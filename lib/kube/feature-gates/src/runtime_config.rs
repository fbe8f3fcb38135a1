//! `--runtime-config`, which enables beta APIs.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::{Error, setting};

/// The resources that are off by default, as `GROUP/VERSION` and plural.
const BETA_RESOURCES: [(&str, &str); 3] = [
    ("admissionregistration.k8s.io/v1beta1", "mutatingadmissionpolicies"),
    ("admissionregistration.k8s.io/v1beta1", "mutatingadmissionpolicybindings"),
    ("storagemigration.k8s.io/v1beta1", "storageversionmigrations"),
];

/// The value of `--runtime-config`, such as `storagemigration.k8s.io/v1beta1=true`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeConfig(BTreeMap<String, bool>);

impl RuntimeConfig {
    /// Tells whether a beta resource is enabled. The most specific key counts.
    pub fn serves(&self, group_version: &str, plural: &str) -> bool {
        let keys = [&format!("{group_version}/{plural}"), group_version, "api/beta", "api/all"];
        keys.iter().find_map(|key| self.0.get(*key)) == Some(&true)
    }
}

impl FromStr for RuntimeConfig {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let pair = |pair: &str| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (key, value) = setting(key, if value.is_empty() { "true" } else { value })?;
            check(&key, value).map(|()| (key, value))
        };
        let pairs = text.split(',').map(str::trim).filter(|pair| !pair.is_empty());
        pairs.map(pair).collect::<Result<_, _>>().map(Self)
    }
}

/// Checks that Corten can serve an API, or leave it out, as the value demands.
fn check(key: &str, value: bool) -> Result<(), Error> {
    let is_stable = match key.split('/').collect::<Vec<_>>()[..] {
        ["api", "alpha" | "beta"] => return Ok(()),
        ["v1"] | ["api", "all" | "ga"] => true,
        [_, version] | [_, version, _] => !version.contains("alpha") && !version.contains("beta"),
        _ => return Err(Error::InvalidApi(key.to_owned())),
    };
    let is_optional =
        BETA_RESOURCES.iter().any(|(version, plural)| key == *version || key == format!("{version}/{plural}"));
    match (is_stable, value) {
        (true, false) => Err(Error::ApiAlwaysOn(key.to_owned())),
        (false, true) if !is_optional => Err(Error::ApiAlwaysOff(key.to_owned())),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_beta_resource_needs_its_key() {
        for (text, want) in [
            ("", "false"),
            ("storagemigration.k8s.io/v1beta1", "true"),
            ("api/all=true,apps/v1=true,apps/v1beta1=false", "true"),
            ("api/all=true,api/beta=false", "false"),
            ("api/beta=true,storagemigration.k8s.io/v1beta1/storageversionmigrations=false", "false"),
            ("api/all=false", "cannot disable api/all"),
            ("batch/v1/jobs=false", "cannot disable batch/v1/jobs"),
            ("resource.k8s.io/v1beta2=true", "cannot enable resource.k8s.io/v1beta2"),
            ("apps=true", "invalid key apps"),
            ("api/beta=on", "invalid value of api/beta=on"),
        ] {
            let served = |config: RuntimeConfig| {
                config.serves("storagemigration.k8s.io/v1beta1", "storageversionmigrations").to_string()
            };
            let got = text.parse().map_or_else(|error: Error| error.to_string(), served);
            assert!(got.starts_with(want), "{text}: {got}");
        }
    }
}
