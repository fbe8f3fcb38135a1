//! Tests the alert rules against made-up metrics in a real time series database, and checks their remedies and
//! runbooks. A *finding* is one subject for which a rule's condition holds, and a *remedy* is the alert's advice.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::json;
use telemetry_api::exposition;
use telemetry_api::job::{API_SERVER, KUBELET, MACHINED, NODE, PODS, TELEMETRY};
use telemetry_api::series::{Labels, Query};
use tsdb::Db;

use super::*;
use crate::alerts::facts::{Observed, Volume};
use crate::pods::{Crash, Pod};

/// The time of the evaluation in Unix seconds, which is early in 2027.
const NOW: i64 = 1_800_000_000;

fn ago(seconds: i64) -> Timestamp {
    Timestamp::from_second(NOW - seconds).unwrap()
}

/// Records a scrape of a job every 30 seconds, for `minutes`. `page` gets the age of the scrape in minutes, and
/// returns its samples, separated by `; `.
fn history(job: &str, minutes: i64, directory: &std::path::Path, page: impl Fn(i64) -> String) -> Db {
    let db = Db::open(Some((directory, telemetry_api::settings::Retention::HISTORY)));
    for scrapes_ago in (0..=2 * minutes).rev() {
        let page = format!("up 1\n{}", page(scrapes_ago / 2).replace("; ", "\n"));
        let samples: Vec<_> = exposition::samples(&page).map(Result::unwrap).collect();
        db.append(&Labels::from([("job".into(), job.into())]), (NOW - 30 * scrapes_ago) * 1000, &samples);
    }
    db
}

/// Lists the findings of all rules as `Name: description`, one per line. The first three arguments are those of
/// [`history`]. `observed` holds the inputs that are not metrics, such as Nodes and pods.
fn findings(job: &str, minutes: i64, page: impl Fn(i64) -> String, observed: &Observed) -> String {
    let directory = tempfile::tempdir().unwrap();
    let db = history(job, minutes, directory.path(), page);
    let history = |query: &Query| Some(db.query(query, NOW * 1000).unwrap());
    let facts = Facts { node: "a", now: ago(0), history: &history, observed };
    let mut lines = Vec::new();
    for rule in NODE_RULES.iter().chain(CLUSTER_RULES) {
        for finding in (rule.check)(&facts).unwrap_or_default() {
            // Every `{label}` in the remedy must be a label of the finding. The label `node` is added later.
            let mut wanted = rule.remedy.split(['{', '}']).skip(1).step_by(2);
            assert!(wanted.all(|label| label == "node" || finding.labels.contains_key(label)), "{}", rule.name);
            lines.push(format!("{}: {}", rule.name, finding.description));
        }
    }
    lines.join("\n")
}

/// Asserts that `found` starts with `expected` and has no further findings.
#[track_caller]
fn check(found: &str, expected: &str) {
    let matches = found.starts_with(expected) && found.lines().count() == expected.lines().count();
    assert!(matches, "found {found:?}, expected {expected:?}");
}

/// Blocks of test cases. The first line of a block has a job, and the labels that replace each `@`. Every other line
/// has the form `SAMPLES => START OF THE EXPECTED FINDING`, with nothing after the arrow if no finding is expected.
///
/// The expiry times lie just beyond and just within the thresholds: 93 and 81 days after [`NOW`] for a certificate, and
/// 370 and 359 days for a CA. The rules run on the node `a`.
///
/// Only the healthy store member with the lowest name reports `etcdMembersDown`. In the case that has a healthy member
/// named `0`, the node `a` therefore reports nothing.
///
/// The block `kubernetes-pods` shows that a pod cannot raise an alert by exporting the metrics of another job.
const CURRENT_VALUE_CASES: &str = r#"
node-exporter {mountpoint="/var"}
node_filesystem_avail_bytes@ 11; node_filesystem_size_bytes@ 100; node_filesystem_readonly@ 0 =>
node_filesystem_avail_bytes@ 9; node_filesystem_size_bytes@ 100 => NodeFilesystemAlmostOutOfSpace: /var has 9.0 %
node_filesystem_files_free@ 1; node_filesystem_files@ 100 => NodeFilesystemAlmostOutOfFiles
node_filesystem_files_free@ 0; node_filesystem_files@ 0 =>
node_filesystem_readonly@ 1 => NodeFilesystemReadOnly
node_filesystem_device_error{mountpoint="/var/mnt/fast"} 1 => NodeFilesystemReadOnly: /var/mnt/fast
node_filesystem_readonly{mountpoint="/"} 1; node_filesystem_readonly{mountpoint="/var/mnt/a/b"} 1 =>
node_memory_MemAvailable_bytes 11; node_memory_MemTotal_bytes 100 =>
node_memory_MemAvailable_bytes 9; node_memory_MemTotal_bytes 100 => NodeMemoryHighUtilization
node_nf_conntrack_entries 75; node_nf_conntrack_entries_limit 100 =>
node_nf_conntrack_entries 76; node_nf_conntrack_entries_limit 100 => NodeHighNumberConntrackEntriesUsed

node-exporter {chip="cpu",sensor="temp1"}
node_hwmon_temp_celsius@ 94; node_hwmon_temp_crit_celsius@ 100 =>
node_hwmon_temp_celsius@ 95; node_hwmon_temp_crit_celsius@ 100 => NodeTemperatureHigh: temp1 of cpu is at 95 °C
node_hwmon_temp_celsius@ 30; node_hwmon_temp_crit_celsius@ 0 =>
node_hwmon_fan_rpm@ 0; node_hwmon_fan_min_rpm@ 300; node_hwmon_fan_fault@ 0 =>
node_hwmon_fan_rpm@ 200; node_hwmon_fan_min_rpm@ 300 => NodeFanFailed
node_hwmon_fan_rpm@ 0; node_hwmon_fan_fault@ 1 => NodeFanFailed

node-exporter {controller="0"}
node_edac_uncorrectable_errors_total@ 0; node_edac_correctable_errors_total@ 50 =>
node_edac_uncorrectable_errors_total@ 1 => NodeMemoryErrorsUncorrectable: Data was lost in the memory of controller 0
node_memory_HardwareCorrupted_bytes 0 =>
node_memory_HardwareCorrupted_bytes 4096 => NodeMemoryPagesRetired: The kernel has stopped using 4 KiB

node-exporter {device="0000:03:00.0",driver="nvme"}
corten_pcie_fatal_errors_total@ 0; corten_pcie_nonfatal_errors_total@ 1 =>
corten_pcie_fatal_errors_total@ 1 => NodePCIeErrorsUncorrectable: The PCIe device 0000:03:00.0 (nvme)

node-exporter {device="md0"}
node_md_disks_required@ 2; node_md_disks{device="md0",state="active"} 2 =>
node_md_disks_required@ 2; node_md_disks{device="md0",state="active"} 1 => NodeRAIDDegraded: The RAID array md0 has 1 of
corten_md_member_failed{device="md0",member="sdb"} 0 =>
corten_md_member_failed{device="md201",member="sdb3"} 1 =>
corten_md_member_failed{device="md210",member="sdc1"} 1 =>
node_md_disks_required{device="md200"} 2; node_md_disks{device="md200",state="active"} 1 =>
corten_md_member_failed{device="md0",member="sdb"} 1 => NodeRAIDDiskFailure: sdb has failed in the RAID array md0

node-exporter {master="bond0",device="eth1"}
corten_bonding_member_up@ 1; corten_bonding_member_lacp_partner@ 1 =>
corten_bonding_member_up@ 0 => NodeBondingDegraded: The bond bond0 has no link on eth1.
corten_bonding_member_lacp_partner@ 0 => NodeBondingNoLACPPartner: The bond bond0 gets no LACP packets on eth1.

kubernetes-pods {mountpoint="/var"}
node_filesystem_readonly@ 1; corten_store_has_quorum 0 =>

machined {device="/dev/sda"}
corten_disk_failing@ 0; corten_disk_wear_ratio@ 0.89 =>
corten_disk_failing@ 1 => NodeDiskFailing: The disk /dev/sda
corten_disk_wear_ratio@ 0.9 => NodeDiskWearingOut
corten_time_synchronized 1; corten_time_offset_seconds 0.01 =>
corten_time_synchronized 0 => NodeClockNotSynchronising
corten_time_offset_seconds -0.2 => NodeClockSkewDetected
corten_certificate_expiration_timestamp_seconds{file="a"} 1808000000 =>
corten_certificate_expiration_timestamp_seconds{file="a"} 1807000000 => NodeCertificateExpiring: The certificate a
corten_authority_expiration_timestamp_seconds{field="cluster.ca"} 1832000000 =>
corten_authority_expiration_timestamp_seconds{field="cluster.ca"} 1831000000 => CertificateAuthorityExpiring
corten_service_running{service="store"} 1; corten_service_restarts_total{service="store"} 50 =>
corten_service_running{service="store"} 0 => NodeServiceDown: The service store
corten_store_has_quorum 1; corten_store_size_bytes 60; corten_store_quota_bytes 100; corten_store_alarms 0 =>
corten_store_has_quorum 0 => etcdNoLeader
corten_store_size_bytes 61; corten_store_quota_bytes 100 => StoreSpaceForEventsLow
corten_store_size_bytes 80; corten_store_quota_bytes 100 => StoreSpaceForEventsLow
corten_store_alarms 1 => StoreAlarmRaised
corten_store_member_healthy{member="a"} 1; corten_store_member_healthy{member="b"} 0 => etcdMembersDown
corten_store_member_healthy{member="0"} 1; corten_store_member_healthy{member="b"} 0 =>
corten_snapshot_failing{destination="/var/backups"} 0 =>
corten_snapshot_failing{destination="/var/backups"} 1 => StoreSnapshotFailing

machined id="9",sensor="S",condition="Bad"
corten_bmc_sensor_problem{@,type="Power Supply"} 2 => BMCPowerSupplyFailed: The BMC reports a problem with S: Bad.
corten_bmc_sensor_problem{@,type="Temperature"} 1 => BMCTemperatureHigh
corten_bmc_sensor_problem{@,type="Fan"} 2 => BMCFanFailed
corten_bmc_sensor_problem{@,type="Drive Slot"} 2 => BMCSensorCritical
corten_bmc_sensor_problem{@,type="Physical Security"} 1; corten_bmc_sensor_problem{@,type="Watchdog 2"} 2 =>
corten_bmc_recent_events{sensor="S",event="Bad",severity="critical"} 1 => BMCEventLogged: The BMC has logged an event
corten_bmc_recent_events{sensor="S",event="Bad",severity="warning"} 1; ipmi_sel_free_space_bytes 16 =>
ipmi_sel_free_space_bytes 0 => BMCEventLogFull
ipmi_up{collector="ipmi"} 0; ipmi_up{collector="sel"} 1; corten_bmc_sensor_problem{@,type="Fan"} 2 =>
ipmi_up{collector="ipmi"} 0; ipmi_up{collector="sel"} 0 => BMCUnreachable

kubelet {namespace="shop",persistentvolumeclaim="data"}
kubelet_volume_stats_available_bytes@ 5; kubelet_volume_stats_capacity_bytes@ 100 =>
kubelet_volume_stats_available_bytes@ 4; kubelet_volume_stats_capacity_bytes@ 100 => KubePersistentVolumeFillingUp
kubelet_volume_stats_inodes_free@ 4; kubelet_volume_stats_inodes@ 100 => KubePersistentVolumeInodesFillingUp

apiserver {budget="finished pods",namespace="ci"}
corten_namespace_budget_usage_ratio@ 0.8 =>
corten_namespace_budget_usage_ratio@ 0.81 => NamespaceBudgetAlmostExhausted: Namespace ci uses 81

telemetry {receiver="webhooks[0]"}
telemetry_alert_receiver_failing@ 0 =>
telemetry_alert_receiver_failing@ 1 => TelemetryAlertsUndeliverable: Alerts cannot be delivered to cluster.telemetry
"#;

#[test]
fn rules_fire_on_current_values() {
    for block in CURRENT_VALUE_CASES.trim().split("\n\n") {
        let (job, labels) = block.lines().next().unwrap().split_once(' ').unwrap();
        assert!([NODE, PODS, MACHINED, KUBELET, TELEMETRY, API_SERVER].contains(&job));
        for (page, expected) in block.lines().skip(1).map(|line| line.split_once(" =>").unwrap()) {
            check(&findings(job, 2, |_| page.replace('@', labels), &Observed::default()), expected.trim());
        }
    }
}

#[test]
fn a_store_near_its_quota_raises_both_of_its_alerts() {
    let page = |_| "corten_store_size_bytes 81; corten_store_quota_bytes 100".to_owned();
    let found = findings(MACHINED, 2, page, &Observed::default());
    let names: Vec<_> = found.lines().filter_map(|line| line.split(':').next()).collect();
    assert_eq!(names, ["etcdDatabaseQuotaLowSpace", "StoreSpaceForEventsLow"]);
}

#[test]
fn a_hot_chip_raises_one_alert_about_its_hottest_sensor() {
    let sensor = |number: u8, degrees: u8| {
        let labels = format!(r#"chip="cpu",sensor="temp{number}""#);
        format!(
            "node_hwmon_temp_celsius{{{labels}}} {degrees}; node_hwmon_temp_crit_celsius{{{labels}}} 100; \
             node_hwmon_sensor_label{{{labels},label=\"Core {number}\"}} 1"
        )
    };
    let page = |_| [sensor(1, 96), sensor(2, 99), sensor(3, 97)].join("; ");
    check(&findings(NODE, 2, page, &Observed::default()), "NodeTemperatureHigh: Core 2 of cpu is at 99 °C");
}

#[test]
fn only_many_corrected_errors_raise_an_alert() {
    const MEMORY: &str = r#"node_edac_correctable_errors_total{controller="0"} @
        corten_memory_module_correctable_errors_total{controller="0",label="A1"} 5
        corten_memory_module_correctable_errors_total{controller="0",label="B1"} @"#;
    const PCIE: &str = r#"corten_pcie_correctable_errors_total{device="0000:00:1c.0",driver="pcieport"} @"#;
    for (page, errors, expected) in [
        (MEMORY, 9, ""),
        (MEMORY, 10, "NodeMemoryErrorsCorrectable: 10 errors were corrected in the memory module B1 in"),
        (PCIE, 9, ""),
        (PCIE, 10, "NodePCIeErrorsCorrectable: The PCIe port 0000:00:1c.0 has had 10"),
    ] {
        let page = |age: i64| page.replace('@', &(if age < 3 { errors } else { 0 }).to_string());
        check(&findings(NODE, 5, page, &Observed::default()), expected);
    }
}

#[test]
fn a_failed_disk_of_the_mirror_is_named_by_its_serial_number() {
    let observed = Observed { failed_mirror_disks: Some(vec!["S4EW".to_owned()]), ..Observed::default() };
    let expected = "NodeMirrorDiskFailed: A mirror has lost the disk with the serial number S4EW.";
    check(&findings(MACHINED, 0, |_| String::new(), &observed), expected);
}

#[test]
fn only_a_steady_loss_of_space_is_a_trend() {
    const FULL: &str = "NodeFilesystemSpaceFillingUp: /var grows by";
    // Columns: the minutes of history, the free MiB as a function of a sample's age in minutes, and the finding.
    type Free = fn(i64) -> i64;
    let table: [(i64, Free, &str); 8] = [
        // A steady loss of 10 MiB a minute fills the disk in 20 hours.
        (180, |age| 12_000 + 10 * age, &format!("{FULL} 600 MiB per hour, and will be full in 20.0 hours")),
        // The disk is full only in 25 hours.
        (180, |age| 15_000 + 10 * age, ""),
        // One hour of history is enough for a trend.
        (60, |age| 1000 + 10 * age, FULL),
        // The history is too short for a trend.
        (30, |age| 1000 + 100 * age, ""),
        // One large image is pulled.
        (180, |age| if age > 20 { 20_000 } else { 2000 }, ""),
        // Two large images are pulled.
        (180, |age| 2000 + if age > 20 { 9000 } else { 0 } + if age > 90 { 9000 } else { 0 }, ""),
        // A large file is written every hour.
        (180, |age| 2000 + (age + 30) / 60 * 1000, FULL),
        // Logs grow, and are rotated every 40 minutes.
        (180, |age| 2000 + age % 40 * 10, ""),
    ];
    for (minutes, free, expected) in table {
        let page = |age| format!("node_filesystem_avail_bytes{{mountpoint=\"/var\"}} {}", free(age) << 20);
        check(&findings(NODE, minutes, page, &Observed::default()), expected);
    }
}

#[test]
fn only_recent_growth_of_a_counter_counts() {
    const RESTARTS: &str = r#"corten_service_restarts_total{service="kubelet"}"#;
    const SAMPLES: &str = "prometheus_remote_storage_samples_dropped_total";
    const LINES: &str = "telemetry_log_refused_lines_total";
    type Count = fn(i64) -> i64;
    // Columns: the job, the series, its value as a function of a sample's age in minutes, and the finding.
    let table: [(&str, &str, Count, &str); 7] = [
        // There was a machine check three minutes ago.
        (MACHINED, "corten_machine_checks_total", |age| i64::from(age < 3), "NodeMachineCheck"),
        // The service restarts once a minute.
        (MACHINED, RESTARTS, |age| 20 - age, "NodeServiceCrashLooping: The service kubelet has exited 10 times"),
        // The restarts are older than the window of ten minutes.
        (MACHINED, RESTARTS, |age| if age > 12 { 0 } else { 9 }, ""),
        // A reboot resets the counter, and one restart follows.
        (MACHINED, RESTARTS, |age| if age > 3 { 50 } else { 1 }, ""),
        // Two samples were dropped three minutes ago.
        (
            TELEMETRY,
            SAMPLES,
            |age| if age < 3 { 2 } else { 0 },
            "TelemetrySamplesDropped: Remote write has lost 2 samples",
        ),
        // Seven lines were refused three minutes ago.
        (TELEMETRY, LINES, |age| if age < 3 { 7 } else { 0 }, "TelemetryLogsDropped: Log shipping has lost 7 lines"),
        // The counter has not grown.
        (TELEMETRY, LINES, |_| 7, ""),
    ];
    for (job, series, count, expected) in table {
        check(&findings(job, 20, |age| format!("{series} {}", count(age)), &Observed::default()), expected);
    }
}

#[test]
fn rules_return_no_result_without_a_successful_scrape() {
    // The scrape of machined has failed, and node-exporter was never scraped. The rules that need their metrics return
    // `None`, which does not resolve an alert. Only the failed scrape itself is reported.
    let db = Db::open(None);
    for (job, value) in [(MACHINED, 0.0), (KUBELET, 1.0)] {
        let up = exposition::Sample { series: "up", value, time: None };
        db.append(&Labels::from([("job".into(), job.into())]), NOW * 1000, &[up]);
    }
    let history = |query: &Query| db.query(query, NOW * 1000).ok();
    let facts = Facts { node: "a", now: ago(0), history: &history, observed: &Observed::default() };
    assert_eq!((machine::no_leader(&facts), machine::memory(&facts)), (None, None));
    assert_eq!(machine::targets_down(&facts).unwrap()[0].labels["job"], MACHINED);
}

#[test]
fn a_crash_loop_is_many_restarts_and_a_short_recent_run() {
    const CRASH_LOOP: &str =
        "KubePodCrashLooping: Container c of pod shop/web has restarted 5 times, most recently after OOMKilled.";
    // `started` and `finished` say how many seconds ago the last run began and ended.
    for (restarts, started, finished, expected) in [
        (5, 61, 60, CRASH_LOOP),
        (4, 61, 60, ""),      // Too few restarts.
        (50, 86_400, 60, ""), // The last run was long.
        (50, 601, 600, ""),   // The last crash is not recent.
    ] {
        let (container, exit) = ("c".into(), "OOMKilled".into());
        let crashes = vec![Crash { container, restarts, exit, started: ago(started), finished: ago(finished) }];
        let pod = Pod { namespace: "shop".into(), name: "web".into(), crashes, ..Pod::default() };
        let observed = Observed { pods: Some(vec![Arc::new(pod)]), ..Observed::default() };
        check(&findings(NODE, 0, |_| String::new(), &observed), expected);
    }
}

#[test]
fn cluster_rules_fire_for_nodes_and_volumes() {
    // The metric in `page` below says that a backup is overdue if it is more than 100 seconds old. So `volume` is just
    // in time, and `old` is overdue.
    let volume = Volume { node: "b".into(), last_backup_or_creation: Some(ago(100)), ..Volume::default() };
    let old = Volume { last_backup_or_creation: Some(ago(101)), ..volume.clone() };
    // The first three columns describe Node b: its conditions Ready and DiskPressure, and whether it fails to respond.
    for (ready, pressure, is_silent, volume, expected) in [
        ("True", "False", false, volume.clone(), ""),
        ("False", "False", false, volume.clone(), "KubeNodeNotReady: Node b is not ready"),
        ("Unknown", "Unknown", true, volume.clone(), "KubeNodeNotReady: Node b has stopped"),
        ("True", "True", false, volume.clone(), "KubeNodePressure: Node b has DiskPressure"),
        ("True", "False", true, volume.clone(), "NodeTelemetrySilent"),
        ("True", "False", false, Volume { is_lost: true, ..old.clone() }, "VolumeLost"),
        ("True", "False", false, Volume { node: "gone".into(), ..volume.clone() }, "VolumeLost"),
        ("True", "False", false, Volume { backup_failure: Some("403".into()), ..old.clone() }, "VolumeBackupFailing"),
        ("True", "False", false, old.clone(), "VolumeBackupOverdue"),
        ("True", "False", false, Volume { last_backup_or_creation: None, ..volume.clone() }, ""),
    ] {
        let conditions = json!([{"type": "Ready", "status": ready}, {"type": "DiskPressure", "status": pressure}]);
        let node = json!({"metadata": {"name": "b"}, "status": {"conditions": conditions}});
        let observed = Observed {
            nodes: Some(vec![Arc::new(serde_json::from_value(node).unwrap())]),
            unresponsive_nodes: Some(if is_silent { vec!["b".to_owned()] } else { Vec::new() }),
            volumes: Some(Arc::new(vec![volume])),
            ..Observed::default()
        };
        let page = |_| format!("corten_volume_backups_due_timestamp_seconds {}", NOW - 100);
        check(&findings(MACHINED, 0, page, &observed), expected);
    }
}

#[test]
fn a_claim_that_asks_for_backups_and_gets_none_is_reported() {
    let scheduled = Volume { last_backup_or_creation: Some(ago(1)), ..Volume::default() };
    let dated = |time| Some(Volume { last_backup_or_creation: time, ..Volume::default() });
    // Columns: the value of the claim's label, its LocalVolume, whether there is a schedule, and a part of the reason.
    for (value, volume, has_schedule, expected) in [
        ("true", Some(scheduled.clone()), true, None),
        ("false", None, true, None),
        ("yes", dated(None), true, Some("its label")),
        // The volume is on an NFS server, or its LocalVolume is missing.
        ("true", None, true, Some("it has no local volume")),
        ("true", dated(None), true, Some("it has no local volume")),
        ("true", Some(scheduled.clone()), false, Some("cluster.storage.backups")),
        ("true", dated(Some(ago(-7200))), true, Some("its last backup is dated")),
    ] {
        let claim = crate::alerts::facts::LabeledClaim { value: value.into(), ..Default::default() };
        let observed = Observed {
            volumes: Some(Arc::new(Vec::from_iter(volume))),
            labeled_claims: Some(Arc::new(vec![claim])),
            ..Observed::default()
        };
        let metric = if has_schedule { "corten_volume_backups_due_timestamp_seconds" } else { "other" };
        let expected = expected.map(|reason| format!("VolumeNotBackedUp: PVC / is not backed up: {reason}"));
        check(&findings(MACHINED, 0, |_| format!("{metric} {}", NOW - 100), &observed), &expected.unwrap_or_default());
    }
}

/// Returns the path of a file or directory of the repository.
fn repository_path(path: &str) -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_WORKSPACE_DIR")).join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(repository_path(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn names_are_unique_and_remedies_name_existing_commands() {
    let commands = read("services/cortenctl/src/help.rs");
    let mut names = BTreeSet::new();
    for Rule { name, remedy, .. } in NODE_RULES.iter().chain(CLUSTER_RULES) {
        assert!(names.insert(name), "{name}");
        // Each `cortenctl COMMAND` in a remedy must appear in cortenctl's help.
        let remedy = remedy.replace("-n {node} ", "");
        for command in remedy.split("`cortenctl ").skip(1).filter_map(|rest| rest.split([' ', '`']).next()) {
            assert!(commands.contains(&format!("{command:?}")), "{name}: {command}");
        }
        assert!(!remedy.contains("docs/"), "{name}: link to guides from the runbook instead");
    }
}

#[test]
fn every_alert_has_a_complete_and_listed_runbook() {
    let (index, summary) = (read("docs/runbooks/index.md"), read("docs/SUMMARY.md"));
    for rule in NODE_RULES.iter().chain(CLUSTER_RULES) {
        let name = rule.name;
        let severity = match rule.severity {
            Critical => "critical",
            Warning => "warning",
        };
        let runbook = read(&rule.runbook());
        let start = format!("# {name}\n\n**Severity: {severity}.** ");
        assert!(runbook.starts_with(&start), "the runbook must start with {start:?}");
        for section in ["Meaning", "Impact", "Diagnosis", "Mitigation"] {
            assert!(runbook.contains(&format!("\n## {section}\n")), "the runbook of {name} has no section {section}");
        }
        let row = format!("| [{name}]({name}.md) | {severity} |");
        assert!(index.contains(&row), "docs/runbooks/index.md has no row {row}");
        assert!(summary.contains(&format!("(runbooks/{name}.md)")), "docs/SUMMARY.md does not list {name}");
    }
}

#[test]
fn every_runbook_has_an_alert() {
    let runbooks: BTreeSet<String> = NODE_RULES.iter().chain(CLUSTER_RULES).map(Rule::runbook).collect();
    for entry in std::fs::read_dir(repository_path("docs/runbooks")).unwrap() {
        let path = format!("docs/runbooks/{}", entry.unwrap().file_name().to_string_lossy());
        assert!(path == "docs/runbooks/index.md" || runbooks.contains(&path), "{path} has no alert");
    }
}
