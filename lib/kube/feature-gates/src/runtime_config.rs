//! `--runtime-config`, which enables beta APIs. Each of them also needs its feature gate.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::table::{MUTATING_ADMISSION_POLICY, STORAGE_VERSION_MIGRATOR};
use crate::{Error, FeatureGates, Switch, setting};

/// The resources that are off by default, as `GROUP/VERSION` and plural.
const BETA_RESOURCES: [(&str, &str, Switch); 3] = [
    ("admissionregistration.k8s.io/v1beta1", "mutatingadmissionpolicies", MUTATING_ADMISSION_POLICY),
    ("admissionregistration.k8s.io/v1beta1", "mutatingadmissionpolicybindings", MUTATING_ADMISSION_POLICY),
    ("storagemigration.k8s.io/v1beta1", "storageversionmigrations", STORAGE_VERSION_MIGRATOR),
];

/// The value of `--runtime-config`, such as `storagemigration.k8s.io/v1beta1=true`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeConfig(BTreeMap<String, bool>);

impl RuntimeConfig {
    /// Tells whether a beta resource is enabled both here, where the most specific key counts, and by its gate.
    pub fn serves(&self, gates: &[FeatureGates], group_version: &str, plural: &str) -> bool {
        let keys = [&format!("{group_version}/{plural}"), group_version, "api/beta", "api/all"];
        keys.iter().find_map(|key| self.0.get(*key)) == Some(&true)
            && BETA_RESOURCES.iter().any(|row| (row.0, row.1) == (group_version, plural) && row.2.is_on(gates))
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
        BETA_RESOURCES.iter().any(|(version, plural, _)| key == *version || key == format!("{version}/{plural}"));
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
    fn a_beta_resource_needs_its_key_and_its_gate() {
        let gate = "StorageVersionMigrator=true";
        for (text, gates, want) in [
            ("", gate, "false"),
            ("storagemigration.k8s.io/v1beta1", gate, "true"),
            ("storagemigration.k8s.io/v1beta1=true", "MutatingAdmissionPolicy=true", "false"),
            ("api/all=true,apps/v1=true,apps/v1beta1=false", gate, "true"),
            ("api/all=true,api/beta=false", gate, "false"),
            ("api/beta=true,storagemigration.k8s.io/v1beta1/storageversionmigrations=false", gate, "false"),
            ("api/all=false", gate, "cannot disable api/all"),
            ("batch/v1/jobs=false", gate, "cannot disable batch/v1/jobs"),
            ("resource.k8s.io/v1beta2=true", gate, "cannot enable resource.k8s.io/v1beta2"),
            ("apps=true", gate, "invalid key apps"),
            ("api/beta=on", gate, "invalid value of api/beta=on"),
        ] {
            let gates = [gates.parse().unwrap()];
            let served = |config: RuntimeConfig| {
                config.serves(&gates, "storagemigration.k8s.io/v1beta1", "storageversionmigrations").to_string()
            };
            let got = text.parse().map_or_else(|error: Error| error.to_string(), served);
            assert!(got.starts_with(want), "{text}: {got}");
        }
    }
}
