//! Applies the decisions about a PersistentVolume to a temporary directory that stands for the share. A clone of the
//! PersistentVolume stands for a snapshot of the store.

use serde_json::Value;

use super::share::{RECORDS, TRASH};
use super::*;
use crate::controller::SnapshotController;
use crate::controller::caches::Caches;
use crate::controller::kinds::{Cached as _, PROVISIONED_BY};

const FOLDER: &str = "shop-data-pvc-first";
const IN_TRASH: &str = "19700101T000000Z-shop-data-pvc-first";
const DAY: Duration = Duration::from_secs(24 * 3600);
const NOW: Timestamp = Timestamp::UNIX_EPOCH;

struct Lab {
    root: tempfile::TempDir,
    share: PathFd,
    retention: Duration,
    may_use_nfs: bool,
    /// Null once the PersistentVolume is gone.
    volume: Value,
}

impl Lab {
    /// Provisions a volume with the policy Delete for the claim with the UID `first`, and writes a file to it.
    fn new(retention: Duration) -> Lab {
        let root = tempfile::tempdir().unwrap();
        let share = PathFd::open(root.path()).unwrap();
        share::create(&share, FOLDER).unwrap();
        fs::write(root.path().join(FOLDER).join("file"), "data").unwrap();
        let volume = json!({
            "metadata": {
                "name": "pvc-first",
                "annotations": {PROVISIONED_BY: NFS_PROVISIONER},
                "finalizers": [FINALIZER],
            },
            "spec": {
                "claimRef": {"uid": "first"},
                "persistentVolumeReclaimPolicy": "Delete",
                "nfs": {"server": "nas", "path": format!("/export/{FOLDER}")},
            },
            "status": {"phase": "Bound"},
        });
        Lab { root, share, retention, may_use_nfs: true, volume }
    }

    fn patch(&mut self, patch: &Value) {
        self.volume = apimachinery::patch::merge(self.volume.take(), patch).unwrap();
        if self.volume["metadata"]["finalizers"] == json!([]) {
            self.volume = Value::Null;
        }
    }

    /// Makes the changes that the words of `script` name. The controller runs only at the word `run`.
    fn play(&mut self, script: &str) -> Result<(), Failure> {
        let mut snapshot = Value::Null;
        for word in script.split(' ') {
            match word {
                "Retain" | "Delete" => self.patch(&json!({"spec": {"persistentVolumeReclaimPolicy": word}})),
                "release" => self.patch(&json!({"status": {"phase": "Released"}})),
                "rebind" => self.patch(&json!({"spec": {"claimRef": {"uid": "second"}}, "status": {"phase": "Bound"}})),
                "terminate" => self.patch(&json!({"metadata": {"deletionTimestamp": NOW.to_string()}})),
                "undelete" => fs::rename(self.path(TRASH).join(IN_TRASH), self.path(FOLDER))?,
                "provision" => share::create(&self.share, FOLDER)?,
                "snapshot" => snapshot = self.volume.clone(),
                "restore" => self.volume = snapshot.clone(),
                "run" => while self.reconcile()? {},
                "refused" => assert!(self.reconcile().unwrap_err().is::<share::Outdated>(), "{script}"),
                _ => panic!("{word}"),
            }
        }
        Ok(())
    }

    /// Returns true if the controller has made a write.
    fn reconcile(&mut self) -> Result<bool, Failure> {
        if self.volume.is_null() {
            return Ok(false);
        }
        let mut volume: PersistentVolume = serde_json::from_value(self.volume.clone())?;
        volume.trim();
        let caches = Caches::default();
        let mut plan = Plan::new(&caches, NOW, SnapshotController::Enabled);
        plan.may_use_nfs = self.may_use_nfs;
        persistent_volumes::reconcile(&mut plan, &volume);
        for write in &plan.writes {
            match write {
                Write::Nfs(directory, operation) => {
                    operation.apply(&self.share, &directory.name, self.retention, NOW)?
                }
                Write::Patch { patch, .. } => self.patch(patch),
                Write::Delete { .. } => self.play("terminate")?,
                _ => panic!("{write:?}"),
            }
        }
        Ok(!plan.writes.is_empty())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(directory)).into_iter().flatten();
        let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn place_of_data(&self) -> &str {
        match (self.names(FOLDER).is_empty(), self.names(&format!("{TRASH}/{IN_TRASH}")).is_empty()) {
            (false, _) => "kept",
            (true, false) => "trash",
            (true, true) => "erased",
        }
    }
}

#[test]
fn a_current_deletion_moves_the_folder_to_the_trash() {
    for script in [
        "release run",
        "terminate run release run",
        "Retain run release run rebind run Delete run release run",
        "Retain run release Delete run",
        // A deletion that is repeated finds nothing to do.
        "release snapshot run restore run",
        // The administrator confirms a deletion that was refused.
        "release snapshot Retain run restore refused Retain run Delete run",
    ] {
        for (retention, expected) in [(DAY, "trash"), (Duration::ZERO, "erased")] {
            let mut lab = Lab::new(retention);
            lab.play(script).unwrap();
            assert_eq!((lab.place_of_data(), &lab.volume), (expected, &Value::Null), "{script}");
        }
    }
}

#[test]
fn a_restored_store_cannot_delete_a_rescued_folder() {
    for script in [
        "release snapshot Retain run restore refused",
        "release snapshot rebind run restore refused",
        "release terminate snapshot Retain run restore refused",
        "snapshot Retain run release run rebind run restore run release refused",
        "Retain run Delete run release snapshot Retain run restore refused",
        // The snapshot has a change that the controller had not seen yet.
        "rebind snapshot run Retain run restore refused release refused",
        "release snapshot run undelete restore refused",
        "release snapshot Retain run restore refused Retain terminate run",
    ] {
        let mut lab = Lab::new(DAY);
        lab.play(script).unwrap();
        assert_eq!(lab.place_of_data(), "kept", "{script}");
    }
}

#[test]
fn a_folder_that_is_provisioned_again_can_be_deleted_again() {
    let mut lab = Lab::new(Duration::ZERO);
    share::delete(&lab.share, FOLDER, &binding(&serde_json::from_value(lab.volume.clone()).unwrap()), DAY, NOW)
        .unwrap();
    lab.play("provision release run").unwrap();
    assert!(!lab.path(FOLDER).exists());
}

#[test]
fn the_trash_expires_and_gives_way_oldest_first() {
    let (newer, foreign) = ("19700101T120000Z-other", "notes");
    // The share is short of space while the trash has more than `room` entries.
    for (hours, room, expected) in [
        (23, 3, vec![IN_TRASH, newer, foreign]),
        (24, 3, vec![newer, foreign]),
        (36, 3, vec![foreign]),
        (13, 2, vec![newer, foreign]),
        (13, 0, vec![foreign]),
    ] {
        let mut lab = Lab::new(DAY);
        lab.play("release run").unwrap();
        for name in [newer, foreign] {
            fs::create_dir(lab.path(TRASH).join(name)).unwrap();
        }
        let now = NOW + Duration::from_secs(hours * 3600);
        share::sweep(&lab.share, DAY, now, |_| Ok(lab.names(TRASH).len() > room)).unwrap();
        assert_eq!(lab.names(TRASH), expected, "{hours} {room}");
        assert_eq!(lab.names(RECORDS).is_empty(), !expected.contains(&IN_TRASH), "{hours} {room}");
    }
}

#[test]
fn links_on_the_share_are_not_followed() {
    let outside = tempfile::tempdir().unwrap();
    fs::create_dir(outside.path().join(IN_TRASH)).unwrap();
    for (link, script) in [(TRASH, "release run"), (RECORDS, "Retain run")] {
        let mut lab = Lab::new(DAY);
        fs::remove_dir(lab.path(TRASH)).unwrap();
        std::os::unix::fs::symlink(outside.path(), lab.path(link)).unwrap();
        assert!(lab.play(script).is_err(), "{link}");
        let _ = share::sweep(&lab.share, Duration::ZERO, NOW, share::is_short_of_space);
        assert_eq!((fs::read_dir(outside.path()).unwrap().count(), lab.place_of_data()), (1, "kept"), "{link}");
    }
}

#[test]
fn a_drill_leaves_the_share_alone() {
    let mut lab = Lab { may_use_nfs: false, ..Lab::new(Duration::ZERO) };
    let before = lab.names("");
    lab.play("Retain run Delete run release run").unwrap();
    assert_eq!((&lab.volume, lab.names(""), lab.place_of_data()), (&Value::Null, before, "kept"));

    let class = json!({"provisioner": NFS_PROVISIONER, "parameters": {"server": "nas", "share": "/export"}});
    let class: StorageClass = serde_json::from_value(class).unwrap();
    let caches = Caches::default();
    let mut plan = Plan::new(&caches, NOW, SnapshotController::Enabled);
    plan.may_use_nfs = false;
    reconcile_class(&mut plan, &class);
    let outcome = provision(&mut plan, &Claim::default(), &class);
    assert!(matches!(outcome, Err(ProvisionError::Invalid(message)) if message.contains("drill")));
    assert!(plan.writes.is_empty());
}
