//! Classes that make a folder on an NFS server for each claim. The kubelet mounts it as a volume of the type `nfs`.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use apimachinery::meta;
use apimachinery::tree::{self, str_at};
use daemon::{Failure, task};
use linux::nfs::Share;
use linux::path_fd::PathFd;
use serde_json::{Value, json};
use storage_api::RESTORE_ANNOTATION;
use tokio::sync::{Semaphore, oneshot};

use super::persistent_volumes;
use super::plan::{Plan, Write};
use super::request::{self, Refusal};
use crate::resources::PERSISTENTVOLUMES;

const MOUNT_POINTS: &str = "/run/local-storage";
/// With these, a call fails after half a minute instead of waiting for the server for ever.
const IMPATIENT: &str = "soft,timeo=100,retrans=2";
/// The removal of a large folder goes on after this time, and the next attempt finds the rest.
const DEADLINE: Duration = Duration::from_secs(120);
/// Fewer than the controller has workers, so that a dead server does not hold up other claims.
static THREADS: Semaphore = Semaphore::const_new(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    share: Share,
    name: String,
}

/// Pure.
pub fn provision(plan: &mut Plan<'_>, claim: &Value, class: &Value, is_due: bool) -> Result<(), Refusal> {
    request::check_common(claim)?;
    let invalid = |field: &str, text: &str| Err(Refusal::Invalid(format!("{field}: {text}")));
    let parameter = |name: &str| format!("StorageClass {}: parameters[{name}]", meta::name(class));
    let [server, share] = ["server", "share"].map(|name| str_at(class, &["parameters", name]));
    if let Some((name, _)) = request::parameters(class).find(|(name, _)| !["server", "share"].contains(name)) {
        return invalid(&parameter(name), "is unknown; the parameters are server and share");
    } else if server.is_empty() {
        return invalid(&parameter("server"), "must be the name or address of an NFS server");
    } else if !share.starts_with('/') {
        return invalid(&parameter("share"), "must be the absolute path of an export");
    } else if claim["spec"]["volumeMode"] == "Block" {
        return invalid("spec.volumeMode", "a folder on an NFS server cannot be Block");
    } else if claim["spec"]["dataSourceRef"].is_object() || meta::annotation(claim, RESTORE_ANNOTATION).is_some() {
        return invalid("spec.dataSource", "a folder on an NFS server cannot start as a copy; copy the files in a pod");
    }
    let mut volume = persistent_volumes::new(claim, class, request::requested_bytes(claim));
    let name = meta::name(&volume).to_owned();
    if is_due && plan.get(PERSISTENTVOLUMES, "", &name).is_none() {
        // A file's name has at most 255 bytes.
        let path =
            format!("{}/{}-{:.100}-{name}", share.trim_end_matches('/'), meta::namespace(claim), meta::name(claim));
        volume["spec"]["nfs"] = json!({"server": server, "path": path});
        plan.writes.extend(Folder::of(&volume).map(Write::MakeFolder));
        persistent_volumes::create(plan, claim, volume);
    }
    Ok(())
}

impl Folder {
    /// Returns the folder of a PersistentVolume, if it is named after that. No other is ever removed.
    pub fn of(volume: &Value) -> Option<Folder> {
        let nfs = &volume["spec"]["nfs"];
        let (parent, name) = str_at(nfs, &["path"]).rsplit_once('/')?;
        let options = tree::items(volume, &["spec", "mountOptions"]).iter().filter_map(Value::as_str);
        let options = options.flat_map(|list| list.split(',')).filter(|option| !["ro", "hard"].contains(option));
        let parent = if parent.is_empty() { "/" } else { parent };
        let share = Share::new(str_at(nfs, &["server"]), parent, options.chain([IMPATIENT]));
        name.ends_with(meta::name(volume)).then(|| Folder { share, name: name.to_owned() })
    }

    /// Any user may write to it, since the kubelet applies no `fsGroup` to NFS.
    pub async fn make(&self) -> Result<(), Failure> {
        self.in_share(|share, name| Ok(share.create_dir(name, 0o777)?.set_mode(0o777)?)).await
    }

    pub async fn remove(&self) -> Result<(), Failure> {
        self.in_share(|share, name| match fs::remove_dir_all(share.path().join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        })
        .await
    }

    async fn in_share(&self, work: fn(&PathFd, &Path) -> Result<(), Failure>) -> Result<(), Failure> {
        let outcome = async {
            let turn = tokio::time::timeout(Duration::from_secs(1), THREADS.acquire()).await;
            let turn = turn.map_err(|_| "other folders are being made or removed")??;
            let (done, result) = oneshot::channel();
            let folder = self.clone();
            std::thread::Builder::new().name("nfs".into()).spawn(task::isolated_blocking(move || {
                let _ = done.send(folder.open().and_then(|share| work(&share, folder.name.as_ref())));
                drop(turn);
            }))?;
            tokio::time::timeout(DEADLINE, result).await.map_err(|_| io::Error::from(ErrorKind::TimedOut))??
        };
        let remedy = "the control planes must reach the server, and their root must be able to write to the share";
        let outcome: Result<(), Failure> = outcome.await;
        outcome.map_err(|error| format!("folder {} in {}: {error}; {remedy}", self.name, self.share.name()).into())
    }

    /// Mounts the share for as long as the descriptor is open, so that even a crash leaves no mount.
    fn open(&self) -> Result<PathFd, Failure> {
        let target = PathBuf::from(MOUNT_POINTS).join(&self.name);
        fs::create_dir_all(&target)?;
        let opened = self.share.mount(&target).map_err(Failure::from).and_then(|()| {
            let share = PathFd::open(&target);
            linux::mount::unmount(&target, true)?;
            Ok(share?)
        });
        // It is busy if an earlier process was killed just here.
        let _ = fs::remove_dir(&target);
        opened
    }
}
