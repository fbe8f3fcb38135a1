//! Derives CSI requests and paths from the volume, the CSIDriver object and the driver's capabilities. Pure.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cri_api::csi::VolumeCapability;
use cri_api::csi::node_service_capability::rpc::Type as NodeCapability;
use cri_api::csi::volume_capability::access_mode::Mode;
use cri_api::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::error::CsiError;
use crate::pod::{Map, Pod, Volume};

/// A persistent or inline CSI volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeSpec {
    pub driver: String,
    pub handle: String,
    /// Name of the PV or inline volume, used as the directory name.
    pub name: String,
    pub fs_type: String,
    pub flags: Vec<String>,
    pub modes: Vec<String>,
    pub read_only: bool,
    pub block: bool,
    /// True for an inline ephemeral volume.
    pub inline: bool,
    pub attributes: Map,
    /// Namespace and name of the stage, publish and expand secrets.
    pub secrets: [Option<(String, String)>; 3],
    /// PV capacity in bytes.
    pub capacity: i64,
}

/// Indexes into a volume's `secrets`.
pub const STAGE: usize = 0;
pub const PUBLISH: usize = 1;
pub const EXPAND: usize = 2;

/// Extracts the CSI source from a pod volume or its PV. Returns `None` for other volume types.
pub fn volume_spec(pod: &Pod, volume: &Volume, pv: Option<&Value>) -> Option<Result<VolumeSpec, CsiError>> {
    if let Some(inline) = &volume.csi {
        let digest = Sha256::digest(format!("{}{}", pod.metadata.uid, volume.name));
        let secret = |name: &String| (pod.metadata.namespace.clone(), name.clone());
        let publish = inline.node_publish_secret_ref.as_ref().map(|s| secret(&s.name));
        return Some(Ok(VolumeSpec {
            driver: inline.driver.clone(),
            handle: format!("csi-{}", hex::encode(digest)),
            name: volume.name.clone(),
            fs_type: inline.fs_type.clone().unwrap_or_default(),
            modes: vec!["ReadWriteOnce".into()],
            read_only: inline.read_only,
            inline: true,
            attributes: inline.volume_attributes.clone(),
            secrets: [None, publish, None],
            ..VolumeSpec::default()
        }));
    }
    let pv = pv?;
    let spec = &pv["spec"];
    let volume_spec = || persistent(volume, pv, spec).ok_or(CsiError::IncompleteSource);
    spec["csi"].is_object().then(volume_spec)
}

fn persistent(volume: &Volume, pv: &Value, spec: &Value) -> Option<VolumeSpec> {
    let csi = &spec["csi"];
    let text = |v: &Value| v.as_str().filter(|t| !t.is_empty()).map(str::to_owned);
    let texts = |v: &Value| v.as_array().into_iter().flatten().filter_map(text).collect();
    let secret = |field: &str| text(&csi[field]["namespace"]).zip(text(&csi[field]["name"]));
    Some(VolumeSpec {
        driver: text(&csi["driver"])?,
        handle: text(&csi["volumeHandle"])?,
        name: text(&pv["metadata"]["name"])?,
        fs_type: text(&csi["fsType"]).unwrap_or_default(),
        flags: texts(&spec["mountOptions"]),
        modes: texts(&spec["accessModes"]),
        read_only: volume.persistent_volume_claim.as_ref().is_some_and(|c| c.read_only),
        block: spec["volumeMode"] == "Block",
        inline: false,
        attributes: Map::deserialize(&csi["volumeAttributes"]).unwrap_or_default(),
        secrets: [secret("nodeStageSecretRef"), secret("nodePublishSecretRef"), secret("nodeExpandSecretRef")],
        capacity: capacity(pv),
    })
}

/// Returns a PV's capacity in bytes.
pub fn capacity(pv: &Value) -> i64 {
    super::super::payload::size_limit(pv["spec"]["capacity"].get("storage")).unwrap_or(0)
}

/// The CSIDriver spec, with defaults for drivers that have no such object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverSpec {
    pub attach_required: bool,
    pub pod_info: bool,
    pub republish: bool,
    /// `None`, `File` or `ReadWriteOnceWithFSType`.
    pub fs_group_policy: String,
    /// Audience and lifetime of the service-account tokens that the driver gets.
    pub tokens: Vec<(String, i64)>,
    /// Pass tokens in the secrets instead of the volume context (KEP-5538).
    pub tokens_in_secrets: bool,
    pub lifecycle_modes: Vec<String>,
    /// Interval for refreshing the attachment limit, if the driver opts in.
    pub limit_period: Option<Duration>,
}

impl DriverSpec {
    pub fn of(object: Option<&Value>) -> DriverSpec {
        let none = Value::Null;
        let spec = object.map_or(&none, |o| &o["spec"]);
        let list = |field: &str| spec[field].as_array().into_iter().flatten();
        let lifecycle_modes: Vec<String> =
            list("volumeLifecycleModes").filter_map(Value::as_str).map(str::to_owned).collect();
        DriverSpec {
            attach_required: spec["attachRequired"] != false,
            pod_info: spec["podInfoOnMount"] == true,
            republish: spec["requiresRepublish"] == true,
            fs_group_policy: spec["fsGroupPolicy"].as_str().unwrap_or("ReadWriteOnceWithFSType").to_owned(),
            tokens: list("tokenRequests")
                .map(|t| {
                    let audience = t["audience"].as_str().unwrap_or_default().to_owned();
                    (audience, t["expirationSeconds"].as_i64().unwrap_or(3600))
                })
                .collect(),
            tokens_in_secrets: spec["serviceAccountTokenInSecrets"] == true,
            lifecycle_modes: if lifecycle_modes.is_empty() { vec!["Persistent".into()] } else { lifecycle_modes },
            limit_period: spec["nodeAllocatableUpdatePeriodSeconds"].as_u64().map(Duration::from_secs),
        }
    }

    /// Puts the tokens where the driver wants them.
    pub fn pass_tokens(
        &self,
        all: &[(String, String, i64)],
        context: &mut HashMap<String, String>,
        secrets: &mut HashMap<String, String>,
    ) {
        let place = if self.tokens_in_secrets { secrets } else { context };
        place.insert(TOKENS.to_owned(), tokens(all));
    }

    /// Checks that the driver supports the volume's lifecycle mode.
    pub fn check(&self, volume_spec: &VolumeSpec) -> Result<(), CsiError> {
        let mode = lifecycle(volume_spec);
        if self.lifecycle_modes.iter().any(|m| m == mode) {
            return Ok(());
        }
        let only = self.lifecycle_modes.iter().map(|m| format!("{m:?}")).collect::<Vec<_>>().join(", ");
        Err(CsiError::UnsupportedLifecycle { mode, driver: volume_spec.driver.clone(), supported: only })
    }
}

fn lifecycle(volume_spec: &VolumeSpec) -> &'static str {
    if volume_spec.inline { "Ephemeral" } else { "Persistent" }
}

/// Decides by `fsGroupPolicy` whether the kubelet applies fsGroup.
pub fn applies_fs_group(volume_spec: &VolumeSpec, driver_spec: &DriverSpec) -> bool {
    if volume_spec.read_only || volume_spec.block {
        return false;
    }
    match driver_spec.fs_group_policy.as_str() {
        "None" => false,
        "File" => true,
        _ => {
            let one_node = |m: &String| m == "ReadWriteOnce" || m == "ReadWriteOncePod";
            !volume_spec.fs_type.is_empty() && volume_spec.modes.iter().any(one_node)
        }
    }
}

/// Builds the volume capability, delegating fsGroup to drivers that support it.
pub fn capability(volume_spec: &VolumeSpec, capabilities: &[NodeCapability], group: Option<u32>) -> VolumeCapability {
    let split = capabilities.contains(&NodeCapability::SingleNodeMultiWriter);
    let mode = match volume_spec.modes.first().map(String::as_str) {
        Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
        Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
        Some("ReadWriteOncePod") if split => Mode::SingleNodeSingleWriter,
        Some("ReadWriteOnce") if split => Mode::SingleNodeMultiWriter,
        _ => Mode::SingleNodeWriter,
    };
    let does_groups = capabilities.contains(&NodeCapability::VolumeMountGroup);
    let access = if volume_spec.block {
        AccessType::Block(BlockVolume {})
    } else {
        AccessType::Mount(MountVolume {
            fs_type: volume_spec.fs_type.clone(),
            mount_flags: volume_spec.flags.clone(),
            volume_mount_group: group.filter(|_| does_groups).map(|g| g.to_string()).unwrap_or_default(),
        })
    };
    VolumeCapability { access_mode: Some(AccessMode { mode: mode.into() }), access_type: Some(access) }
}

/// The key under which a driver finds service-account tokens.
pub const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// Returns the volume attributes, plus pod info if `podInfoOnMount` is set.
pub fn context(pod: &Pod, volume_spec: &VolumeSpec, driver_spec: &DriverSpec) -> HashMap<String, String> {
    let mut all: HashMap<String, String> = volume_spec.attributes.clone().into_iter().collect();
    if driver_spec.pod_info {
        let m = &pod.metadata;
        let account = if pod.spec.service_account_name.is_empty() { "default" } else { &pod.spec.service_account_name };
        for (key, value) in [
            ("pod.name", m.name.as_str()),
            ("pod.namespace", &m.namespace),
            ("pod.uid", &m.uid),
            ("serviceAccount.name", account),
            ("ephemeral", if volume_spec.inline { "true" } else { "false" }),
        ] {
            all.insert(format!("csi.storage.k8s.io/{key}"), value.to_owned());
        }
    }
    all
}

/// Encodes (audience, token, expiry in Unix seconds) as the JSON that drivers expect.
pub fn tokens(all: &[(String, String, i64)]) -> String {
    let one = |(audience, token, expires): &(String, String, i64)| {
        let end = jiff::Timestamp::from_second(*expires).map(apimachinery::time::rfc3339).unwrap_or_default();
        (audience.clone(), json!({"token": token, "expirationTimestamp": end}))
    };
    Value::Object(all.iter().map(one).collect()).to_string()
}

/// The name of the VolumeAttachment of a volume and a node.
pub fn attachment(volume_spec: &VolumeSpec, node: &str) -> String {
    format!("csi-{}", hex::encode(Sha256::digest(format!("{}{}{node}", volume_spec.handle, volume_spec.driver))))
}

/// Contents of upstream's `vol_data.json`, which allow teardown after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeData {
    #[serde(rename = "specVolID")]
    pub name: String,
    #[serde(rename = "volumeHandle")]
    pub handle: String,
    #[serde(rename = "driverName")]
    pub driver: String,
    pub node_name: String,
    /// Name of the VolumeAttachment.
    #[serde(rename = "attachmentID")]
    pub attachment: String,
    /// Either `Persistent` or `Ephemeral`.
    pub volume_lifecycle_mode: String,
}

impl VolumeData {
    /// Returns true if the volume may be stored on another machine or by a pod. The API does not tell, so this goes for
    /// the persistent volumes of every driver but our own.
    pub fn is_network_volume(&self) -> bool {
        self.driver != storage_api::DRIVER && !self.is_inline()
    }

    pub fn is_inline(&self) -> bool {
        self.volume_lifecycle_mode == "Ephemeral"
    }

    /// Returns the name that the volume has in the status of a Node.
    pub fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver, self.handle)
    }
}

/// Returns the metadata of a VolumeAttachment, or the reason why its volume must not be mounted.
pub fn publish_context(attachment: &Value) -> Result<HashMap<String, String>, &str> {
    let status = &attachment["status"];
    // It says `attached` until the driver has finished, and would then be taken from the new pod.
    if attachment["metadata"]["deletionTimestamp"].is_string() {
        return Err("it is being detached");
    }
    if status["attached"] != true {
        return Err(status["attachError"]["message"].as_str().unwrap_or("it is not attached yet"));
    }
    let metadata = status["attachmentMetadata"].as_object().into_iter().flatten();
    Ok(metadata.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect())
}

pub fn record(volume_spec: &VolumeSpec, node: &str) -> VolumeData {
    VolumeData {
        name: volume_spec.name.clone(),
        handle: volume_spec.handle.clone(),
        driver: volume_spec.driver.clone(),
        node_name: node.to_owned(),
        attachment: if volume_spec.inline { String::new() } else { attachment(volume_spec, node) },
        volume_lifecycle_mode: lifecycle(volume_spec).to_owned(),
    }
}

/// Paths of a pod's volume. They match upstream's because drivers depend on them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumePaths {
    /// Path of the `vol_data.json` file.
    pub record: PathBuf,
    pub target: PathBuf,
    pub staging: PathBuf,
    /// Symlink from the pod directory to the target of a block volume.
    pub link: Option<PathBuf>,
}

pub const VOLUME_DATA_FILE: &str = "vol_data.json";

pub fn base(root: &Path) -> PathBuf {
    root.join("plugins/kubernetes.io/csi")
}

/// Returns the pod's directory for file system volumes.
pub fn pod_volumes(root: &Path, uid: &str) -> PathBuf {
    super::super::pod_dir(root, uid).join("volumes/kubernetes.io~csi")
}

/// Returns the pod's directory for block volume symlinks.
pub fn pod_devices(root: &Path, uid: &str) -> PathBuf {
    super::super::pod_dir(root, uid).join("volumeDevices/kubernetes.io~csi")
}

/// Returns the record of a block volume, which all its pods share.
pub fn block_record(root: &Path, name: impl AsRef<Path>) -> PathBuf {
    base(root).join("volumeDevices").join(name).join("data").join(VOLUME_DATA_FILE)
}

pub fn paths(root: &Path, uid: &str, record: &VolumeData, block: bool) -> VolumePaths {
    let name = &record.name;
    if block {
        let devices = base(root).join("volumeDevices");
        return VolumePaths {
            record: block_record(root, name),
            target: devices.join("publish").join(name).join(uid),
            staging: devices.join("staging").join(name),
            link: Some(pod_devices(root, uid).join(name)),
        };
    }
    let dir = pod_volumes(root, uid).join(name);
    let digest = hex::encode(Sha256::digest(&record.handle));
    VolumePaths {
        record: dir.join(VOLUME_DATA_FILE),
        target: dir.join("mount"),
        staging: base(root).join(&record.driver).join(digest).join("globalmount"),
        link: None,
    }
}
