//! The settings of the plugin PodSecurity in the AdmissionConfiguration.

use apimachinery::config_file::Lines;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::config_file;

use super::policy::{Level, Policy, Version};

/// The versions that upstream reads, all with the same fields.
const VERSIONS: [&str; 3] = [
    "pod-security.admission.config.k8s.io/v1",
    "pod-security.admission.config.k8s.io/v1beta1",
    "pod-security.admission.config.k8s.io/v1alpha1",
];

/// Settings of the PodSecurity plugin.
#[derive(Clone, Debug)]
pub struct Configuration {
    /// Default `enforce` policy for namespaces without labels.
    pub enforce: Policy,
    /// Default `warn` policy for namespaces without labels.
    pub warn: Policy,
    pub exempt: Exemptions,
}

/// Users, runtime classes and namespaces that PodSecurity skips.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Exemptions {
    pub usernames: Vec<String>,
    pub runtime_classes: Vec<String>,
    pub namespaces: Vec<String>,
}

impl Default for Configuration {
    fn default() -> Self {
        Self { enforce: Policy::PRIVILEGED, warn: Policy::PRIVILEGED, exempt: Exemptions::default() }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PodSecurityFile {
    #[serde(default)]
    defaults: Defaults,
    #[serde(default)]
    exemptions: Exemptions,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
struct Defaults {
    enforce: Option<String>,
    enforce_version: Option<String>,
    audit: Option<String>,
    audit_version: Option<String>,
    warn: Option<String>,
    warn_version: Option<String>,
}

/// Reads the PodSecurityConfiguration at the path `at` of its file.
pub fn parse(tree: Map<String, Value>, lines: &Lines, at: &str) -> Result<Configuration, String> {
    let PodSecurityFile { defaults, exemptions } =
        config_file::parse_embedded(tree, &VERSIONS, "PodSecurityConfiguration", lines, at)?;
    let policy =
        |mode, level, version| policy(mode, level, version).map_err(|reason| lines.place(&format!("{at}.{reason}")));
    let enforce = policy("enforce", defaults.enforce, defaults.enforce_version)?;
    let warn = policy("warn", defaults.warn, defaults.warn_version)?;
    policy("audit", defaults.audit, defaults.audit_version)?;
    Ok(Configuration { enforce, warn, exempt: exemptions })
}

fn policy(mode: &str, level: Option<String>, version: Option<String>) -> Result<Policy, String> {
    let mut policy = Policy::PRIVILEGED;
    if let Some(text) = level {
        policy.level = Level::parse(&text).map_err(|reason| format!("defaults.{mode}: {reason}"))?;
    }
    if let Some(text) = version {
        policy.version = Version::parse(&text).map_err(|reason| format!("defaults.{mode}-version: {reason}"))?;
    }
    Ok(policy)
}
