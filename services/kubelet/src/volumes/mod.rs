//! Pod volumes: set up before containers start, updated while they run and torn down afterwards.
//!
//! Each type has a module: [`empty_dir`], [`host_path`], [`claim`], [`nfs`], [`iscsi`] and [`csi`]. For generated
//! volumes, [`payload`] computes the files and [`atomic`] writes them. [`sub_path`] and [`exclusive`] apply to all
//! types, and [`in_use`] to those that are attached to the node.
//!
//! # Adding a volume type
//!
//! Put the type in its own file in this directory ([`host_path`] is the smallest example), then edit three files:
//!
//! 1. `pod.rs`: add the source's struct and its field in [`Volume`]. Until then the source lands in `Volume::other`
//!    and is rejected as unsupported.
//! 2. `volumes/error.rs`: add its failures to [`VolumeError`]. Their messages appear in `FailedMount` events.
//! 3. This file: declare the module and add a branch to [`setup_volume`]. It runs on every sync, so it must be
//!    idempotent. A type that waits for the network gets its branch in [`mount_remote`] instead, which also sees
//!    PersistentVolumes, and [`teardown`] must remove its mount points without recursing, as it does for NFS. List a
//!    type that containers must never write to in [`is_read_only`].
//!
//! Name the type in these places too, if it:
//!
//! - has a PersistentVolume form: `setup` in [`claim`], which rejects the types in its `OTHER_TYPES`;
//! - should show in the metrics: `plugin` in [`metrics`];
//! - has statistics in the Summary API: `server/stats/`;
//! - counts towards the pod's ephemeral storage for eviction: `disk` in `eviction/observe.rs`;
//! - has a `secretRef`: `references` in `objects.rs`, or the kubelet never fetches the Secret.

pub mod atomic;
pub mod claim;
pub mod csi;
mod empty_dir;
pub mod error;
pub mod exclusive;
mod host_path;
pub mod in_use;
pub mod iscsi;
pub mod metrics;
pub mod mounts;
mod nested;
mod nfs;
mod ownership;
pub mod payload;
pub mod sub_path;
pub mod trust_bundle;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;

use crate::pod::{EmptyDir, Pod, Volume, amount};
use error::{MountError, VolumeError};
pub use mounts::unmount_below;
use payload::Sources;

/// The host side of a volume mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A file or directory.
    Path(PathBuf),
    Device(PathBuf),
    /// The files of an image, which the runtime mounts.
    Image(String),
}

/// Sources by volume name.
pub type Mounted = HashMap<String, Source>;

pub fn pod_dir(root: &Path, uid: &str) -> PathBuf {
    root.join("pods").join(uid)
}

/// Returns the directory of the bind mounts that give a pod's containers their `subPath`s.
pub fn sub_paths_dir(root: &Path, uid: &str) -> PathBuf {
    pod_dir(root, uid).join("volume-subpaths")
}

/// Returns `pods/<uid>/volumes/kubernetes.io~<plugin>/<name>` under the root.
pub fn volume_dir(root: &Path, uid: &str, plugin: &str, name: &str) -> PathBuf {
    pod_dir(root, uid).join("volumes").join(format!("kubernetes.io~{plugin}")).join(name)
}

/// Creates or updates all volumes of a pod, stopping at the first failure. Blocks, possibly on a network volume.
pub fn setup(root: &Path, pod: &Pod, sources: &Sources<'_>) -> Result<Mounted, MountError> {
    let group = pod.spec.security_context.fs_group.and_then(|g| u32::try_from(g).ok());
    let mut mounted = Mounted::new();
    // Charts declare host paths for options that are off, and upstream never looks at those.
    let is_used = |name: &str| pod.all_containers().flat_map(|c| &c.volume_mounts).any(|mount| mount.name == name);
    for volume in pod.spec.volumes.iter().filter(|volume| volume.host_path.is_none() || is_used(&volume.name)) {
        let start = Instant::now();
        let source = setup_volume(root, volume, group, sources);
        if !sources.prepared.contains_key(&volume.name) {
            metrics::observe_mount(volume, sources.volumes.get(&volume.name).map(|pv| &**pv), start, source.is_ok());
        }
        mounted.insert(volume.name.clone(), source.map_err(|e| MountError::set_up(volume, e))?);
    }
    Ok(mounted)
}

/// Mounts the pod's network file systems. `claims` holds the bound PersistentVolumes by volume name.
pub async fn mount_remote(root: &Path, pod: &Pod, claims: &HashMap<String, Arc<Value>>) -> Result<Mounted, MountError> {
    let mut mounted = Mounted::new();
    for volume in &pod.spec.volumes {
        let pv = claims.get(&volume.name).map(|pv| &**pv);
        if let Some(share) = nfs::share(volume, pv) {
            let target = volume_dir(root, &pod.metadata.uid, "nfs", &volume.name);
            // Never touch an existing mount: the call would hang if the server is unresponsive.
            let path = target.clone();
            if !daemon::task::blocking(move || linux::mount::is_mount_point(&path)).await? {
                std::fs::create_dir_all(&target).map_err(|e| MountError::set_up(volume, e))?;
                let start = Instant::now();
                let outcome = nfs::mount(share, target.clone()).await;
                metrics::observe_mount(volume, pv, start, outcome.is_ok());
                outcome.map_err(|e| MountError::set_up(volume, e))?;
            }
            mounted.insert(volume.name.clone(), Source::Path(target));
        }
    }
    Ok(mounted)
}

/// Returns true if the volume is read-only regardless of what its `volumeMount` says.
pub fn is_read_only(pod: &Pod, name: &str) -> bool {
    pod.spec.volumes.iter().any(|v| {
        let generated =
            v.config_map.is_some() || v.secret.is_some() || v.projected.is_some() || v.downward_api.is_some();
        let requested = v.persistent_volume_claim.as_ref().is_some_and(|c| c.read_only)
            || v.other.get("iscsi").is_some_and(|source| source["readOnly"] == true);
        v.name == name && (generated || requested)
    })
}

fn setup_volume(
    root: &Path,
    volume: &Volume,
    group: Option<u32>,
    sources: &Sources<'_>,
) -> Result<Source, VolumeError> {
    let path = |plugin: &str| volume_dir(root, &sources.pod.metadata.uid, plugin, &volume.name);

    let memory = i64::try_from(amount(&sources.context.allocatable, "memory") / 1000).unwrap_or(i64::MAX);
    if let Some(v) = &volume.empty_dir {
        let path = path("empty-dir");
        empty_dir::setup(&path, sources.pod, v, group, memory)?;
        return Ok(Source::Path(path));
    }
    if let Some(v) = &volume.host_path {
        return host_path::setup(v).map(Source::Path);
    }
    if let Some(source) = sources.prepared.get(&volume.name) {
        return Ok(source.clone());
    }
    if let Some(v) = &volume.image {
        return Ok(Source::Image(v.reference.clone()));
    }
    if let Some(pv) = sources.volumes.get(&volume.name) {
        return claim::setup(sources.pod, volume, pv, group, &path("local-volume"));
    }
    let files = payload::payload(volume, sources, &|file| atomic::read(&path("projected"), file))?;
    let files = files.ok_or_else(|| unsupported(volume.other.keys().next().map_or("unknown", String::as_str)))?;
    let plugin = match volume {
        v if v.config_map.is_some() => "configmap",
        v if v.secret.is_some() => "secret",
        v if v.downward_api.is_some() => "downward-api",
        _ => "projected",
    };
    let path = path(plugin);
    // Secrets and tokens never reach the disk.
    let medium = if plugin == "configmap" { "" } else { empty_dir::MEMORY };
    let backing = EmptyDir { medium: medium.to_owned(), size_limit: None };
    empty_dir::setup(&path, sources.pod, &backing, group, memory)?;
    for mount_point in nested::mount_points(sources.pod, &volume.name) {
        sources.allowance.take_file(&mount_point, 0)?;
        std::fs::create_dir_all(path.join(mount_point))?;
    }
    atomic::write(&path, &files, group, &atomic::stamp())?;
    Ok(Source::Path(path))
}

fn unsupported(volume_type: &str) -> VolumeError {
    VolumeError::Unsupported { volume_type: volume_type.to_owned() }
}

/// Returns true if the pod has set up an NFS, iSCSI or remote CSI volume. Does not block on the volume's server.
pub fn has_network_volumes(root: &Path, uid: &str) -> bool {
    nfs_dir(root, uid).exists() || iscsi::is_used_by(root, uid) || csi::has_network_volumes(root, uid)
}

/// Unmounts the pod's NFS volumes. Blocks, possibly on their servers. Safe to retry.
pub fn unmount_nfs(root: &Path, uid: &str) -> std::io::Result<()> {
    unmount_below(&nfs_dir(root, uid))
}

/// Unmounts the pod's iSCSI volumes, and ends the sessions that no other pod needs. Blocks like [`unmount_nfs`].
pub fn unmount_iscsi(root: &Path, uid: &str) -> std::io::Result<()> {
    iscsi::release(root, uid).map_err(std::io::Error::other)
}

fn nfs_dir(root: &Path, uid: &str) -> PathBuf {
    pod_dir(root, uid).join("volumes/kubernetes.io~nfs")
}

/// Unmounts all volumes and removes the pod directory. Blocks, possibly on a network volume. Safe to retry.
pub fn teardown(root: &Path, uid: &str) -> std::io::Result<()> {
    let dir = pod_dir(root, uid);
    // These would keep an iSCSI volume mounted after its logout.
    unmount_below(&sub_paths_dir(root, uid))?;
    // A logout that fails must not keep the other volumes mounted.
    let iscsi = unmount_iscsi(root, uid);
    unmount_below(&dir).and(iscsi)?;
    // An abandoned NFS mount may still be in flight. Removing its mount point first makes it fail, so the recursive
    // removal below can never reach files on the server.
    for mount_point in std::fs::read_dir(nfs_dir(root, uid)).into_iter().flatten().flatten() {
        std::fs::remove_dir(mount_point.path())?;
    }
    match crate::file_tree::remove(&dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the UIDs of pods that have a directory.
pub fn pod_uids(root: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(root.join("pods")) else { return Vec::new() };
    entries.flatten().filter_map(|e| e.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use serde_json::json;

    /// Exchanges two files, as a container can do in its volume at any moment. Missing ones are ignored.
    pub fn exchange(one: &Path, other: &Path) {
        use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
        let _ = renameat2(AT_FDCWD, one, AT_FDCWD, other, RenameFlags::RENAME_EXCHANGE);
    }

    /// Runs `work` while another thread repeats `other`.
    pub fn while_repeating(other: impl Fn() + Sync, work: impl FnOnce()) {
        /// Stops the other thread even if `work` panics.
        struct Done<'a>(&'a AtomicBool);
        impl Drop for Done<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    other();
                }
            });
            let _done = Done(&is_done);
            work();
        });
    }

    #[test]
    fn teardown_never_deletes_nfs_contents() {
        let root = std::env::temp_dir().join(format!("kubelet-volumes-{}", std::process::id()));
        let mount_point = volume_dir(&root, "u", "nfs", "v");
        std::fs::create_dir_all(&mount_point).unwrap();
        let precious = mount_point.join("precious");
        std::fs::write(&precious, "").unwrap();
        teardown(&root, "u").unwrap_err();
        std::fs::remove_file(precious).unwrap();
        teardown(&root, "u").unwrap();
        assert!(pod_uids(&root).is_empty());
        std::fs::remove_dir_all(root).unwrap();
    }

    /// Sets up a pod's only volume, `v`, whose signer is down. Returns the error, if any.
    fn failure(root: &Path, volume: &serde_json::Value) -> Option<String> {
        let pod = Pod::from_value(&json!({"metadata": {"uid": "u"}, "spec": {"volumes": [volume]}})).unwrap();
        let none = (HashMap::new(), Mounted::new(), HashMap::new());
        let down: Box<dyn std::error::Error + Send + Sync> = "the signer is down".into();
        let sources = Sources {
            allowance: crate::allowance::Allowance::for_volumes(),
            pod: &pod,
            context: &Default::default(),
            lookup: &|_, _| None,
            volumes: &none.0,
            prepared: &none.1,
            anchors: &|_| Err(error::TrustBundleError::NoMatch),
            tokens: &none.2,
            credentials: &HashMap::from([(("v".to_owned(), 0), Err(down.into()))]),
        };
        setup(root, &pod, &sources).err().map(|error| error.to_string())
    }

    #[test]
    fn unsupported_types_are_reported() {
        let error = failure(Path::new("/nonexistent"), &json!({"name": "v", "fc": {}})).unwrap();
        assert!(error.ends_with("volume type fc: not supported by this kubelet"));
    }

    #[test]
    fn a_pod_waits_for_its_first_certificate() {
        let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": {"keyPath": "key"}}]}});
        assert!(failure(Path::new("/nonexistent"), &volume).unwrap().ends_with("the signer is down"));
    }
}
