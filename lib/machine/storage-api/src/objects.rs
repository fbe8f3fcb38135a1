//! The custom resources of `local-storage`: LocalVolume, LocalSnapshot and StorageNode.
//!
//! The control plane writes their specs. The node that `spec.nodeName` names writes their statuses, and cannot see the
//! objects of other nodes. The CustomResourceDefinitions are derived from these types, so the doc comments are the
//! descriptions that `kubectl explain` shows.

use api_types::{CustomResource, Object, ObjectMeta, PrinterColumn, Resource, impl_object};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Format, GROUP, NodeStatus, Reason, Spec, Status, VERSION};

/// The plural resource name of StorageNodes.
pub const STORAGE_NODES: &str = "storagenodes";

const SELECTABLE_FIELDS: &[&str] = &[".spec.nodeName"];
/// The columns of both kinds of `LocalData`: LocalVolumes and LocalSnapshots.
const DATA_COLUMNS: &[PrinterColumn] = &[
    PrinterColumn::string("Namespace", ".spec.claimRef.namespace"),
    PrinterColumn::string("For", ".spec.claimRef.name"),
    PrinterColumn::string("Node", ".spec.nodeName"),
    PrinterColumn::string("Disk", ".spec.disk"),
    PrinterColumn::string("Format", ".status.format"),
    PrinterColumn::integer("Bytes", ".status.bytes"),
    PrinterColumn::string("Problem", ".status.problem.reason"),
    PrinterColumn::AGE,
];

/// Distinguishes volumes from snapshots, in the API and on a node's disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    #[default]
    Volume,
    Snapshot,
}

impl Kind {
    pub const ALL: [Kind; 2] = [Kind::Volume, Kind::Snapshot];

    pub const fn name(self) -> &'static str {
        match self {
            Kind::Volume => "LocalVolume",
            Kind::Snapshot => "LocalSnapshot",
        }
    }

    pub const fn plural(self) -> &'static str {
        match self {
            Kind::Volume => "localvolumes",
            Kind::Snapshot => "localsnapshots",
        }
    }

    pub const fn resource(self) -> Resource<'static> {
        let namespaced = false;
        Resource::new(GROUP, VERSION, self.plural(), self.name(), namespaced)
    }
}

/// A LocalVolume or a LocalSnapshot. Both have the same fields, and the name of each is its ID in CSI.
pub trait LocalData: Object + Serialize {
    const KIND: Kind;

    fn spec(&self) -> &Spec;

    fn status(&self) -> &Status;
}

/// A LocalVolume is a volume on a disk of one node. Deleting this object erases the data as soon as no
/// PersistentVolumeClaim is bound to the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LocalVolume {
    pub metadata: ObjectMeta,
    /// The desired state of the volume, which the control plane writes.
    pub spec: Spec,
    /// The state of the volume, as its node reports it.
    #[serde(default)]
    pub status: Status,
}

impl_object!(LocalVolume, Kind::Volume.resource());

impl LocalVolume {
    /// Returns the format that the node reports, or the requested one if the volume has not been created yet.
    pub fn format(&self) -> Format {
        self.status.format.unwrap_or(self.spec.layout.format)
    }

    /// Returns true if the node has reported on the current spec.
    pub fn has_current_status(&self) -> bool {
        self.status.observed_generation == self.metadata.generation
    }

    /// Returns true if the node has the data, and has applied the current spec.
    pub fn is_available(&self) -> bool {
        let has_data = self.status.created.is_some() && self.status.problem.is_none();
        has_data && self.has_current_status() && self.newer_ownership().is_none()
    }

    /// Returns true if the node reports that it no longer has the data.
    pub fn is_lost(&self) -> bool {
        self.status.has_problem(Reason::Lost)
    }
}

impl CustomResource for LocalVolume {
    const PRINTER_COLUMNS: &'static [PrinterColumn] = DATA_COLUMNS;
    const SELECTABLE_FIELDS: &'static [&'static str] = SELECTABLE_FIELDS;
}

impl LocalData for LocalVolume {
    const KIND: Kind = Kind::Volume;

    fn spec(&self) -> &Spec {
        &self.spec
    }

    fn status(&self) -> &Status {
        &self.status
    }
}

/// A LocalSnapshot is a snapshot of a LocalVolume, on the same disk as that volume. Deleting this object erases the
/// snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LocalSnapshot {
    pub metadata: ObjectMeta,
    /// The desired state of the snapshot, which the control plane writes.
    pub spec: Spec,
    /// The state of the snapshot, as its node reports it.
    #[serde(default)]
    pub status: Status,
}

impl_object!(LocalSnapshot, Kind::Snapshot.resource());

impl CustomResource for LocalSnapshot {
    const PRINTER_COLUMNS: &'static [PrinterColumn] = DATA_COLUMNS;
    const SELECTABLE_FIELDS: &'static [&'static str] = SELECTABLE_FIELDS;
}

impl LocalData for LocalSnapshot {
    const KIND: Kind = Kind::Snapshot;

    fn spec(&self) -> &Spec {
        &self.spec
    }

    fn status(&self) -> &Status {
        &self.status
    }
}

/// A StorageNode lists the disks on which a node offers volumes. It has the same name as its Node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StorageNode {
    pub metadata: ObjectMeta,
    /// Identifies the node that may write the status.
    pub spec: NodeSpec,
    /// The disks, as the node reports them.
    #[serde(default)]
    pub status: NodeStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeSpec {
    /// The name of the Node.
    pub node_name: String,
}

// The last argument says that the resource is not namespaced.
impl_object!(StorageNode, Resource::new(GROUP, VERSION, STORAGE_NODES, "StorageNode", false));

impl CustomResource for StorageNode {
    // DATA is the machine's data partition, which the status lists as the first disk.
    const PRINTER_COLUMNS: &'static [PrinterColumn] = &[
        PrinterColumn::integer("Total", ".status.disks[0].totalBytes").description("The size of DATA, in bytes."),
        PrinterColumn::integer("Available", ".status.disks[0].availableBytes")
            .description("The bytes of DATA that are available for new volumes."),
        PrinterColumn::AGE,
    ];
    const SELECTABLE_FIELDS: &'static [&'static str] = SELECTABLE_FIELDS;
}
