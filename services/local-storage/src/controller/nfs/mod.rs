//! The provisioner for StorageClasses that give each claim a directory on an NFS server.
//!
//! The controller mounts the export briefly for each [`Operation`]. The PersistentVolume is of the built-in type `nfs`,
//! so the kubelet mounts it without a CSI driver.
//!
//! A restore of the store can bring back a PersistentVolume that orders a deletion, although its directory has since
//! been retained or given to another claim. Each such change is therefore recorded on the [`share`], and then in an
//! annotation. A PersistentVolume that does not know the share's record deletes nothing. A change that never reached
//! the share cannot be detected, so a deleted directory also stays in the share's trash for a while.

mod share;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api_types::{Meta as _, Object as _};
use daemon::{Failure, task};
use jiff::Timestamp;
use linux::nfs::Share;
use linux::path_fd::PathFd;
use serde_json::json;
use storage_api::{NFS_PROVISIONER, RESTORE_ANNOTATION};
use tokio::sync::{Semaphore, oneshot};

use self::share::Binding;
use super::dependencies::ObjectKey;
use super::kinds::{Claim, NFS_BINDING, PersistentVolume, StorageClass};
use super::persistent_volumes::{self, FINALIZER};
use super::plan::{Plan, Write};
use super::request::{self, ProvisionError, invalid};

const MOUNT_POINTS: &str = "/run/local-storage";
/// With these mount options, a call to a dead server fails after about half a minute instead of hanging. `timeo` is in
/// tenths of a second.
const SOFT_MOUNT_OPTIONS: &str = "soft,timeo=100,retrans=2";
/// How long the controller waits for an operation. The removal of a large directory continues in the background after
/// the timeout, and a retry removes what is left.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Limits the threads that talk to NFS servers. The limit is below the number of the controller's workers, so that a
/// dead server does not hold up other claims.
static THREADS: Semaphore = Semaphore::const_new(2);
/// The same for records and sweeps. No claim waits for these, and they are retried for as long as a server is dead, so
/// they must not take the threads above.
static BACKGROUND_THREADS: Semaphore = Semaphore::const_new(2);
/// No event reports the free space of a share, so its trash is checked at this interval.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10 * 60);
const FAILED_DELETE: &str = "VolumeFailedDelete";

/// Plans the directory and the PersistentVolume of an unbound claim. This function is pure.
pub fn provision(plan: &mut Plan<'_>, claim: &Claim, class: &StorageClass) -> Result<(), ProvisionError> {
    if !plan.may_use_nfs {
        return invalid(
            "a restore drill (cluster.drill) creates no directories on NFS servers; use another StorageClass",
        );
    }
    request::check_unsupported_fields(claim)?;
    let parameter = |name: &str| class.parameters.get(name).map_or("", String::as_str);
    let invalid_parameter =
        |name: &str, reason: &str| invalid(format!("StorageClass {}: parameters[{name}]: {reason}", class.name()));
    let (server, share) = (parameter("server"), parameter("share"));
    if let Some(name) = class.parameters.keys().find(|name| *name != "server" && *name != "share") {
        return invalid_parameter(name, "is unknown; the parameters are server and share");
    } else if server.is_empty() {
        return invalid_parameter("server", "must be the name or address of an NFS server");
    } else if !share.starts_with('/') {
        return invalid_parameter("share", "must be the absolute path of an export");
    } else if claim.is_block() {
        return invalid("spec.volumeMode: a directory on an NFS server cannot be Block");
    } else if claim.spec.data_source_ref.is_some() || claim.metadata.annotation(RESTORE_ANNOTATION).is_some() {
        return invalid(
            "spec.dataSource: a directory on an NFS server cannot be created from a snapshot or another PVC; copy the \
             files in a pod",
        );
    }
    let name = persistent_volumes::name_for(claim.uid());
    if !request::is_provisioning_requested(claim, class) || plan.get::<PersistentVolume>("", &name).is_some() {
        return Ok(());
    }
    // The claim's name is truncated, because a file name has at most 255 bytes.
    let path = format!("{}/{}-{:.100}-{name}", share.trim_end_matches('/'), claim.namespace(), claim.name());
    let mut volume = persistent_volumes::build(claim, class, claim.requested_bytes());
    volume["spec"]["nfs"] = json!({"server": server, "path": path});
    if let Some(directory) = NfsDirectory::new(server, &path, class.mount_options.as_deref().unwrap_or_default()) {
        plan.writes.push(Write::Nfs(directory, Operation::Create));
    }
    persistent_volumes::create(plan, claim, volume);
    Ok(())
}

/// Plans to sweep the trash on the share of a class. This function is pure.
pub fn reconcile_class(plan: &mut Plan<'_>, class: &StorageClass) {
    // Invalid parameters are reported to the claims of the class.
    if class.provisioner == NFS_PROVISIONER
        && plan.may_use_nfs
        && let Some(server) = class.parameters.get("server").filter(|server| !server.is_empty())
        && let Some(share) = class.parameters.get("share").filter(|share| share.starts_with('/'))
        && let path = format!("{}/{}", share.trim_end_matches('/'), share::TRASH)
        && let Some(trash) = NfsDirectory::new(server, &path, class.mount_options.as_deref().unwrap_or_default())
    {
        plan.warn_on_failure(class.identity(), FAILED_DELETE);
        plan.writes.push(Write::Nfs(trash, Operation::Sweep));
        plan.requeue_after(SWEEP_INTERVAL);
    }
}

/// Plans the next step of the reclaim policy Delete, other than the change of the PersistentVolume that must follow it.
/// This function is pure.
pub fn delete(plan: &mut Plan<'_>, volume: &PersistentVolume) {
    // In a drill only the PersistentVolume is deleted. Its directory belongs to production.
    if !plan.may_use_nfs {
        return;
    }
    let Some(directory) = NfsDirectory::of(volume).filter(|_| volume.metadata.has_finalizer(FINALIZER)) else { return };
    // The first check comes before the PersistentVolume is deleted, so that a refused one can still be bound again.
    let operation = if volume.metadata.is_terminating() { Operation::Delete } else { Operation::Verify };
    plan.warn_on_failure(volume.identity(), FAILED_DELETE);
    plan.writes.push(Write::Nfs(directory, operation(binding(volume))));
}

/// Plans to record a changed reclaim policy or claim on the share. This function is pure.
pub fn record_binding(plan: &mut Plan<'_>, volume: &PersistentVolume) {
    let Some(directory) = NfsDirectory::of(volume).filter(|_| plan.may_use_nfs) else { return };
    let binding = binding(volume);
    if binding.current == binding.recorded {
        return;
    }
    // The patch has no resource version. After a conflict, the annotation would lag behind the share, and the volume's
    // next change would be refused as outdated.
    let patch = json!({"metadata": {"uid": volume.uid(), "annotations": {NFS_BINDING: binding.current}}});
    plan.warn_on_failure(volume.identity(), "VolumeFailedRecord");
    plan.writes.push(Write::Nfs(directory, Operation::Record(binding)));
    // An unclaimed volume that is terminating loses its finalizer in the same plan, and so cannot be patched.
    if !(volume.is_unclaimed() && volume.metadata.is_terminating()) {
        plan.writes.push(Write::Patch { object: ObjectKey::of(volume), subresource: None, patch });
    }
}

/// A volume without the annotation counts as having the policy Delete and the claim that it was provisioned for. The
/// usual volume thus needs no record, and neither does one from an earlier release.
fn binding(volume: &PersistentVolume) -> Binding {
    let is_retained = !volume.has_delete_policy();
    let policy = if is_retained { "Retain" } else { "Delete" };
    let claim_uid = volume.spec.claim_ref.as_ref().map_or("", |claim| claim.uid.as_str());
    let recorded = match volume.metadata.annotation(NFS_BINDING) {
        Some(recorded) => recorded.to_owned(),
        None => format!("Delete/{}", volume.name().trim_start_matches("pvc-")),
    };
    Binding { recorded, current: format!("{policy}/{claim_uid}"), is_retained }
}

/// Something to do with an [`NfsDirectory`]. Each variant stands for the function of [`share`] with the same name.
#[derive(Clone, Debug)]
pub enum Operation {
    Create,
    Record(Binding),
    Verify(Binding),
    Delete(Binding),
    Sweep,
}

impl Operation {
    fn apply(&self, share: &PathFd, name: &str, retention: Duration, now: Timestamp) -> Result<(), Failure> {
        match self {
            Operation::Create => share::create(share, name),
            Operation::Record(binding) => share::record(share, name, binding),
            Operation::Verify(binding) => share::verify(share, name, binding),
            Operation::Delete(binding) => share::delete(share, name, binding, retention, now),
            Operation::Sweep => share::sweep(share, retention, now, share::is_short_of_space),
        }
    }
}

/// The directory of one volume, or the trash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NfsDirectory {
    /// The parent directory on the server.
    share: Share,
    name: String,
}

impl NfsDirectory {
    fn new(server: &str, path: &str, mount_options: &[String]) -> Option<Self> {
        let (parent, name) = path.rsplit_once('/')?;
        let parent = if parent.is_empty() { "/" } else { parent };
        // The controller must be able to write, and must not hang, whatever the options for pods are.
        let options = mount_options.iter().flat_map(|list| list.split(','));
        let options = options.filter(|option| !["ro", "hard"].contains(option)).chain([SOFT_MOUNT_OPTIONS]);
        Some(NfsDirectory { share: Share::new(server, parent, options), name: name.to_owned() })
    }

    /// Returns the directory of a PersistentVolume, but only if the directory's name ends with the volume's name. This
    /// guards against removing a directory that the controller did not create.
    fn of(volume: &PersistentVolume) -> Option<Self> {
        let nfs = volume.spec.nfs.as_ref()?;
        let directory = NfsDirectory::new(&nfs.server, &nfs.path, &volume.spec.mount_options);
        directory.filter(|directory| directory.name.ends_with(volume.name()))
    }

    /// Mounts the share and applies the operation. `retention` is how long the trash keeps a directory. The work runs
    /// on a thread of its own, because a dead server could otherwise use up the runtime's blocking threads.
    pub async fn apply(&self, operation: &Operation, retention: Duration) -> Result<(), Failure> {
        let now = Timestamp::try_from(daemon::clock::now())?;
        let is_background = matches!(operation, Operation::Record(_) | Operation::Sweep);
        let threads = if is_background { &BACKGROUND_THREADS } else { &THREADS };
        let outcome = async {
            // Give up quickly if all threads are busy, so that the controller can go on with other claims.
            let permit = tokio::time::timeout(Duration::from_secs(1), threads.acquire()).await;
            let permit = permit.map_err(|_| "other directories are being created or removed")??;
            let (sender, receiver) = oneshot::channel();
            let (directory, operation) = (self.clone(), operation.clone());
            std::thread::Builder::new().name("nfs".into()).spawn(task::isolated_blocking(move || {
                let work = |share| operation.apply(&share, &directory.name, retention, now);
                let _ = sender.send(directory.open_share().and_then(work));
                drop(permit);
            }))?;
            tokio::time::timeout(TIMEOUT, receiver).await.map_err(|_| io::Error::from(ErrorKind::TimedOut))??
        };
        let outcome: Result<(), Failure> = outcome.await;
        outcome.map_err(|error| {
            let remedy = "; the control plane nodes must reach the server, and be able to write to the share as root";
            let remedy = if error.is::<share::Outdated>() { "" } else { remedy };
            format!("directory {} in {}: {error}{remedy}", self.name, self.share.name()).into()
        })
    }

    /// Mounts the share, opens it, and detaches the mount at once. The mount then lives only as long as the returned
    /// descriptor, so that even a crash leaves nothing behind. This function blocks the thread.
    #[expect(clippy::disallowed_methods, reason = "runs on a thread of its own")]
    fn open_share(&self) -> Result<PathFd, Failure> {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        let target = PathBuf::from(MOUNT_POINTS).join(format!("nfs-{}", SERIAL.fetch_add(1, Ordering::Relaxed)));
        fs::create_dir_all(&target)?;
        let opened = self.share.mount(&target).map_err(Failure::from).and_then(|()| {
            let share = PathFd::open(&target);
            let detach = true;
            linux::mount::unmount(&target, detach)?;
            Ok(share?)
        });
        // Ignore a failure: the mount point stays busy if an earlier process was killed between mounting and detaching.
        let _ = fs::remove_dir(&target);
        opened
    }
}
