//! The controller's view of PersistentVolumeClaims and PersistentVolumes.

use std::collections::BTreeMap;

use api_types::{Object as _, ObjectMeta, impl_object};
use apimachinery::quantity::Quantity;
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES};
use component_helpers::storage::CLASS_ANNOTATION;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use storage_api::{
    BACKUP_LABEL, ClaimRef, ClaimTemplate, DRIVER, NFS_PROVISIONER, RESTORE_ANNOTATION, SELECTED_NODE, TOPOLOGY_KEY,
};

use super::{Cached, SNAPSHOT_GROUP, VolumeSnapshot, keep_only};
use crate::controller::indexes;

/// The annotation of a claim that names its provisioner. The volume binder sets it if no existing volume matches.
pub const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The annotation of a PersistentVolume that names the provisioner that created it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The annotation of an NFS volume that has the reclaim policy and the claim's UID, as last recorded on its share.
pub const NFS_BINDING: &str = "storage.corten.dev/nfs-binding";

/// Formats a size as a quantity, such as `10Gi`.
pub fn format_bytes(bytes: u64) -> String {
    Quantity::from_bytes(i64::try_from(bytes).unwrap_or(i64::MAX)).to_string()
}

/// The entry `storage` of a map that is keyed by resource names. It is empty if the map has no such entry.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct StorageEntry {
    pub storage: String,
}

impl From<BTreeMap<String, String>> for StorageEntry {
    fn from(mut resources: BTreeMap<String, String>) -> Self {
        StorageEntry { storage: resources.remove("storage").unwrap_or_default() }
    }
}

impl StorageEntry {
    /// Parses the entry as a quantity. Returns 0 if it is missing or negative.
    pub fn bytes(&self) -> u64 {
        let Ok(quantity) = Quantity::parse(&self.storage) else { return 0 };
        u64::try_from(quantity.value()).unwrap_or(0)
    }
}

/// A PersistentVolumeClaim.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Claim {
    pub metadata: ObjectMeta,
    pub spec: ClaimSpec,
    pub status: ClaimStatus,
    /// What a restore needs to create the claim again. [`Cached::trim`] fills this in before it trims the metadata.
    #[serde(skip)]
    pub template: ClaimTemplate,
    /// True if some labels or annotations were too large for the template.
    #[serde(skip)]
    pub is_template_truncated: bool,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimSpec {
    pub access_modes: Vec<String>,
    pub volume_mode: Option<String>,
    /// The name of the PersistentVolume. It is empty until the claim is bound.
    pub volume_name: String,
    storage_class_name: String,
    pub volume_attributes_class_name: String,
    pub resources: ClaimResources,
    /// Only its presence matters, because the provisioners reject every selector.
    pub selector: Option<Value>,
    pub data_source: Option<DataSource>,
    pub data_source_ref: Option<DataSource>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ClaimResources {
    pub requests: StorageEntry,
    pub limits: StorageEntry,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DataSource {
    pub api_group: String,
    pub kind: String,
    pub name: String,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimStatus {
    pub phase: String,
    pub capacity: StorageEntry,
    /// The size that a ResourceQuota counts while the volume is being expanded.
    pub allocated_resources: StorageEntry,
    /// The state of an expansion, such as `NodeResizePending`.
    pub allocated_resource_statuses: StorageEntry,
    pub conditions: Vec<ClaimCondition>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ClaimCondition {
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// A patch replaces the whole list of conditions, so the remaining fields must be written back.
    #[serde(flatten)]
    other_fields: BTreeMap<String, Value>,
}

impl_object!(Claim, PERSISTENTVOLUMECLAIMS);

impl Claim {
    /// Returns the name of the StorageClass. The deprecated annotation takes precedence over the field.
    pub fn class_name(&self) -> &str {
        self.metadata.annotation(CLASS_ANNOTATION).unwrap_or(&self.spec.storage_class_name)
    }

    pub fn selected_node(&self) -> Option<&str> {
        self.metadata.annotation(SELECTED_NODE)
    }

    /// Returns the data source if it is a claim or a VolumeSnapshot. Sources of other kinds are left to populators.
    pub fn copy_source(&self) -> Option<&DataSource> {
        let source = self.spec.data_source_ref.as_ref().or(self.spec.data_source.as_ref())?;
        let is_claim = source.api_group.is_empty() && source.kind == Claim::RESOURCE.kind;
        let is_snapshot = source.api_group == SNAPSHOT_GROUP && source.kind == VolumeSnapshot::RESOURCE.kind;
        if is_claim || is_snapshot { Some(source) } else { None }
    }

    pub fn is_block(&self) -> bool {
        self.spec.volume_mode.as_deref() == Some("Block")
    }

    pub fn requested_bytes(&self) -> u64 {
        self.spec.resources.requests.bytes()
    }
}

impl Cached for Claim {
    fn trim(&mut self) {
        self.template = ClaimTemplate {
            labels: self.metadata.labels.clone(),
            annotations: self.metadata.annotations.clone(),
            storage_class_name: self.class_name().to_owned(),
            access_modes: self.spec.access_modes.clone(),
            storage: self.spec.resources.requests.storage.clone(),
        };
        let is_complete = self.template.sanitize();
        self.is_template_truncated = !is_complete;
        keep_only(&mut self.metadata.labels, &[BACKUP_LABEL]);
        let annotations = [CLASS_ANNOTATION, RESTORE_ANNOTATION, SELECTED_NODE, STORAGE_PROVISIONER];
        keep_only(&mut self.metadata.annotations, &annotations);
    }

    fn index_keys(&self) -> Vec<String> {
        indexes::keys_of_claim(self)
    }
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct PersistentVolume {
    pub metadata: ObjectMeta,
    pub spec: VolumeSpec,
    pub status: VolumeStatus,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeSpec {
    pub capacity: StorageEntry,
    pub claim_ref: Option<ClaimRef>,
    pub volume_mode: Option<String>,
    persistent_volume_reclaim_policy: String,
    pub mount_options: Vec<String>,
    pub csi: Option<CsiSource>,
    pub nfs: Option<NfsSource>,
    pub storage_class_name: String,
    /// [`Cached::trim`] extracts `node` from this field, and then clears the field.
    node_affinity: VolumeNodeAffinity,
    /// The node to which the affinity pins a volume of the local driver.
    #[serde(skip)]
    pub node: String,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct VolumeNodeAffinity {
    required: NodeSelector,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeSelector {
    node_selector_terms: Vec<NodeSelectorTerm>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeSelectorTerm {
    match_expressions: Vec<NodeSelectorRequirement>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct NodeSelectorRequirement {
    key: String,
    operator: String,
    values: Vec<String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CsiSource {
    pub driver: String,
    pub volume_handle: String,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct NfsSource {
    pub server: String,
    pub path: String,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VolumeStatus {
    pub phase: String,
}

impl_object!(PersistentVolume, PERSISTENTVOLUMES);

impl PersistentVolume {
    /// Returns the name of the LocalVolume that holds the data, or `None` for a volume of another driver.
    pub fn local_volume_name(&self) -> Option<&str> {
        match &self.spec.csi {
            Some(csi) if csi.driver == DRIVER => Some(&csi.volume_handle),
            _ => None,
        }
    }

    pub fn is_backed_by(&self, local_volume: &str) -> bool {
        self.local_volume_name() == Some(local_volume)
    }

    /// Returns true if this controller has provisioned the volume as a directory on an NFS server.
    pub fn is_provisioned_on_nfs(&self) -> bool {
        self.metadata.annotation(PROVISIONED_BY) == Some(NFS_PROVISIONER)
    }

    /// Returns true if the volume has no claim, and is not about to be bound to one.
    pub fn is_unclaimed(&self) -> bool {
        matches!(self.status.phase.as_str(), "Released" | "Failed") || self.spec.claim_ref.is_none()
    }

    pub fn has_delete_policy(&self) -> bool {
        self.spec.persistent_volume_reclaim_policy == "Delete"
    }
}

impl Cached for PersistentVolume {
    fn index_keys(&self) -> Vec<String> {
        self.local_volume_name().map(indexes::backed_by).into_iter().collect()
    }

    fn trim(&mut self) {
        let affinity = std::mem::take(&mut self.spec.node_affinity);
        if let Some(term) = affinity.required.node_selector_terms.first()
            && let Some(requirement) = term.match_expressions.first()
            && requirement.key == TOPOLOGY_KEY
            && requirement.operator == "In"
            && let Some(node) = requirement.values.first()
        {
            self.spec.node.clone_from(node);
        }
        self.metadata.labels.clear();
        keep_only(&mut self.metadata.annotations, &[PROVISIONED_BY, NFS_BINDING]);
    }
}
