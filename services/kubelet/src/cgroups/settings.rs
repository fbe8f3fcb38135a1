//! Translates limits into cgroup v1 or v2 file contents. Pure.

use std::path::Path;

use crate::config::KubeletConfiguration;
use crate::pod::{Map, amount};
use crate::resources::{PodLimits, shares};

/// A cgroup file name and its value.
pub type Setting = (String, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// A hierarchy for each controller (cgroups(7)).
    V1,
    /// The single, unified hierarchy.
    V2,
}

impl Version {
    /// Detects the version mounted at `root`.
    pub fn of(root: &Path) -> Version {
        if root.join("cgroup.controllers").exists() { Version::V2 } else { Version::V1 }
    }

    fn cpu(self, shares: i64) -> Setting {
        match self {
            Version::V1 => ("cpu.shares".into(), shares.to_string()),
            Version::V2 => ("cpu.weight".into(), weight(shares).to_string()),
        }
    }

    fn memory(self, bytes: Option<i128>) -> Setting {
        match self {
            Version::V1 => ("memory.limit_in_bytes".into(), or(bytes, "-1")),
            Version::V2 => ("memory.max".into(), or(bytes, "max")),
        }
    }

    /// Returns the names of the memory limit and usage files.
    pub fn memory_files(self) -> (&'static str, &'static str) {
        match self {
            Version::V1 => ("memory.limit_in_bytes", "memory.usage_in_bytes"),
            Version::V2 => ("memory.max", "memory.current"),
        }
    }

    /// Returns the name of the file that lists live tasks, one per line.
    pub fn task_file(self) -> &'static str {
        match self {
            Version::V1 => "tasks",
            Version::V2 => "cgroup.threads",
        }
    }

    fn quota(self, PodLimits { quota, period, .. }: PodLimits) -> Vec<Setting> {
        match self {
            Version::V1 => {
                vec![("cpu.cfs_period_us".into(), period.to_string()), ("cpu.cfs_quota_us".into(), or(quota, "-1"))]
            }
            Version::V2 => vec![("cpu.max".into(), format!("{} {period}", or(quota, "max")))],
        }
    }

    fn huge_pages(self, size: &str, bytes: i128) -> Setting {
        let file = match self {
            Version::V1 => "limit_in_bytes",
            Version::V2 => "max",
        };
        (format!("hugetlb.{size}.{file}"), bytes.to_string())
    }

    /// Returns a pod cgroup's settings. `huge` holds hugetlb limits by the kernel's page size name.
    pub fn pod(self, limits: &PodLimits, pids: Option<i64>, huge: &[(String, i128)]) -> Vec<Setting> {
        let memory = self.memory(limits.memory.map(i128::from));
        let mut list = [vec![self.cpu(limits.shares)], self.quota(*limits), vec![memory]].concat();
        list.extend(pids.map(tasks));
        list.extend(huge.iter().map(|(size, bytes)| self.huge_pages(size, *bytes)));
        list
    }

    /// Returns the settings of a QoS cgroup.
    pub fn class(self, shares: i64) -> Vec<Setting> {
        vec![self.cpu(shares)]
    }

    /// Returns the limits for all pods together: capacity minus reservations. `pids` is the kernel's `pid_max`, if
    /// known.
    pub fn node(self, config: &KubeletConfiguration, capacity: &Map, pids: Option<i128>) -> Vec<Setting> {
        if !config.enforce_node_allocatable.iter().any(|e| e == "pods") {
            return Vec::new();
        }
        let left = |resource: &str| (amount(capacity, resource) - config.reserved(resource)).max(0);
        let mut list = vec![self.cpu(shares(left("cpu"))), self.memory(Some(left("memory") / 1000))];
        let pids = pids.and_then(|all| i64::try_from(all - config.reserved("pid") / 1000).ok());
        list.extend(pids.filter(|n| *n > 0).map(tasks));
        list
    }
}

/// Sets the PID limit, which is the same file in both versions.
pub fn tasks(limit: i64) -> Setting {
    ("pids.max".into(), limit.to_string())
}

fn or(limit: Option<impl ToString>, none: &str) -> String {
    limit.map_or_else(|| none.to_owned(), |number| number.to_string())
}

/// Maps v1 shares (2 to 262144) to a v2 weight (1 to 10000).
fn weight(shares: i64) -> i64 {
    (1 + ((shares - 2) * 9999) / 262_142).clamp(1, 10_000)
}

/// Parses the first field of a limit file; `max` and -1 mean unlimited.
pub fn parse_limit(text: &str) -> Option<i128> {
    match text.split_whitespace().next()? {
        "max" | "-1" => Some(i128::MAX),
        number => number.parse().ok(),
    }
}

pub fn is_wider(old: &str, new: &str) -> bool {
    parse_limit(new) > parse_limit(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(settings: Vec<Setting>) -> Vec<String> {
        settings.into_iter().map(|(file, value)| format!("{file}={value}")).collect()
    }

    #[test]
    fn shares_become_weights() {
        assert_eq!((weight(2), weight(1024), weight(262_144)), (1, 39, 10_000));
    }

    /// Version, pod limits, PID limit, hugetlb limits and the expected writes.
    type Row<'a> = (Version, &'a PodLimits, Option<i64>, &'a [(String, i128)], &'a [&'a str]);

    #[test]
    fn pod_limits_map_to_cgroup_files() {
        let none = PodLimits { shares: 2, period: 100_000, quota: None, memory: None };
        let all = PodLimits { shares: 1024, period: 100_000, quota: Some(50_000), memory: Some(1 << 20) };
        let huge = [("2MB".to_owned(), 4 << 20)];
        let table: [Row<'_>; 4] = [
            (Version::V2, &none, None, &[], &["cpu.weight=1", "cpu.max=max 100000", "memory.max=max"]),
            (
                Version::V2,
                &all,
                Some(64),
                &huge,
                &[
                    "cpu.weight=39",
                    "cpu.max=50000 100000",
                    "memory.max=1048576",
                    "pids.max=64",
                    "hugetlb.2MB.max=4194304",
                ],
            ),
            (
                Version::V1,
                &none,
                None,
                &[],
                &["cpu.shares=2", "cpu.cfs_period_us=100000", "cpu.cfs_quota_us=-1", "memory.limit_in_bytes=-1"],
            ),
            (
                Version::V1,
                &all,
                Some(64),
                &huge,
                &[
                    "cpu.shares=1024",
                    "cpu.cfs_period_us=100000",
                    "cpu.cfs_quota_us=50000",
                    "memory.limit_in_bytes=1048576",
                    "pids.max=64",
                    "hugetlb.2MB.limit_in_bytes=4194304",
                ],
            ),
        ];
        for (version, limits, pids, huge, expected) in table {
            assert_eq!(pairs(version.pod(limits, pids, huge)), expected, "{version:?}");
        }
    }

    #[test]
    fn kubepods_limit_excludes_reserved_resources() {
        let capacity = Map::from([("cpu".into(), "2".into()), ("memory".into(), "1048576Ki".into())]);
        let reserved = [("cpu", "1"), ("memory", "24Mi"), ("pid", "1000")];
        let system_reserved = reserved.map(|(name, amount)| (name.to_owned(), amount.to_owned())).into();
        let mut config = KubeletConfiguration { system_reserved, ..KubeletConfiguration::default() };
        let given = |config: &KubeletConfiguration, pids| pairs(Version::V2.node(config, &capacity, pids));
        assert_eq!(given(&config, Some(32_768)), ["cpu.weight=39", "memory.max=1048576000", "pids.max=31768"]);
        assert_eq!(given(&config, None).len(), 2);
        let old = pairs(Version::V1.node(&config, &capacity, None));
        assert_eq!(old, ["cpu.shares=1024", "memory.limit_in_bytes=1048576000"]);
        config.enforce_node_allocatable = vec!["none".into()];
        assert!(given(&config, Some(32_768)).is_empty());
    }

    #[test]
    fn limits_grow_before_they_shrink() {
        let table = [
            ("100\n", "200", true),
            ("200", "100", false),
            ("100", "max", true),
            ("max 100000\n", "5 100000", false),
            ("100", "-1", true),
            ("-1\n", "100", false),
        ];
        for (old, new, wider) in table {
            assert_eq!(is_wider(old, new), wider, "{old} {new}");
        }
    }
}
