//! Says which scenarios `cargo verify` runs, and in which of its lanes. All others are long runs.
//!
//! A cluster's files, cgroups and network go by its name, so scenarios that can run at the same time must not share
//! one. That includes all of [`Partition::Long`].

use qemu::DriverName;

use super::Scenario;

// These four lanes run at the same time, and the last two also run the API checks. The first has the scenarios that
// share a cluster, and `mistakes` expects its default name. Balance the lanes by the times that `cargo verify` prints.
const FIRST: &[&str] = &[
    "machine",
    "inspect",
    "top",
    "commands",
    "hardening",
    "documents",
    "workload",
    "access",
    "kubelet",
    "resize",
    "pod_environment",
    "dns",
    "pod_failures",
    "controllers",
    "autoscaling",
    "streams",
    "blocked_calls",
    "extension",
    "refusals",
    "configuration",
    "restarts",
    "health",
    "stored_config",
    "restore",
    "roles",
    "rotation",
    "mistakes",
    "storage",
    "settings",
    "snapshots",
    "power",
];
const SECOND: &[&str] = &[
    "tasks",
    "control_plane_faults",
    "services",
    "gateway",
    "dual_stack",
    "watch_proxy",
    "images",
    "peers",
    "five_members",
    "netboot",
    "one_command",
    "local_storage",
    "device_classes",
    "device_manager",
    "up_from_release",
];
const THIRD: &[&str] = &["ui"];
const FOURTH: &[&str] = &["network_policy", "data_safety"];

/// These have timeouts of a few seconds, or load the host on purpose.
const ALONE: &[&str] = &["apply", "bgp", "repair", "load_balancer", "pair", "virtual_ip", "hostile_tenant"];

/// `flash` includes an upgrade and a rollback.
const ALONE_IN_QEMU: &[&str] = &["flash", "up", "machine", "full_conntrack", "power", "full_disk"];

/// Long runs in namespaces that need a quiet host, or load it on purpose. Those in QEMU always run alone.
const LONG_ALONE: &[&str] =
    &["autoscaling_long", "bgp_long", "hostile_tenant_long", "image_peers", "ui_long", "up_concurrently"];

/// Scenarios for both drivers that depend on the image's kernel, on disks or on power, so that running them in QEMU
/// shows something new.
const ALSO_IN_QEMU: &[&str] = &[
    "access",
    "data_safety_long",
    "grace",
    "hardening",
    "inspect",
    "kubelet",
    "machine",
    "members",
    "network_policy",
    "pod_environment",
    "postgres",
    "power",
    "replacing",
    "resize",
    "resize_matrix",
    "restore",
    "up",
    "up_from_release",
    "volume_recovery",
];

/// Only a person can accept the licence of NVIDIA's driver, or supply software that Debian does not package.
const BY_HAND: &[&str] =
    &["calico", "ceph_csi", "cilium", "crio", "docker", "flannel", "keda", "longhorn", "nvidia_layer"];

/// A part of the scenarios. `xtask/src/verify.rs` must have a step for each but the long ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Partition {
    First,
    Second,
    Third,
    Fourth,
    /// Scenarios beside which nothing else should run.
    Alone,
    /// Scenarios that `cargo verify` leaves to `cargo long-runs`, which runs several of them at a time.
    Long,
    /// Long runs beside which nothing else should run.
    LongAlone,
}

/// The scenarios of `cargo verify`.
const VERIFIED: [(DriverName, Partition, &[&str]); 6] = [
    (DriverName::Namespace, Partition::First, FIRST),
    (DriverName::Namespace, Partition::Second, SECOND),
    (DriverName::Namespace, Partition::Third, THIRD),
    (DriverName::Namespace, Partition::Fourth, FOURTH),
    (DriverName::Namespace, Partition::Alone, ALONE),
    (DriverName::Qemu, Partition::Alone, ALONE_IN_QEMU),
];

impl Partition {
    /// Returns `None` if neither `cargo verify` nor `cargo long-runs` runs the scenario with this driver.
    pub fn of(scenario: &Scenario, driver: DriverName) -> Option<Partition> {
        let Scenario { name, drivers, .. } = scenario;
        for (lane_driver, partition, names) in VERIFIED {
            if lane_driver == driver && names.contains(name) {
                return Some(partition);
            }
        }
        let is_repetition = driver == DriverName::Qemu && drivers.len() > 1 && !ALSO_IN_QEMU.contains(name);
        if !drivers.contains(&driver) || is_repetition || BY_HAND.contains(name) {
            return None;
        }
        let is_alone = driver == DriverName::Qemu || LONG_ALONE.contains(name);
        Some(if is_alone { Partition::LongAlone } else { Partition::Long })
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;
    use crate::scenarios::SCENARIOS;

    fn scenario(name: &str) -> &'static Scenario {
        SCENARIOS.iter().find(|scenario| scenario.name == name).expect(name)
    }

    #[test]
    fn each_listed_scenario_supports_its_driver_and_is_in_one_lane() {
        for (driver, partition, names) in VERIFIED {
            for name in names {
                assert!(scenario(name).drivers.contains(&driver), "{name}");
                assert_eq!(Partition::of(scenario(name), driver), Some(partition), "{name}");
            }
        }
        for name in ALSO_IN_QEMU {
            assert_eq!(scenario(name).drivers.len(), 2, "{name}");
        }
        for name in LONG_ALONE {
            assert_eq!(Partition::of(scenario(name), DriverName::Namespace), Some(Partition::LongAlone), "{name}");
        }
    }

    #[test]
    fn no_scenario_is_forgotten() {
        for scenario in SCENARIOS {
            let is_run = scenario.drivers.iter().any(|driver| Partition::of(scenario, *driver).is_some());
            assert_eq!(is_run, !BY_HAND.contains(&scenario.name), "{}", scenario.name);
        }
    }

    #[test]
    fn verify_has_a_scenario_of_each_subject() {
        // A row of the table has the scenario's name, and then its function in the module of its subject.
        let row = regex::Regex::new(r#"(?s)\(\s*"(\w+)",.*?(\w+)::"#).unwrap();
        let rows: Vec<[&str; 2]> = row.captures_iter(include_str!("mod.rs")).map(|row| row.extract().1).collect();
        assert_eq!(rows.len(), SCENARIOS.len());
        let is_verified = |name| VERIFIED.iter().any(|(.., names)| names.contains(name));
        for [_, subject] in rows.iter().filter(|[name, _]| !BY_HAND.contains(name)) {
            assert!(rows.iter().any(|[name, other]| other == subject && is_verified(name)), "{subject}");
        }
    }

    #[test]
    fn verify_runs_each_lane_once() {
        fn word(value: impl ValueEnum) -> String {
            value.to_possible_value().unwrap().get_name().to_owned()
        }
        let steps = std::fs::read_to_string(image::workspace_root().join("xtask/src/verify.rs")).unwrap();
        for (driver, partition, _) in VERIFIED {
            let flags = format!("--driver {} --partition {}\"", word(driver), word(partition));
            assert_eq!(steps.matches(flags.as_str()).count(), 1, "{flags}");
        }
    }
}
