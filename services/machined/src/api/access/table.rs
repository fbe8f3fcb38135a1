//! The table of who may call each RPC of the machine API, and in which states of the machine. An RPC without a row is
//! denied.

use machine_api::{ADMIN, BACKUP, OPERATOR, READER};

/// Says who may call an RPC. This applies only once the machine has a configuration, because nobody can be
/// authenticated before that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Callers {
    /// All clients, even those without a certificate.
    Anyone,
    /// Clients whose certificate has one of these organizations.
    Groups(&'static [&'static str]),
}

const ANYONE: Callers = Callers::Anyone;
const EVERY_ROLE: Callers = Callers::Groups(machine_api::ROLES);
/// For calls that change nothing and reveal no secret.
const READERS: Callers = Callers::Groups(&[ADMIN, OPERATOR, READER]);
/// For calls that can interrupt a machine, but neither reveal a secret nor choose the code that it runs.
const OPERATORS: Callers = Callers::Groups(&[ADMIN, OPERATOR]);
const BACKUPS: Callers = Callers::Groups(&[ADMIN, BACKUP]);
const MACHINES: Callers = Callers::Groups(&[ADMIN, machine_api::MACHINE]);
const ADMINS: Callers = Callers::Groups(&[ADMIN]);

/// The state of the machine when a call arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The encrypted disk is not open yet, or the mirror has no current disk.
    Locked,
    /// The machine has no configuration.
    Maintenance,
    /// The machine has a configuration, but has not joined its cluster.
    Joining,
    /// The machine is a member of its cluster.
    Running,
}

/// Every state but the locked one. In maintenance mode nobody can be authenticated, so the call is open to everyone.
const UNLESS_LOCKED: &[Stage] = &[Stage::Maintenance, Stage::Joining, Stage::Running];
/// Every state. While the disk is locked, the call is open to everyone, as it is in maintenance mode.
const ALWAYS: &[Stage] = &[Stage::Locked, Stage::Maintenance, Stage::Joining, Stage::Running];
const LOCKED: &[Stage] = &[Stage::Locked];
const MAINTENANCE: &[Stage] = &[Stage::Maintenance];
const CONFIGURED: &[Stage] = &[Stage::Joining, Stage::Running];
const RUNNING: &[Stage] = &[Stage::Running];

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) rpc: &'static str,
    pub(super) who: Callers,
    pub(super) when: &'static [Stage],
    pub(super) is_logged: bool,
    /// True if the handler asks the control plane whether a calling machine is revoked. Workers serve other machines
    /// only such calls.
    pub(super) verifies_machines: bool,
}

/// Describes a call whose caller is not logged.
const fn quiet(rpc: &'static str, who: Callers, when: &'static [Stage]) -> Rule {
    Rule { rpc, who, when, is_logged: false, verifies_machines: false }
}

/// Describes a call that changes something or reveals a secret, so that its caller is logged.
const fn logged(rpc: &'static str, who: Callers, when: &'static [Stage]) -> Rule {
    Rule { rpc, who, when, is_logged: true, verifies_machines: false }
}

pub(super) const RULES: &[Rule] = &[
    // State of the machine.
    quiet("Version", ANYONE, ALWAYS),
    quiet("Summary", READERS, ALWAYS),
    quiet("Health", READERS, CONFIGURED),
    quiet("Disks", READERS, ALWAYS),
    quiet("Links", READERS, ALWAYS),
    quiet("Devices", READERS, UNLESS_LOCKED),
    // Logs shows the audit log only to administrators, and Dmesg shows URLs only to administrators.
    quiet("Logs", READERS, CONFIGURED),
    quiet("Dmesg", READERS, CONFIGURED),
    // ClusterLogs shows the logs of the kernel and of pods only to administrators.
    logged("ClusterLogs", READERS, RUNNING),
    quiet("Alerts", READERS, RUNNING),
    quiet("ClusterAlerts", READERS, RUNNING),
    quiet("Fleet", READERS, RUNNING),
    quiet("Mounts", READERS, CONFIGURED),
    quiet("Layers", READERS, RUNNING),
    quiet("Memory", READERS, CONFIGURED),
    quiet("Bgp", READERS, RUNNING),
    quiet("Netstat", READERS, CONFIGURED),
    quiet("Events", READERS, CONFIGURED),
    quiet("Processes", READERS, CONFIGURED),
    quiet("BootReport", READERS, CONFIGURED),
    quiet("Boots", READERS, CONFIGURED),
    quiet("Time", READERS, CONFIGURED),
    logged("PacketCapture", ADMINS, CONFIGURED),
    // Services and power.
    quiet("ServiceList", READERS, CONFIGURED),
    logged("ServiceStart", OPERATORS, RUNNING),
    logged("ServiceStop", OPERATORS, RUNNING),
    logged("ServiceRestart", OPERATORS, RUNNING),
    logged("Reboot", OPERATORS, CONFIGURED),
    logged("Shutdown", OPERATORS, CONFIGURED),
    logged("Reset", ADMINS, CONFIGURED),
    // Installation and configuration.
    quiet("InstallTarget", ADMINS, MAINTENANCE),
    logged("Install", ADMINS, MAINTENANCE),
    logged("DiskReplace", ADMINS, RUNNING),
    logged("DiskAccept", ADMINS, &[Stage::Locked, Stage::Running]),
    logged("Unlock", ADMINS, LOCKED),
    logged("ApplyConfig", ADMINS, UNLESS_LOCKED),
    logged("EndTrial", ADMINS, RUNNING),
    quiet("ConfigStatus", READERS, RUNNING),
    logged("GetConfig", ADMINS, CONFIGURED),
    // Upgrades.
    quiet("UpgradeStatus", READERS, RUNNING),
    logged("UpgradeStage", ADMINS, RUNNING),
    logged("UpgradeStart", ADMINS, RUNNING),
    logged("Drain", ADMINS, RUNNING),
    logged("Uncordon", ADMINS, RUNNING),
    // Container images.
    quiet("ImageList", READERS, RUNNING),
    logged("ImagePull", OPERATORS, RUNNING),
    logged("ImageRemove", ADMINS, RUNNING),
    logged("ImageImport", ADMINS, RUNNING),
    quiet("ImageCatalog", MACHINES, RUNNING),
    logged("ImageExport", MACHINES, RUNNING),
    // Images from peers. PeerRead logs each transfer itself.
    quiet("PeerAnnounce", MACHINES, RUNNING),
    quiet("PeerTurn", MACHINES, RUNNING),
    quiet("PeerLocate", MACHINES, RUNNING),
    quiet("PeerResolve", MACHINES, RUNNING),
    quiet("PeerVerify", MACHINES, RUNNING),
    Rule { verifies_machines: true, ..quiet("PeerRead", MACHINES, RUNNING) },
    // Membership. Join authenticates its caller itself, by a token or a machine certificate, and logs the result.
    quiet("Join", ANYONE, RUNNING),
    logged("Leave", ADMINS, RUNNING),
    quiet("Machines", EVERY_ROLE, RUNNING),
    // Credentials.
    logged("Kubeconfig", ADMINS, RUNNING),
    logged("CredentialsCreate", ADMINS, RUNNING),
    logged("CredentialsRenew", EVERY_ROLE, RUNNING),
    logged("SignInLink", READERS, RUNNING),
    logged("CredentialsRevoke", ADMINS, CONFIGURED),
    quiet("Revocations", Callers::Groups(&[ADMIN, OPERATOR, READER, machine_api::MACHINE]), CONFIGURED),
    logged("TokenCreate", ADMINS, RUNNING),
    logged("TokenList", ADMINS, RUNNING),
    logged("TokenDelete", ADMINS, RUNNING),
    // Volumes. VolumeBackUp needs an administrator, because each backup prunes the oldest backup, so repeated calls can
    // destroy all earlier ones.
    quiet("VolumeRecords", READERS, CONFIGURED),
    quiet("Volumes", READERS, RUNNING),
    quiet("VolumeBackups", READERS, RUNNING),
    logged("VolumePin", ADMINS, RUNNING),
    logged("VolumeBackUp", ADMINS, RUNNING),
    logged("VolumeRestore", ADMINS, RUNNING),
    logged("VolumeMove", ADMINS, RUNNING),
    logged("VolumeBind", ADMINS, RUNNING),
    // The store (Corten's etcd). StoreBackUp needs an administrator, because its snapshots displace older ones.
    quiet("StoreMembers", EVERY_ROLE, RUNNING),
    quiet("StoreStatus", EVERY_ROLE, RUNNING),
    logged("StoreSnapshot", BACKUPS, RUNNING),
    logged("StoreBackUp", ADMINS, RUNNING),
    quiet("StoreBackups", BACKUPS, RUNNING),
    logged("StoreFetch", BACKUPS, RUNNING),
    logged("StoreUndoRestore", ADMINS, RUNNING),
    logged("StoreRestore", ADMINS, RUNNING),
    logged("StoreRemoveMember", ADMINS, RUNNING),
    logged("Bootstrap", ADMINS, RUNNING),
    logged("StoreDefragment", OPERATORS, RUNNING),
    logged("StoreAlarms", OPERATORS, RUNNING),
    logged("StoreMoveLeader", OPERATORS, RUNNING),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rpc_has_exactly_one_row() {
        let proto = include_str!("../../../../../lib/machine/machine-api/proto/machine.proto");
        let mut declared: Vec<_> =
            proto.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next()).collect();
        let mut rows: Vec<_> = RULES.iter().map(|rule| rule.rpc).collect();
        declared.sort_unstable();
        rows.sort_unstable();
        assert_eq!(rows, declared);
    }
}
