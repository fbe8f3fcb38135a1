//! Divides the scenarios among processes that `cargo verify` runs side by side.
//!
//! A cluster's files, cgroups and network go by its name, so scenarios of different partitions must not share one.

use super::Scenario;

/// They have time limits of a few seconds, or load the host on purpose.
const ALONE: &[&str] = &[
    "apply",
    "bgp",
    "repair",
    "load_balancer",
    "pair",
    "virtual_ip",
    "hostile_tenant",
    "hostile_tenant_long",
    "autoscaling_long",
    "bgp_long",
    "sleep_long",
    "ui_long",
];

/// About three minutes' worth, so that the partitions end together. None relies on the shared cluster's name.
const EXTRA: &[&str] =
    &["upstream_control_plane", "roles", "rotation", "storage", "devices", "settings", "snapshots", "ui"];

/// Each scenario is in exactly one. `xtask/src/verify.rs` must have a step for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Partition {
    /// Scenarios that need no shared cluster.
    Own,
    /// Most scenarios of the shared cluster.
    Shared,
    /// The rest of them, on a second one.
    Extra,
    /// Scenarios beside which nothing else should run.
    Alone,
}

impl Partition {
    pub fn of(scenario: &Scenario) -> Partition {
        if ALONE.contains(&scenario.name) {
            Partition::Alone
        } else if EXTRA.contains(&scenario.name) {
            Partition::Extra
        } else if scenario.needs_cluster {
            Partition::Shared
        } else {
            Partition::Own
        }
    }

    /// The end of its shared cluster's name. The scenario `mistakes` expects the plain name.
    pub fn suffix(self) -> &'static str {
        match self {
            Partition::Own => "own",
            Partition::Shared => "",
            Partition::Extra => "extra",
            Partition::Alone => "alone",
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;
    use crate::scenarios::SCENARIOS;

    #[test]
    fn the_lists_name_scenarios() {
        for name in ALONE.iter().chain(EXTRA) {
            assert!(SCENARIOS.iter().any(|scenario| scenario.name == *name), "{name}");
        }
    }

    #[test]
    fn verify_runs_each_partition_once() {
        let steps = std::fs::read_to_string(image::workspace_root().join("xtask/src/verify.rs")).unwrap();
        for partition in Partition::value_variants() {
            let flag = format!("--partition {}\"", partition.to_possible_value().unwrap().get_name());
            assert_eq!(steps.matches(flag.as_str()).count(), 1, "{flag}");
        }
    }
}
