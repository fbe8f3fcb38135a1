//! Enforces the access mode ReadWriteOncePod among the pods of this node, for every volume type. The scheduler enforces
//! it too, but it never sees a pod that is created with `nodeName`, and it forgets one that is deleted by force.
//!
//! A pod *holds* a PersistentVolume while the file `pods/<uid>/exclusive-volumes/<PersistentVolume>` exists, which
//! contains the pod's name. These files are the only state, so a restarted kubelet has nothing to rebuild. They are
//! removed with the pod's directory, after its containers have stopped and its volumes are unmounted. They are not
//! synced to the disk, because a power cut also ends all containers.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use apimachinery::tree;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::mpsc;

use super::error::ClaimError;
use crate::path_error::PathError;

const DIRECTORY: &str = "exclusive-volumes";

/// Returns true if only one pod may use the volume. The access modes of a claim and its volume can differ if they were
/// bound by hand, and then the stricter one counts.
pub fn is_exclusive(claim: &Value, pv: &Value) -> bool {
    let modes = |object| tree::items(object, &["spec", "accessModes"]);
    modes(claim).iter().chain(modes(pv)).any(|mode| mode == "ReadWriteOncePod")
}

#[derive(Debug)]
pub struct ExclusiveVolumes {
    root: PathBuf,
    /// The UIDs of the pods that were refused a volume. The lock also lets only one pod acquire volumes at a time.
    waiting: Mutex<BTreeSet<String>>,
    wake: mpsc::UnboundedSender<String>,
}

impl ExclusiveVolumes {
    /// `wake` takes the UIDs of pods that should be synced again.
    pub fn new(root: &Path, wake: mpsc::UnboundedSender<String>) -> Self {
        ExclusiveVolumes { root: root.to_owned(), waiting: Mutex::default(), wake }
    }

    /// Makes a pod the holder of these PersistentVolumes. It gets none of them if another pod holds any, so two pods
    /// never wait for each other. The pod's directory must exist. Blocks.
    pub fn acquire(&self, uid: &str, pod_name: &str, volumes: &[String]) -> Result<(), ClaimError> {
        let mut waiting = self.waiting.lock();
        let directory = super::pod_dir(&self.root, uid).join(DIRECTORY);
        let missing: Vec<&String> = volumes.iter().filter(|volume| !directory.join(volume).exists()).collect();
        for &volume in &missing {
            if let Some(holder) = self.holder(volume)? {
                waiting.insert(uid.to_owned());
                return Err(ClaimError::InUse { volume: volume.clone(), holder });
            }
        }
        for volume in missing {
            record(&directory, volume, pod_name).map_err(|error| PathError::new(&directory, error))?;
        }
        Ok(())
    }

    /// Ends the back-off of the pods that wait for a volume. Call it after removing a pod's directory. Blocks.
    pub fn wake_waiting_pods(&self) {
        for uid in std::mem::take(&mut *self.waiting.lock()) {
            // Sending fails only while the kubelet shuts down.
            let _ = self.wake.send(uid);
        }
    }

    /// Returns the name of the pod that holds a PersistentVolume.
    fn holder(&self, volume: &str) -> Result<Option<String>, PathError> {
        let pods = self.root.join("pods");
        for entry in fs::read_dir(&pods).map_err(|error| PathError::new(&pods, error))? {
            let path = entry.map_err(|error| PathError::new(&pods, error))?.path().join(DIRECTORY).join(volume);
            match fs::read(&path) {
                Ok(name) => return Ok(Some(String::from_utf8_lossy(&name).into_owned())),
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                Err(error) => return Err(PathError::new(&path, error)),
            }
        }
        Ok(None)
    }
}

fn record(directory: &Path, volume: &str, pod_name: &str) -> io::Result<()> {
    // Parents are not created, so that a call that outlives its pod cannot bring the pod's directory back.
    match fs::create_dir(directory) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => fs::write(directory.join(volume), pod_name),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volumes::{pod_dir, teardown};

    /// Acts as a kubelet that starts with the pods `a` and `b`. Also returns the UIDs of the pods that it wakes.
    fn start(root: &Path) -> (ExclusiveVolumes, mpsc::UnboundedReceiver<String>) {
        for uid in ["a", "b"] {
            fs::create_dir_all(pod_dir(root, uid)).unwrap();
        }
        let (wake, woken) = mpsc::unbounded_channel();
        (ExclusiveVolumes::new(root, wake), woken)
    }

    fn acquire(exclusive: &ExclusiveVolumes, uid: &str, volumes: &[&str]) -> Result<(), ClaimError> {
        let volumes: Vec<String> = volumes.iter().map(|name| (*name).to_owned()).collect();
        exclusive.acquire(uid, &format!("pod-{uid}"), &volumes)
    }

    #[test]
    fn either_the_claim_or_the_volume_can_ask_for_one_pod() {
        let with_mode = |mode: &str| json!({"spec": {"accessModes": [mode]}});
        for (claim, pv, expected) in [
            ("ReadWriteOncePod", "ReadWriteOncePod", true),
            ("ReadWriteOncePod", "ReadWriteOnce", true),
            ("ReadWriteOnce", "ReadWriteOncePod", true),
            ("ReadWriteOnce", "ReadWriteMany", false),
        ] {
            assert_eq!(is_exclusive(&with_mode(claim), &with_mode(pv)), expected, "{claim} and {pv}");
        }
    }

    #[test]
    fn a_volume_is_held_across_a_restart_and_until_its_pod_is_torn_down() {
        let root = tempfile::tempdir().unwrap();
        // A pod may name the same claim twice.
        acquire(&start(root.path()).0, "a", &["pv", "pv"]).unwrap();

        let (restarted, mut woken) = start(root.path());
        let refusal = acquire(&restarted, "b", &["pv"]).unwrap_err().to_string();
        assert!(refusal.contains("ReadWriteOncePod") && refusal.contains("pod-a"), "{refusal}");
        acquire(&restarted, "a", &["pv"]).unwrap();

        teardown(root.path(), "a").unwrap();
        restarted.wake_waiting_pods();
        assert_eq!(woken.try_recv().unwrap(), "b");
        acquire(&restarted, "b", &["pv"]).unwrap();
    }

    #[test]
    fn a_pod_that_is_refused_one_volume_holds_no_other() {
        let root = tempfile::tempdir().unwrap();
        let (exclusive, _woken) = start(root.path());
        acquire(&exclusive, "a", &["second"]).unwrap();
        acquire(&exclusive, "b", &["first", "second"]).unwrap_err();
        acquire(&exclusive, "a", &["first"]).unwrap();
    }

    #[test]
    fn a_pod_that_was_torn_down_acquires_nothing() {
        let root = tempfile::tempdir().unwrap();
        let (exclusive, _woken) = start(root.path());
        teardown(root.path(), "a").unwrap();
        acquire(&exclusive, "a", &["pv"]).unwrap_err();
        acquire(&exclusive, "b", &["pv"]).unwrap();
    }
}
