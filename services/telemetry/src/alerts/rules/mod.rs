//! The tables of alert rules.
//!
//! The condition of each rule is a pure function of [`Facts`]. A rule has the same name as in kube-prometheus if
//! kube-prometheus has an equivalent rule. The number in each call of [`rule`] is the rule's `hold` in minutes.
//!
//! Every rule needs a runbook, `docs/runbooks/NAME.md`, which states its thresholds and its `hold`.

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
    /// Short advice for administrators. `{label}` is replaced with the value of that label of the alert. The tracker
    /// appends a sentence that names the runbook.
    pub remedy: &'static str,
}

impl Rule {
    /// Returns the path of the alert's runbook, relative to the root of the repository.
    pub fn runbook(&self) -> String {
        format!("docs/runbooks/{}.md", self.name)
    }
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

const FREE_SPACE: &str = "Run `cortenctl -n {node} mounts` and `cortenctl -n {node} images`, and delete the pods, \
                          images and volumes that the node does not need.";
const REPLACE_DISK: &str =
    "Back up the data on {device}, and replace the disk. `cortenctl -n {node} disks` shows its serial number.";
const GROW_VOLUME: &str = "Delete files from the volume, or request more storage with `kubectl -n {namespace} edit pvc \
                           {persistentvolumeclaim}`.";
const CHECK_RECEIVER: &str = "Run `cortenctl -n {node} logs telemetry` to see the receiver's errors. Fix the receiver, \
                              or correct its address and credentials with `cortenctl patch`.";
const CHECK_TIME: &str = "Run `cortenctl -n {node} time` to see the NTP status. Set machine.time.servers to reliable \
                          servers that the machine can reach.";
const FREE_STORE: &str = "Delete unneeded objects and run `cortenctl store defrag`, or raise quota-backend-bytes in \
                          cluster.etcd.extraArgs on every control plane node.";
const CHECK_SERVICE: &str =
    "Run `cortenctl -n {node} services` and `cortenctl -n {node} logs {service}` to find the cause.";
const BACK_UP_VOLUME: &str = "Find the cause with `cortenctl volumes list`, fix it, and run `cortenctl volumes backup \
                              {namespace}/{persistentvolumeclaim}`.";

const CHECK_COOLING: &str = "Check the fans, the airflow and the room temperature of node {node}. Drain the node to \
                             reduce its load until the cooling is fixed.";
const REPLACE_FAN: &str = "Check that the fan {sensor} of node {node} is connected and not blocked, or replace it.";
const REPLACE_MEMORY: &str = "Drain node {node}, and replace the faulty memory module.";
const RESEAT_DEVICE: &str =
    "Drain node {node}, and reseat or replace the device, riser or cable at PCI address {device}.";
const CHECK_BMC: &str = "Look up the sensor {sensor} in the BMC's web interface on node {node}, and repair or replace \
                         the part that it monitors.";
const REPAIR_ARRAY: &str = "Replace the failed disk, and add the new one to {device} with mdadm. `cortenctl -n {node} \
                            disks` shows the serial numbers.";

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
        "Run `cortenctl -n {node} dmesg` to see the disk's errors. Then drain the node, and run `cortenctl -n {node} \
         reboot`.",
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
            "Swap the disk with the serial number {serial}, and run `cortenctl -n {node} disks replace --serial \
             NEW-SERIAL`. Add `--volume NAME` if `cortenctl health` names a user volume.",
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
        "If this happens again, drain node {node}, and test its memory and CPUs.",
    ),
    rule("NodePCIeErrorsCorrectable", Warning, 0, hardware::corrected_pcie_errors, RESEAT_DEVICE),
    rule("NodePCIeErrorsUncorrectable", Critical, 0, hardware::uncorrected_pcie_errors, RESEAT_DEVICE),
    rule("NodeRAIDDegraded", Critical, 1, hardware::degraded_arrays, REPAIR_ARRAY),
    rule("NodeRAIDDiskFailure", Warning, 0, hardware::failed_array_members, REPAIR_ARRAY),
    rule(
        "NodeBondingDegraded",
        Warning,
        2,
        hardware::degraded_bonds,
        "Check the cable, the transceiver and the switch port. `cortenctl -n {node} links` shows the network \
         interfaces of {master}.",
    ),
    rule(
        "NodeBondingNoLACPPartner",
        Warning,
        2,
        hardware::bonds_without_partner,
        "Configure the switch ports of {master} as one LACP group, or change the bond's mode to active-backup.",
    ),
    rule("BMCTemperatureHigh", Warning, 5, bmc::temperatures, CHECK_COOLING),
    rule("BMCFanFailed", Critical, 2, bmc::fans, REPLACE_FAN),
    rule(
        "BMCPowerSupplyFailed",
        Critical,
        1,
        bmc::power_supplies,
        "Check the power cables and outlets of node {node}. If they work, replace the power supply that the sensor \
         {sensor} monitors.",
    ),
    rule("BMCSensorCritical", Critical, 2, bmc::other_sensors, CHECK_BMC),
    rule("BMCEventLogged", Warning, 0, bmc::events, CHECK_BMC),
    rule(
        "BMCEventLogFull",
        Warning,
        5,
        bmc::full_log,
        "Export the event log in the BMC's web interface on node {node}, and then clear it.",
    ),
    rule(
        "BMCUnreachable",
        Warning,
        15,
        bmc::unreachable,
        "Run `cortenctl -n {node} logs machined` to see the error. Restart the BMC from its web interface, which does \
         not restart the server.",
    ),
    rule(
        "NodeMemoryHighUtilization",
        Warning,
        15,
        machine::memory,
        "Run `kubectl top pods -A --sort-by=memory` and `cortenctl -n {node} processes` to see what uses the memory. \
         Set requests and limits, move pods, or add memory.",
    ),
    rule(
        "NodeHighNumberConntrackEntriesUsed",
        Warning,
        5,
        machine::conntrack,
        "Find the client that opens the most connections, or raise conntrack.min in cluster.proxy.config.",
    ),
    rule("NodeClockNotSynchronising", Warning, 30, machine::unsynchronized, CHECK_TIME),
    rule("NodeClockSkewDetected", Warning, 30, machine::skew, CHECK_TIME),
    rule(
        "NodeCertificateExpiring",
        Critical,
        15,
        machine::certificates,
        "Automatic renewal is failing. Run `cortenctl -n {node} logs machined` to find the cause.",
    ),
    rule("NodeServiceCrashLooping", Critical, 0, machine::crash_loops, CHECK_SERVICE),
    rule("NodeServiceDown", Critical, 10, machine::services_down, CHECK_SERVICE),
    rule("TargetDown", Warning, 10, machine::targets_down, CHECK_SERVICE),
    rule(
        "etcdMembersDown",
        Critical,
        10,
        machine::members_down,
        "Start or reconnect the machine {member}. If it is gone for good, run `cortenctl store remove-member \
         {member}`, and add a replacement.",
    ),
    rule(
        NO_LEADER,
        Critical,
        3,
        machine::no_leader,
        "Run `cortenctl health` to see which control plane nodes are down, and start them. If a majority is gone for \
         good, restore the store from a snapshot.",
    ),
    rule("etcdDatabaseQuotaLowSpace", Critical, 10, machine::store_quota, FREE_STORE),
    rule(
        "StoreAlarmRaised",
        Critical,
        1,
        machine::store_alarms,
        "Run `cortenctl store alarm` to see the alarm. Fix its cause, and then run `cortenctl store alarm disarm`.",
    ),
    rule(
        "StoreSnapshotFailing",
        Warning,
        15,
        machine::snapshots,
        "Run `cortenctl -n {node} health`, and fix the error that the check `snapshots` reports.",
    ),
    rule(
        API_DOWN,
        Critical,
        5,
        machine::api_down,
        "Run `cortenctl health`, `cortenctl logs kube-apiserver` and `cortenctl logs store` to find the cause. These \
         commands work without the API server.",
    ),
    Rule {
        // This rule reads no history, so it can run on every change of a pod.
        interval: Duration::ZERO,
        ..rule(
            "KubePodCrashLooping",
            Warning,
            0,
            workloads::crash_loops,
            "Run `kubectl -n {namespace} logs {pod} -c {container} --previous` to see why the container exited.",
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
        "If the machine is running, find the cause with `cortenctl -n {node} health`. If it is gone for good, run \
         `cortenctl remove-worker {node}` for a worker node, or `cortenctl store remove-member {node}` for a control \
         plane node.",
    ),
    rule(
        "KubeNodePressure",
        Warning,
        10,
        cluster::pressure,
        "The kubelet evicts pods under pressure. Run `kubectl describe node {node}` to see which resource is low, and \
         free some of it or add capacity.",
    ),
    rule(
        "NodeTelemetrySilent",
        Warning,
        10,
        cluster::silent,
        "Check `cortenctl -n {node} logs telemetry`, and make sure that the control plane nodes can reach the node's \
         port 10261.",
    ),
    rule(
        "CertificateAuthorityExpiring",
        Warning,
        15,
        cluster::authorities,
        "Replace the CA with `cortenctl rotate-ca`. If it has already expired, run `cortenctl renew-ca` first.",
    ),
    rule(
        "NamespaceBudgetAlmostExhausted",
        Warning,
        0,
        cluster::namespace_budgets,
        "Delete the {budget} that the namespace does not need, or raise its budgets with `kubectl label --overwrite \
         namespace {namespace} corten.dev/budget-factor=FACTOR`.",
    ),
    rule("StoreSpaceForEventsLow", Warning, 10, cluster::space_for_events, FREE_STORE),
    rule(
        "VolumeLost",
        Critical,
        0,
        cluster::lost_volumes,
        "Run `cortenctl health`, and follow the advice of the check `volumes` for {namespace}/{persistentvolumeclaim}. \
         Do this before you restore a backup, because newer data may still exist.",
    ),
    rule("VolumeBackupFailing", Warning, 30, cluster::failing_backups, BACK_UP_VOLUME),
    rule("VolumeBackupOverdue", Warning, 60, cluster::overdue_backups, BACK_UP_VOLUME),
    rule(
        "VolumeNotBackedUp",
        Warning,
        30,
        cluster::unscheduled_backups,
        "Check the PVC's label and cluster.storage.backups. Corten backs up only local volumes of the type image, so \
         remove the label from any other PVC.",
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
