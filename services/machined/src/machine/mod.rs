//! State shared by all of machined: file paths, the init client, the boot stages and the events.

pub(crate) mod callers;
pub(crate) mod ending;
pub(crate) mod events;
pub(crate) mod init;
pub(crate) mod peers;
pub(crate) mod reports;
mod stages;
pub(crate) mod tracker;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use machine_api::v1::{ImageCatalogResponse, NetworkSummary, TimeResponse};
use machine_config::{InitialNetwork, Registries};
use node_services::tenure::Tenure;
use tokio::sync::{Mutex, Notify, RwLock, watch};

use self::ending::Ending;
use self::events::{Events, Kind};
use self::init::Init;
use self::reports::Reports;
use self::stages::Stages;

#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) paths: Paths,
    pub(crate) init: Init,
    pub(crate) stages: Stages,
    pub(crate) events: Events,
    pub(crate) reports: Reports,
    pub(crate) phase: watch::Sender<Phase>,
    /// The machine's role in words, once it has a configuration.
    pub(crate) role: OnceLock<&'static str>,
    /// The names of the users whose credentials for the machine API are refused.
    pub(crate) revoked: watch::Sender<BTreeSet<String>>,
    /// For each node name, the machine that is entitled to it, as far as this control-plane machine knows.
    pub(crate) tenures: watch::Sender<HashMap<String, Tenure>>,
    pub(crate) revocation_sync: watch::Sender<RevocationSync>,
    pub(crate) network: watch::Sender<NetworkSummary>,
    /// The settings that the network has instead of DHCP while no configuration lists its interfaces.
    pub(crate) initial_network: watch::Sender<InitialNetwork>,
    /// The switches that LLDP announces on each NIC, by interface index.
    pub(crate) neighbors: watch::Sender<BTreeMap<u32, Vec<netlink::lldp::Neighbor>>>,
    pub(crate) membership: Membership,
    pub(crate) callers: callers::Callers,
    pub(crate) images: Images,
    pub(crate) peers: peers::Peers,
    pub(crate) snapshot_writers: SnapshotWriters,
    /// The state of the NTP client.
    pub(crate) time: watch::Sender<TimeResponse>,
    pub(crate) clock_jump: watch::Sender<Option<ClockJump>>,
    pub(crate) trial: watch::Sender<TrialBoot>,
    /// The reason why this boot ends, once machined has asked for that.
    pub(crate) ending: watch::Sender<Option<Ending>>,
    /// While the guest agent has frozen the file systems, the time at which it thaws them at the latest.
    pub(crate) frozen_until: watch::Sender<Option<std::time::Instant>>,
    /// The running mirrors, by the name of their user volume. That of the system disk has no name.
    pub(crate) mirrors: watch::Sender<BTreeMap<Option<String>, MirrorStatus>>,
    /// False in unit tests and when the machine is simulated in Linux namespaces. The kernel and its clock then belong
    /// to the host, and must not be changed.
    pub(crate) owns_kernel: bool,
}

/// The latest step of the system clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockJump {
    pub(crate) by: jiff::SignedDuration,
    /// The time since boot at which it happened.
    pub(crate) at: std::time::Duration,
}

/// The state of the trial boot: the first boot after an upgrade, which is rolled back unless the machine is healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrialBoot {
    /// This is a normal boot, or the trial is over.
    None,
    Running,
    /// The new system is marked as good, but the watchdogs are still armed.
    Passed,
}

/// The state of the task that learns revocations from the control plane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RevocationSync {
    #[default]
    NotStarted,
    CatchingUp,
    /// The machines that could know of more revocations do not answer.
    Stale,
    Current,
    Stopped,
}

impl RevocationSync {
    /// Returns true if revocations may be missing. `NotStarted` does not count as stale, because a machine that has not
    /// joined a cluster has nobody to ask.
    pub(crate) fn is_stale(self) -> bool {
        !matches!(self, Self::NotStarted | Self::Current)
    }
}

/// The machine's progress towards being a member of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Phase {
    Booting,
    /// Waiting for a key of the encrypted disk, or for a current disk of the mirror. The text gives the reason.
    Locked(String),
    /// Waiting for a configuration. The text gives the reason.
    Maintenance(String),
    /// A worker is still trying to get its certificates. The text is the last error.
    Joining(String),
    Running,
}

impl Phase {
    /// Returns the reason why the machine is stuck; empty if it is not.
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Locked(reason) | Self::Maintenance(reason) | Self::Joining(reason) => reason,
            Self::Booting | Self::Running => "",
        }
    }
}

/// The state of a mirrored system disk or user volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MirrorStatus {
    /// The serial number and the state of each disk.
    pub(crate) disks: Vec<(String, MirrorDisk)>,
    /// The completed percentage of a rebuild.
    pub(crate) progress: Option<u64>,
    /// The reason why the state could not be stored.
    pub(crate) error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MirrorDisk {
    InSync,
    Rebuilding,
    /// The disk is missing, faulty or stale.
    Failed,
}

impl MirrorStatus {
    pub(crate) fn is_redundant(&self) -> bool {
        self.disks.iter().filter(|(_, state)| *state == MirrorDisk::InSync).count() > 1
    }

    pub(crate) fn describe(serial: &str, state: MirrorDisk) -> String {
        let predicate = match state {
            MirrorDisk::InSync => "is in sync",
            MirrorDisk::Rebuilding => "is being rebuilt",
            MirrorDisk::Failed => "has failed, is missing or is stale",
        };
        format!("the disk with the serial number {serial} {predicate}")
    }
}

/// The state of the imported images.
#[derive(Debug, Default)]
pub(crate) struct Images {
    pub(crate) catalog: watch::Sender<ImageCatalogResponse>,
    /// Held while an image and its entry in the catalog change.
    pub(crate) changes: Mutex<()>,
    /// Held while another machine's catalog is replicated, so that an image is fetched from only one machine.
    pub(crate) replicating: Mutex<()>,
    /// Each upload by an administrator holds a receiver, so `closed()` waits until no upload is in progress.
    pub(crate) uploads: watch::Sender<()>,
    /// Held for reading from the pull of an upgrade or a layer until its blob is open, so that it is not removed.
    pub(crate) downloads: RwLock<()>,
    pub(crate) offer: watch::Sender<Offer>,
}

/// The images that machined's registry offers to CRI-O.
#[derive(Debug, Default)]
pub(crate) struct Offer {
    pub(crate) names: BTreeSet<String>,
    /// The other sources of their repositories.
    pub(crate) registries: Registries,
    /// Why CRI-O may lack one of these images.
    pub(crate) problem: Option<String>,
}

/// Admits one writer at a time, scheduled or on demand, to each destination for snapshots of the store.
#[derive(Debug, Default)]
pub(crate) struct SnapshotWriters {
    pub(crate) directory: Mutex<()>,
    pub(crate) bucket: Mutex<()>,
}

/// The machine's membership in the control plane.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    pub(crate) state: watch::Sender<MemberState>,
    /// Held while the data or the members of the store (Corten's etcd) change. The guarded number counts the changes
    /// that administrators have made, so that a decision from before an administrator's change can be discarded.
    pub(crate) changes: Mutex<u64>,
    /// Held for writing while this machine bootstraps the cluster, so that another machine that bootstraps at the same
    /// time can detect the conflict.
    pub(crate) bootstrapping: RwLock<()>,
    /// The last machines that have sent a discovery query for this cluster.
    pub(crate) discovery_clients: watch::Sender<Vec<IpAddr>>,
    /// The addresses of the API servers that the machine has seen. `identity::discovery` keeps a copy on the STATE
    /// partition.
    pub(crate) known_api_servers: watch::Sender<Vec<IpAddr>>,
    /// Wakes the task that reconciles the membership.
    pub(crate) wake: Notify,
    /// Tells the firewall that this machine's saved list of the store's members has changed.
    pub(crate) members_saved: Notify,
    /// Notifies its receivers when the endpoints of the Service `kubernetes` change.
    pub(crate) api_servers: watch::Sender<()>,
}

/// The relation of a control-plane machine to the cluster's store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum MemberState {
    /// The machine has data, but no quorum has confirmed its membership yet. Workers stay in this state.
    #[default]
    Unconfirmed,
    Member,
    /// The machine has no data and has found no cluster. The text says what it waits for.
    Waiting(String),
    /// The machine has no data and has found its cluster. The text says what keeps it from joining.
    Joining(String),
    Removed,
}

impl MemberState {
    /// Returns the reason why the machine runs no control plane, or `None` if nothing prevents it.
    pub(crate) fn inactive_reason(&self) -> Option<&str> {
        match self {
            Self::Unconfirmed | Self::Member => None,
            Self::Waiting(reason) | Self::Joining(reason) => Some(reason),
            Self::Removed => Some("this machine was removed from the store's members: reset it to let it join again"),
        }
    }
}

impl Machine {
    pub(crate) fn new(root: PathBuf) -> Self {
        let owns_kernel = root == Path::new("/") && !in_namespace();
        let paths = Paths { root };
        let init = Init::new(paths.at(init_api::SOCKET));
        let events = Events::default();
        let phase = watch::Sender::new(Phase::Booting);
        let stages = Stages::new(events.clone());
        let is_trial = paths.at(init_api::trial::MARKER).exists();
        let trial = watch::Sender::new(if is_trial { TrialBoot::Running } else { TrialBoot::None });
        Self {
            paths,
            init,
            stages,
            events,
            reports: Reports::default(),
            phase,
            role: OnceLock::new(),
            revoked: watch::Sender::default(),
            tenures: watch::Sender::default(),
            revocation_sync: watch::Sender::default(),
            network: watch::Sender::default(),
            initial_network: watch::Sender::default(),
            neighbors: watch::Sender::default(),
            membership: Membership::default(),
            callers: callers::Callers::default(),
            images: Images::default(),
            peers: peers::Peers::default(),
            snapshot_writers: SnapshotWriters::default(),
            time: watch::Sender::default(),
            clock_jump: watch::Sender::default(),
            trial,
            ending: watch::Sender::default(),
            frozen_until: watch::Sender::default(),
            mirrors: watch::Sender::default(),
            owns_kernel,
        }
    }

    /// Asks PID 1 for a reboot, a shutdown or a reset, and leaves the reason for the boot history.
    pub(crate) async fn end_boot(&self, request: init_api::Request, ending: Ending) -> Result<(), init_api::Error> {
        // The reason is set first, because PID 1 may stop machined at once. PID 1 follows only the first request.
        let is_first = self.ending.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert(ending);
            is_first
        });
        let outcome = self.init.call(request).await.map(drop);
        if outcome.is_err() && is_first {
            self.ending.send_replace(None);
        }
        outcome
    }

    /// Logs each line as a warning, which PID 1 copies to the console, and records an event.
    pub(crate) fn console_warn(&self, text: &str) {
        for line in text.lines() {
            tracing::warn!("{line}");
        }
        self.events.record(Kind::Warning, text);
    }

    /// Logs a message with the tag that makes PID 1 copy it to the console, and records an event.
    pub(crate) fn console_info(&self, text: &str) {
        tracing::info!("console: {text}");
        self.events.record(Kind::Notice, text);
    }

    /// Returns true if the service is optional and switched off. PID 1 runs an optional service only while its
    /// arguments file exists.
    pub(crate) fn is_switched_off(&self, spec: &node_services::Spec) -> bool {
        spec.switch.is_some() && !self.paths.at(spec.args_file()).exists()
    }
}

/// Returns true if the machine is simulated in Linux namespaces by the test driver. The kernel, its command line and
/// the disks then belong to the host.
pub(crate) fn in_namespace() -> bool {
    std::env::var("CORTEN_DRIVER").is_ok_and(|driver| driver == "namespace")
}

/// Resolves paths against a root directory, which tests override.
#[derive(Debug, Clone)]
pub(crate) struct Paths {
    root: PathBuf,
}

impl Paths {
    pub(crate) fn at(&self, absolute: impl AsRef<Path>) -> PathBuf {
        let path = absolute.as_ref();
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    pub(crate) fn stored_config(&self) -> PathBuf {
        self.at("/var/lib/corten/config.yaml")
    }

    /// Returns the path of the file with the hostname that the machine last had as a member of the cluster.
    pub(crate) fn stored_hostname(&self) -> PathBuf {
        self.at("/var/lib/corten/hostname")
    }

    /// Reads the name at [`Self::stored_hostname`]. This call blocks the thread.
    pub(crate) fn read_hostname(&self) -> Option<String> {
        std::fs::read_to_string(self.stored_hostname()).ok()
    }

    pub(crate) fn kernel_command_line(&self) -> String {
        std::fs::read_to_string(self.at("/proc/cmdline")).unwrap_or_default()
    }

    /// Returns the kernel command line, or its stand-in on a machine that is simulated in namespaces and so has no
    /// kernel of its own.
    pub(crate) fn boot_arguments(&self) -> String {
        if in_namespace() { std::env::var("CORTEN_CMDLINE").unwrap_or_default() } else { self.kernel_command_line() }
    }

    pub(crate) fn containerd(&self) -> PathBuf {
        self.at(machine_config::ContainerRuntime::Containerd.socket())
    }
}
