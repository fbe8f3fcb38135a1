//! The vocabulary of `local-storage`: its settings, the parameters of its classes, the objects through which the
//! control plane instructs a node, and the records that a node keeps on its disks.
//!
//! Must never do I/O. Start reading at [`Spec`], then [`Record`].

mod backup_id;
mod layout;
mod objects;
mod record;
mod settings;

pub use backup_id::{BackupId, InvalidBackupId};
pub use layout::{DATA, Format, InvalidParameter, InvalidSize, Layout};
pub use objects::{
    BackupStatus, ClaimRef, Disk, Kind, NodeStatus, Problem, Reason, STORAGE_NODES, Source, Spec, Status,
};
pub use record::{RECORD_FILE, Record, directory};
pub use settings::{Backups, Bucket, Settings};

/// The name of the CSI driver, and the provisioner of its classes.
pub const DRIVER: &str = "local.corten.dev";
/// The provisioner of classes that make a folder on an NFS server for each claim.
pub const NFS_PROVISIONER: &str = "nfs.corten.dev";
/// The API group of LocalVolumes, LocalSnapshots and StorageNodes.
pub const GROUP: &str = "storage.corten.dev";
pub const VERSION: &str = "v1";
/// The label of Nodes to which a volume is pinned.
pub const TOPOLOGY_KEY: &str = "kubernetes.io/hostname";
/// Keeps a LocalVolume or LocalSnapshot until its node has erased the data.
pub const FINALIZER: &str = "storage.corten.dev/data";
/// The annotation by which the scheduler has a claim provisioned on a node.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The label of a claim that, with the value `true`, has it backed up on the schedule.
pub const BACKUP_LABEL: &str = "storage.corten.dev/backup";
/// The annotation of a new claim that names the [`BackupId`] with which its volume is filled.
pub const RESTORE_ANNOTATION: &str = "storage.corten.dev/restore-from";
