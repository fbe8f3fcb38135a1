//! The order of groups and versions, by which clients resolve ambiguous names and choose a version.

use crate::resource::Resource;

/// `groupPriorityMinimum` of the built-in groups.
const GROUPS: &[(&str, i64)] = &[
    ("", 18_000),
    // Above the limit for an APIService, so it always comes first.
    ("apiregistration.k8s.io", 20_001),
    ("apps", 17_800),
    ("events.k8s.io", 17_750),
    ("authentication.k8s.io", 17_700),
    ("authorization.k8s.io", 17_600),
    ("autoscaling", 17_500),
    ("batch", 17_400),
    ("certificates.k8s.io", 17_300),
    ("networking.k8s.io", 17_200),
    ("policy", 17_100),
    ("rbac.authorization.k8s.io", 17_000),
    ("storage.k8s.io", 16_800),
    ("apiextensions.k8s.io", 16_700),
    ("admissionregistration.k8s.io", 16_700),
    ("scheduling.k8s.io", 16_600),
    ("coordination.k8s.io", 16_500),
    ("node.k8s.io", 16_300),
    ("discovery.k8s.io", 16_200),
    ("resource.k8s.io", 16_200),
    ("flowcontrol.apiserver.k8s.io", 16_100),
    ("storagemigration.k8s.io", 15_800),
];
const OTHER_GROUP: i64 = 15_000;
const BETA_VERSION: i64 = 12;
const CUSTOM: Priority = Priority { group: 1000, version: 100 };

/// `groupPriorityMinimum` and `versionPriority` of an APIService. Higher ones come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Priority {
    pub group: i64,
    pub version: i64,
}

impl Priority {
    /// Returns the priority that the server gives to a resource's group version.
    pub fn of(resource: &Resource) -> Self {
        if resource.custom.is_some() {
            return CUSTOM;
        }
        let group = GROUPS.iter().find(|(name, _)| *name == resource.group()).map_or(OTHER_GROUP, |(_, n)| *n);
        let version = match resource.version().trim_start_matches('v').parse::<i64>() {
            _ if resource.group().is_empty() => 1,
            // Upstream ranks these above their many beta versions.
            Ok(1) if matches!(resource.group(), "flowcontrol.apiserver.k8s.io" | "resource.k8s.io") => 21,
            Ok(number) => 15 * number,
            Err(_) => BETA_VERSION,
        };
        Self { group, version }
    }
}
