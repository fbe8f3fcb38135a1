//! The tables of alert rules.
//!
//! The condition of each rule is a pure function of [`Facts`]. A rule has the same name as in kube-prometheus if
//! kube-prometheus has an equivalent rule. The number in each call of [`rule`] is the rule's `hold` in minutes.

mod bmc;
mod cluster;
mod disks;
mod hardware;
mod machine;
#[cfg(test)]
mod tests;
mod workloads;

use std::time::Duration;

use telemetry_api::alerts::Severity::{self, Critical, Warning};

use super::facts::{Facts, Findings};

pub struct Rule {
    pub name: &'static str,
    pub severity: Severity,
    /// How long the condition must hold before the alert fires, like `for` in Prometheus.
    pub hold: Duration,
    /// The least time between two evaluations.
    pub interval: Duration,
    pub check: fn(&Facts) -> Findings,
    /// The advice for administrators. `{label}` is replaced with the value of that label of the alert.
    pub remedy: &'static str,
}

/// The default interval. Evaluations are triggered every 30 seconds, and this interval is a little shorter, so that a
/// rule does not skip an evaluation that is triggered slightly early.
const INTERVAL: Duration = Duration::from_secs(25);

const fn rule(
    name: &'static str,
    severity: Severity,
    hold_minutes: u64,
    check: fn(&Facts) -> Findings,
    remedy: &'static str,
) -> Rule {
    Rule { name, severity, hold: Duration::from_mins(hold_minutes), interval: INTERVAL, check, remedy }
}

pub const API_DOWN: &str = "KubeAPIDown";
const NO_LEADER: &str = "etcdNoLeader";

const FREE_SPACE: &str = "Look at `cortenctl mounts` and `cortenctl images`, and delete the volumes, images and pods \
                          that node {node} does not need. See \"A full disk\" in docs/storage/disks.md.";
const REPLACE_DISK: &str = "Move the data away with `kubectl drain {node}` and `cortenctl volumes move`, and replace \
                            the disk. `cortenctl disks` shows which it is.";
const GROW_VOLUME: &str = "Delete files, or raise the request with `kubectl -n {namespace} edit pvc \
                           {persistentvolumeclaim}`. See \"Grow a volume\" in docs/storage/persistent-volumes.md.";
const CHECK_RECEIVER: &str = "`cortenctl logs telemetry` on node {node} shows the receiver's answers. Repair the \
                              receiver, or correct its address and credentials with `cortenctl patch`.";
const CHECK_TIME: &str = "`cortenctl time` shows the reason. Set machine.time.servers to servers that the machine \
                          can reach. See \"Time\" in docs/cluster/maintenance.md.";
const FREE_STORE: &str =
    "Delete objects and run `cortenctl store defrag`, or raise quota-backend-bytes in cluster.etcd.extraArgs.";
const CHECK_SERVICE: &str = "`cortenctl services` and `cortenctl logs {service}` on node {node} show why.";
const BACK_UP_VOLUME: &str = "Look at `cortenctl volumes list` and the bucket, and then run `cortenctl volumes backup \
                              {namespace}/{persistentvolumeclaim}`. See docs/backup/volume-backups.md.";

const CHECK_COOLING: &str = "Check the fans, the air flow and the room's temperature at node {node}. Until then, move \
                             its load away with `kubectl drain {node}`.";
const REPLACE_FAN: &str = "Check that the fan {sensor} of node {node} is connected and can turn, or replace it.";
const REPLACE_MEMORY: &str = "Drain node {node} and replace the faulty memory module. See \"Memory and processor \
                              errors\" in docs/hardware/health.md.";
const RESEAT_CARD: &str = "Drain node {node}, and reseat or replace the card, riser or cable at {device}. See \"PCIe \
                           errors\" in docs/hardware/health.md.";
const ASK_BMC: &str = "Look up {sensor} in the web interface of the BMC of node {node}, and repair or replace that \
                       part. See \"The BMC\" in docs/hardware/health.md.";
const REPAIR_ARRAY: &str = "Replace the failed disk, and add the new one to {device}. `cortenctl disks` on node {node} \
                            shows the serial numbers. See \"RAID and disks\" in docs/hardware/health.md.";

/// The rules that every node evaluates about itself. Their alerts get the label `node`.
pub static NODE_RULES: &[Rule] = &[
    Rule {
        // This rule reads hours of history, so it runs less often.
        interval: Duration::from_mins(5),
        ..rule("NodeFilesystemSpaceFillingUp", Warning, 15, disks::filling_up, FREE_SPACE)
    },
    rule("NodeFilesystemAlmostOutOfSpace", Critical, 10, disks::out_of_space, FREE_SPACE),
    rule("NodeFilesystemAlmostOutOfFiles", Critical, 10, disks::out_of_files, FREE_SPACE),
    rule(
        "NodeFilesystemReadOnly",
        Critical,
        1,
        disks::read_only,
        "`cortenctl dmesg` shows the disk's errors. Drain node {node} and run `cortenctl reboot`. See \"A damaged \
         file system\" in docs/storage/disks.md.",
    ),
    rule("NodeDiskFailing", Critical, 0, disks::failing, REPLACE_DISK),
    Rule {
        // This rule reads no history, so it can run as soon as a disk fails.
        interval: Duration::ZERO,
        ..rule(
            "NodeMirrorDiskFailed",
            Critical,
            0,
            disks::failed_in_mirror,
            "Exchange the disk with the serial number {serial} in node {node}, and run `cortenctl disks replace`, \
             with `--volume` if `cortenctl health` names a volume. See docs/storage/mirrored-system-disk.md.",
        )
    },
    rule("NodeDiskWearingOut", Warning, 0, disks::worn, REPLACE_DISK),
    rule("NodeTemperatureHigh", Warning, 10, hardware::temperatures, CHECK_COOLING),
    rule("NodeFanFailed", Warning, 2, hardware::fans, REPLACE_FAN),
    rule("NodeMemoryErrorsCorrectable", Warning, 0, hardware::corrected_memory_errors, REPLACE_MEMORY),
    rule("NodeMemoryErrorsUncorrectable", Critical, 0, hardware::uncorrected_memory_errors, REPLACE_MEMORY),
    rule("NodeMemoryPagesRetired", Warning, 0, hardware::retired_pages, REPLACE_MEMORY),
    rule(
        "NodeMachineCheck",
        Warning,
        0,
        hardware::machine_checks,
        "If this recurs, drain node {node} and test its memory and processors. See \"Memory and processor errors\" \
         in docs/hardware/health.md.",
    ),
    rule("NodePCIeErrorsCorrectable", Warning, 0, hardware::corrected_pcie_errors, RESEAT_CARD),
    rule("NodePCIeErrorsUncorrectable", Critical, 0, hardware::uncorrected_pcie_errors, RESEAT_CARD),
    rule("NodeRAIDDegraded", Critical, 1, hardware::degraded_arrays, REPAIR_ARRAY),
    rule("NodeRAIDDiskFailure", Warning, 0, hardware::failed_array_members, REPAIR_ARRAY),
    rule(
        "NodeBondingDegraded",
        Warning,
        2,
        hardware::degraded_bonds,
        "Check the cable, the transceiver and the switch port. `cortenctl links` on node {node} shows the links of \
         {master}.",
    ),
    rule(
        "NodeBondingNoLACPPartner",
        Warning,
        2,
        hardware::bonds_without_partner,
        "Put the switch ports of {master} into one LACP group, or change the bond's mode to active-backup. See \
         \"Bonds\" in docs/hardware/health.md.",
    ),
    rule("BMCTemperatureHigh", Warning, 5, bmc::temperatures, CHECK_COOLING),
    rule("BMCFanFailed", Critical, 2, bmc::fans, REPLACE_FAN),
    rule(
        "BMCPowerSupplyFailed",
        Critical,
        1,
        bmc::power_supplies,
        "Check the cables and the outlets of the power supplies of node {node}. If they have power, replace the \
         supply that {sensor} watches.",
    ),
    rule("BMCSensorCritical", Critical, 2, bmc::other_sensors, ASK_BMC),
    rule("BMCEventLogged", Warning, 0, bmc::events, ASK_BMC),
    rule(
        "BMCEventLogFull",
        Warning,
        5,
        bmc::full_log,
        "Save the event log in the web interface of the BMC of node {node}, and then clear it there.",
    ),
    rule(
        "BMCUnreachable",
        Warning,
        15,
        bmc::unreachable,
        "`cortenctl logs machined` on node {node} shows the error. Restart the BMC from its web interface, which does \
         not restart the server.",
    ),
    rule(
        "NodeMemoryHighUtilization",
        Warning,
        15,
        machine::memory,
        "`kubectl top pods -A --sort-by=memory` and `cortenctl processes` show what uses the memory. Set requests \
         and limits, move pods or add memory.",
    ),
    rule(
        "NodeHighNumberConntrackEntriesUsed",
        Warning,
        5,
        machine::conntrack,
        "Find the client that opens so many connections, or raise conntrack.min in cluster.proxy.config. See \
         docs/networking/services.md.",
    ),
    rule("NodeClockNotSynchronising", Warning, 30, machine::unsynchronized, CHECK_TIME),
    rule("NodeClockSkewDetected", Warning, 30, machine::skew, CHECK_TIME),
    rule(
        "NodeCertificateExpiring",
        Critical,
        15,
        machine::certificates,
        "Renewal is failing: `cortenctl logs machined` on node {node} shows why. See docs/security/certificates.md.",
    ),
    rule("NodeServiceCrashLooping", Critical, 0, machine::crash_loops, CHECK_SERVICE),
    rule("NodeServiceDown", Critical, 10, machine::services_down, CHECK_SERVICE),
    rule("TargetDown", Warning, 10, machine::targets_down, CHECK_SERVICE),
    rule(
        "etcdMembersDown",
        Critical,
        10,
        machine::members_down,
        "Start machine {member} or, if it is gone, run `cortenctl store remove-member {member}` and replace it. See \
         docs/cluster/high-availability.md.",
    ),
    rule(
        NO_LEADER,
        Critical,
        3,
        machine::no_leader,
        "`cortenctl health` shows which members are down. Start them, or see \"Recover from a lost quorum\" in \
         docs/cluster/high-availability.md.",
    ),
    rule("etcdDatabaseQuotaLowSpace", Critical, 10, machine::store_quota, FREE_STORE),
    rule(
        "StoreAlarmRaised",
        Critical,
        1,
        machine::store_alarms,
        "`cortenctl store status` shows the alarm. Remove its cause, and run `cortenctl store alarm disarm`.",
    ),
    rule(
        "StoreSnapshotFailing",
        Warning,
        15,
        machine::snapshots,
        "The check `snapshots` of `cortenctl health` gives the reason. See docs/backup/etcd-snapshots.md.",
    ),
    rule(
        API_DOWN,
        Critical,
        5,
        machine::api_down,
        "`cortenctl health`, `cortenctl logs kube-apiserver` and `cortenctl logs store` show why. They work \
         without the API server.",
    ),
    Rule {
        // This rule reads no history, so it can run on every change of a pod.
        interval: Duration::ZERO,
        ..rule(
            "KubePodCrashLooping",
            Warning,
            0,
            workloads::crash_loops,
            "`kubectl -n {namespace} logs {pod} -c {container} --previous` shows how it ended.",
        )
    },
    rule("KubePersistentVolumeFillingUp", Critical, 2, workloads::volume_space, GROW_VOLUME),
    rule("KubePersistentVolumeInodesFillingUp", Critical, 2, workloads::volume_inodes, GROW_VOLUME),
    rule("TelemetrySamplesDropped", Warning, 0, machine::samples_dropped, CHECK_RECEIVER),
    rule("TelemetryLogsDropped", Warning, 0, machine::lines_dropped, CHECK_RECEIVER),
    rule("TelemetryAlertsUndeliverable", Warning, 10, machine::undeliverable, CHECK_RECEIVER),
];

/// The rules that only the leader evaluates, about the whole cluster.
pub static CLUSTER_RULES: &[Rule] = &[
    rule(
        "KubeNodeNotReady",
        Critical,
        5,
        cluster::not_ready,
        "`cortenctl health` shows why, if the machine runs. If it is gone, run `cortenctl remove-worker {node}`, or \
         for a control plane `cortenctl store remove-member {node}`.",
    ),
    rule(
        "KubeNodePressure",
        Warning,
        10,
        cluster::pressure,
        "The node evicts pods. `kubectl describe node {node}` shows which resource is low. Free some of it, or \
         add more.",
    ),
    rule(
        "NodeTelemetrySilent",
        Warning,
        10,
        cluster::silent,
        "Look at `cortenctl logs telemetry` on node {node}, and let the control planes reach its port 10261.",
    ),
    rule(
        "CertificateAuthorityExpiring",
        Warning,
        15,
        cluster::authorities,
        "Replace it with `cortenctl rotate-ca`, or extend it with `cortenctl renew-ca`. See docs/security/certificates.md.",
    ),
    rule(
        "NamespaceBudgetAlmostExhausted",
        Warning,
        0,
        cluster::namespace_budgets,
        "Delete the {budget} that it does not need, or multiply its budgets with `kubectl label --overwrite namespace \
         {namespace} corten.dev/budget-factor=FACTOR`. See docs/cluster/namespace-budgets.md.",
    ),
    rule("StoreSpaceForEventsLow", Warning, 10, cluster::space_for_events, FREE_STORE),
    rule(
        "VolumeLost",
        Critical,
        0,
        cluster::lost_volumes,
        "Run `cortenctl health`, whose line `volumes` names the remedy for {namespace}/{persistentvolumeclaim}. The \
         data may be newer than its backup, so look there before you restore. See docs/backup/volume-recovery.md.",
    ),
    rule("VolumeBackupFailing", Warning, 30, cluster::failing_backups, BACK_UP_VOLUME),
    rule("VolumeBackupOverdue", Warning, 60, cluster::overdue_backups, BACK_UP_VOLUME),
    rule(
        "VolumeNotBackedUp",
        Warning,
        30,
        cluster::unscheduled_backups,
        "Look at `cortenctl volumes list`. Only image volumes of local-storage have backups, so remove the label from \
         any other claim. See docs/backup/volume-backups.md.",
    ),
];

/// Returns true for the alerts about an outage of the API server or the store. There is no leader during an outage, so
/// an outage alert is always sent by the node that raises it.
pub fn is_outage_alert(name: &str) -> bool {
    [API_DOWN, NO_LEADER].contains(&name)
}

pub fn is_cluster_rule(name: &str) -> bool {
    CLUSTER_RULES.iter().any(|rule| rule.name == name)
}
