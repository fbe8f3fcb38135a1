//! The provisioner for StorageClasses that give each claim a directory on an NFS server.
//!
//! The controller mounts the export briefly to create or remove the directory. The PersistentVolume is of the built-in
//! type `nfs`, so the kubelet mounts it without a CSI driver.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_types::Meta as _;
use daemon::{Failure, task};
use linux::nfs::Share;
use linux::path_fd::PathFd;
use serde_json::json;
use storage_api::RESTORE_ANNOTATION;
use tokio::sync::{Semaphore, oneshot};

use super::kinds::{Claim, PersistentVolume, StorageClass};
use super::persistent_volumes;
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

/// Plans the directory and the PersistentVolume of an unbound claim. This function is pure.
pub fn provision(plan: &mut Plan<'_>, claim: &Claim, class: &StorageClass) -> Result<(), ProvisionError> {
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
        return invalid("spec.volumeMode: a folder on an NFS server cannot be Block");
    } else if claim.spec.data_source_ref.is_some() || claim.metadata.annotation(RESTORE_ANNOTATION).is_some() {
        return invalid("spec.dataSource: a folder on an NFS server cannot start as a copy; copy the files in a pod");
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
        plan.writes.push(Write::CreateNfsDirectory(directory));
    }
    persistent_volumes::create(plan, claim, volume);
    Ok(())
}

/// The directory of one volume.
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
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        let nfs = volume.spec.nfs.as_ref()?;
        let directory = NfsDirectory::new(&nfs.server, &nfs.path, &volume.spec.mount_options);
        directory.filter(|directory| directory.name.ends_with(volume.name()))
    }

    /// Makes the directory writable for all users, because the kubelet applies no `fsGroup` to NFS volumes.
    pub async fn create(&self) -> Result<(), Failure> {
        self.with_mounted_share(|share, name| Ok(share.create_dir(name, 0o777)?.set_mode(0o777)?)).await
    }

    pub async fn remove(&self) -> Result<(), Failure> {
        self.with_mounted_share(|share, name| match fs::remove_dir_all(share.path().join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        })
        .await
    }

    /// Calls `work` with the mounted share and the directory's name. It runs on a thread of its own, because a dead
    /// server could otherwise use up the runtime's blocking threads.
    async fn with_mounted_share(&self, work: fn(&PathFd, &Path) -> Result<(), Failure>) -> Result<(), Failure> {
        let outcome = async {
            // Give up quickly if all threads are busy, so that the controller can go on with other claims.
            let permit = tokio::time::timeout(Duration::from_secs(1), THREADS.acquire()).await;
            let permit = permit.map_err(|_| "other folders are being made or removed")??;
            let (sender, receiver) = oneshot::channel();
            let directory = self.clone();
            std::thread::Builder::new().name("nfs".into()).spawn(task::isolated_blocking(move || {
                let _ = sender.send(directory.open_share().and_then(|share| work(&share, directory.name.as_ref())));
                drop(permit);
            }))?;
            tokio::time::timeout(TIMEOUT, receiver).await.map_err(|_| io::Error::from(ErrorKind::TimedOut))??
        };
        let remedy = "the control planes must reach the server, and their root must be able to write to the share";
        let outcome: Result<(), Failure> = outcome.await;
        outcome.map_err(|error| format!("folder {} in {}: {error}; {remedy}", self.name, self.share.name()).into())
    }

    /// Mounts the share, opens it, and detaches the mount at once. The mount then lives only as long as the returned
    /// descriptor, so that even a crash leaves nothing behind. This function blocks the thread.
    #[expect(clippy::disallowed_methods, reason = "runs on a thread of its own")]
    fn open_share(&self) -> Result<PathFd, Failure> {
        let target = PathBuf::from(MOUNT_POINTS).join(&self.name);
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
