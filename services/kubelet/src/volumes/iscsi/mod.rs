//! iSCSI volumes, which need the layer `storage`.
//!
//! The only state is a [`Record`] for each volume in its pod's directory, so a new kubelet has nothing to recover. Each
//! pod mounts the device itself, and the kernel shares the file system. The last record of a target ends its session.

mod host;
mod spec;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use client::{Client, resource};
use controller::Informer;
use daemon::fs::{WriteOptions, with_path};
use daemon::task;
use parking_lot::{Condvar, Mutex};
use serde_json::Value;
use tokio::sync::oneshot;

use super::error::VolumeError;
use super::in_use::{NotReported, VolumesInUse};
use super::{Source, mounts, ownership, pod_dir, pod_uids, volume_dir};
use crate::pod::{Pod, Volume};
use spec::{Record, Spec};

const PLUGIN: &str = "iscsi";
const RECORDS: &str = "plugins/kubernetes.io~iscsi";
const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum IscsiError {
    #[error("this node has no iSCSI initiator; add the layer storage to machine.layers")]
    NoInitiator,
    #[error("it is not yet attached according to node status, as while another node uses it")]
    NotAttached,
    #[error(transparent)]
    NotReported(#[from] NotReported),
    #[error("iqn and iscsiInterface must not contain a slash")]
    Slash,
    #[error("targetPortal {portal}: {source}")]
    Portal { portal: String, source: io::Error },
    #[error("secretRef: {0}")]
    Secret(#[source] Box<client::Error>),
    #[error("secretRef: the Secret needs the keys node.session.auth.username and node.session.auth.password")]
    IncompleteSecret,
    #[error("{program} failed with {status}: {message}")]
    Program { program: PathBuf, status: std::process::ExitStatus, message: String },
    #[error("lun: the target shows no unit {lun} to this initiator")]
    NoUnit { lun: u64 },
    #[error("readOnly: the disk is empty, so it has to be formatted by a pod that may write")]
    EmptyAndReadOnly,
    #[error("fsType: an empty disk cannot be formatted as {fs_type}; use ext4 or xfs")]
    CannotFormat { fs_type: String },
    #[error("fsType: the disk holds {found:?}, not {fs_type}")]
    OtherContents { found: String, fs_type: String },
    #[error("the pod has ended")]
    Ended,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Mounts(#[from] linux::Error),
}

/// The kubelet's parts that a mount needs.
pub struct Initiator<'a> {
    pub root: &'a Path,
    pub client: &'a Client,
    /// Watches the object of the node with this name.
    pub node: (&'a Informer, &'a str),
    pub in_use: &'a VolumesInUse,
}

impl Initiator<'_> {
    /// Sets up an iSCSI volume, or returns `None` for other types. Idempotent, and safe to abandon.
    pub async fn mount(&self, pod: &Pod, volume: &Volume, pv: Option<&Value>) -> Result<Option<Source>, VolumeError> {
        let Some(spec) = Spec::of(&pod.metadata.namespace, volume, pv) else { return Ok(None) };
        let file = pod_dir(self.root, &pod.metadata.uid).join(RECORDS).join(&volume.name);
        let target = volume_dir(self.root, &pod.metadata.uid, PLUGIN, &volume.name);
        let record_file = file.clone();
        let known = task::blocking(move || read(&record_file)).await;
        match (&known, &spec.fs_type) {
            (Some(record), None) if Path::new(&record.device()).exists() => {
                return Ok(Some(Source::Device(record.device().into())));
            }
            (Some(_), Some(_)) if is_ready(&file, &target).await? => return Ok(Some(Source::Path(target))),
            _ => {}
        }
        let (record, chap) = self.begin(&spec, &file, known).await?;
        let name = spec.initiator.clone();
        on_thread(file.clone(), record.clone(), move |record| host::log_in(record, name.as_deref(), &chap)).await?;
        let link = PathBuf::from(record.device());
        let appeared = tokio::time::timeout(DEVICE_TIMEOUT, daemon::fs::wait_until_exists(&link)).await;
        appeared.map_err(|_| IscsiError::NoUnit { lun: spec.lun })??;
        let Some(fs_type) = spec.fs_type.clone() else { return Ok(Some(Source::Device(link))) };

        let context = &pod.spec.security_context;
        let group = context.fs_group.and_then(|group| u32::try_from(group).ok()).filter(|_| !spec.is_read_only);
        let on_root_mismatch = context.fs_group_change_policy.as_deref() == Some("OnRootMismatch");
        let (path, marker) = (target.clone(), marker(&file));
        let work = move |_: &Record| {
            if !linux::mount::is_mount_point(&path)? {
                daemon::fs::remove_if_exists(&marker)?;
                fs::create_dir_all(&path)?;
                host::mount(&link.canonicalize()?, &spec, &fs_type, &path)?;
            }
            group.map_or(Ok(()), |group| ownership::apply_fs_group(&path, group, on_root_mismatch))?;
            Ok(fs::write(marker, "")?)
        };
        on_thread(file, record, work).await?;
        Ok(Some(Source::Path(target)))
    }

    /// Gathers what a login needs, and writes the record unless it is `known`.
    async fn begin(
        &self,
        spec: &Spec,
        file: &Path,
        known: Option<Record>,
    ) -> Result<(Record, Vec<String>), IscsiError> {
        if !Path::new(host::ISCSIADM).exists() {
            return Err(IscsiError::NoInitiator);
        }
        // iscsiadm makes paths of both, and a pod's author must not reach other files.
        if spec.iqn.contains('/') || spec.interface.contains('/') {
            return Err(IscsiError::Slash);
        }
        let _announcement = match &spec.unique_name {
            Some(name) => {
                let announcement = self.in_use.announce(name).await?;
                tokio::time::timeout(ATTACH_TIMEOUT, self.attached(name)).await.map_err(|_| IscsiError::NotAttached)?;
                Some(announcement)
            }
            None => None,
        };
        let mut chap = Vec::new();
        if let Some((namespace, name)) = &spec.secret {
            let secret = self.client.get(resource::SECRETS, Some(namespace), name).await;
            let secret = secret.map_err(|error| IscsiError::Secret(Box::new(error)))?;
            chap = spec::chap_arguments(&secret).ok_or(IscsiError::IncompleteSecret)?;
        }
        if let Some(record) = known {
            return Ok((record, chap));
        }
        let found = tokio::net::lookup_host(&spec.portal).await;
        let address = found.and_then(|mut all| all.next().ok_or_else(|| io::ErrorKind::NotFound.into()));
        let address = address.map_err(|source| IscsiError::Portal { portal: spec.portal.clone(), source })?;
        let Spec { iqn, lun, interface, unique_name, .. } = spec.clone();
        let record = Record { address, iqn, lun, interface, unique_name };
        let json = serde_json::to_vec(&record).map_err(io::Error::other)?;
        // Not durable: no session survives a power cut.
        let path = file.to_owned();
        let write = move || daemon::fs::write_atomic(&path, &json, WriteOptions::PRIVATE);
        task::blocking(write).await.map_err(with_path(file))?;
        Ok((record, chap))
    }

    /// Waits for the attach/detach controller, which keeps a `ReadWriteOnce` volume to one node.
    async fn attached(&self, unique_name: &str) {
        let (informer, name) = self.node;
        let mut changes = informer.subscribe();
        let has_it = |node: &Value| {
            let attached = apimachinery::tree::items(node, &["status", "volumesAttached"]);
            attached.iter().any(|volume| volume["name"] == unique_name)
        };
        while !informer.get("", name).is_some_and(|node| has_it(&node)) {
            if changes.recv().await.is_none() {
                return std::future::pending().await;
            }
        }
    }
}

/// Exists once `fsGroup` has been applied to the mount. No volume's name has a dot.
fn marker(record: &Path) -> PathBuf {
    record.with_extension("ready")
}

async fn is_ready(record: &Path, target: &Path) -> Result<bool, IscsiError> {
    let (marker, target) = (marker(record), target.to_owned());
    task::blocking(move || Ok(marker.exists() && linux::mount::is_mount_point(&target)?)).await
}

/// Runs `work` under the target's lock, unless the record's file is gone by then. A target may be silent for minutes,
/// and tokio's threads are few.
async fn on_thread(
    file: PathBuf,
    record: Record,
    work: impl FnOnce(&Record) -> Result<(), IscsiError> + Send + 'static,
) -> Result<(), VolumeError> {
    let (done, result) = oneshot::channel();
    let locked = move || {
        let _lock = Lock::take(&record.iqn);
        done.send(if file.exists() { work(&record) } else { Err(IscsiError::Ended) })
    };
    std::thread::Builder::new().name("iscsi".into()).spawn(task::isolated_blocking(locked))?;
    Ok(result.await??)
}

/// Unmounts a pod's volumes, and logs out of the targets that no other pod uses. Blocks, and is safe to retry.
pub fn release(root: &Path, uid: &str) -> Result<(), IscsiError> {
    for (file, record) in records(root, uid) {
        let _lock = Lock::take(&record.iqn);
        let target = volume_dir(root, uid, PLUGIN, &file.file_name().unwrap_or_default().to_string_lossy());
        // A pod with a host path may hold a copy of the mount. Unmounting then writes nothing, and the logout would
        // discard the data. A failure must not keep the volume for ever.
        if let Err(error) = flush(&target) {
            tracing::warn!(volume = %target.display(), %error, "failed to flush an iSCSI volume");
        }
        mounts::unmount_below(&target)?;
        let all = all_records(root).filter(|(other, _)| *other != file).map(|(_, other)| other);
        let others: Vec<Record> = all.filter(|other| other.shares_target(&record)).collect();
        // Without the layer, the machine has booted since the login.
        if others.iter().all(|other| other.interface != record.interface) && Path::new(host::ISCSIADM).exists() {
            host::log_out(&record)?;
        } else if others.iter().all(|other| other.lun != record.lun) {
            host::forget_device(&record)?;
        }
        daemon::fs::remove_if_exists(&file)?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "pods' volumes are torn down on threads of their own")]
fn flush(target: &Path) -> Result<(), IscsiError> {
    if linux::mount::is_mount_point(target)? {
        nix::unistd::syncfs(fs::File::open(target)?).map_err(io::Error::from)?;
    }
    Ok(())
}

/// Returns the names for the Node's `volumesInUse`. Blocks while it reads the directories of all pods.
pub fn in_use(root: &Path) -> impl Iterator<Item = String> {
    all_records(root).filter_map(|(_, record)| record.unique_name)
}

/// Returns true if the pod has begun to set up an iSCSI volume. Blocks while it reads the pod's directory.
pub fn is_used_by(root: &Path, uid: &str) -> bool {
    !records(root, uid).is_empty()
}

fn all_records(root: &Path) -> impl Iterator<Item = (PathBuf, Record)> {
    pod_uids(root).into_iter().flat_map(move |uid| records(root, &uid))
}

fn records(root: &Path, uid: &str) -> Vec<(PathBuf, Record)> {
    let entries = fs::read_dir(pod_dir(root, uid).join(RECORDS)).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), read(&entry.path())?))).collect()
}

fn read(file: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// The exclusive use of the target with this name.
struct Lock(String);

static LOCKED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
static UNLOCKED: Condvar = Condvar::new();

impl Lock {
    fn take(iqn: &str) -> Self {
        let mut locked = LOCKED.lock();
        while !locked.insert(iqn.to_owned()) {
            UNLOCKED.wait(&mut locked);
        }
        Self(iqn.to_owned())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        LOCKED.lock().remove(&self.0);
        UNLOCKED.notify_all();
    }
}
