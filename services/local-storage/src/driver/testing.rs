//! Runs tests of the driver on real file systems and loop devices. Each test executes itself in a child process that
//! has a private mount namespace. These tests need root.

#![expect(clippy::disallowed_methods, reason = "a test may block")]

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use linux::{filesystem, loopdev, mount};
use storage_api::{ClaimRef, DATA, Format, Kind, Layout, Record, Settings, Source};

use super::{Access, Driver, Error};

pub const MIB: u64 = 1 << 20;
/// The name of a second disk, which has ext4 and thus no reflinks. The default disk, DATA, has XFS and is at `var`.
pub const OLD: &str = "old";
/// The environment variable that passes the test's directory to the child process. It is unset in the parent.
const ROOT: &str = "LOCAL_STORAGE_TEST_ROOT";
const TIMEOUT: Duration = Duration::from_secs(180);

/// A driver with two disks, which are mounted below `root`.
pub struct Lab {
    pub root: PathBuf,
    pub settings: Settings,
    pub driver: Arc<Driver>,
}

/// Returns the arguments that run the current test again.
pub fn same_test() -> [String; 5] {
    let (program, thread) = (std::env::current_exe().unwrap(), std::thread::current());
    [program.to_str().unwrap(), "--exact", thread.name().unwrap(), "--ignored", "--nocapture"].map(str::to_owned)
}

/// In the parent process, starts the child and checks its result. In the child, mounts the disks and runs `test`.
pub fn run(test: impl AsyncFnOnce(&mut Lab)) {
    let Some(root) = std::env::var_os(ROOT).map(PathBuf::from) else {
        let root = tempfile::tempdir().unwrap();
        let output = Command::new("unshare").arg("--mount").args(same_test()).env(ROOT, root.path()).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        print!("{text}");
        assert!(output.status.success() && text.contains("1 passed"));
        return;
    };
    /// Unmounts the disks when it is dropped.
    struct Disks(PathBuf);
    impl Drop for Disks {
        fn drop(&mut self) {
            unmount_all(&self.0);
        }
    }
    // A test may start further processes of itself. In those, `var` exists and the disks are mounted already.
    let _disks = if root.join("var").exists() {
        None
    } else {
        let disks = Disks(root.clone());
        // The disk images are in memory, because a real disk takes a minute to free a fragmented file.
        mount::mount_dir("tmpfs", &root, "tmpfs", mount::MsFlags::empty(), Some("size=2g")).unwrap();
        shell(&root, "truncate -s 14G data.img; mkfs.xfs -q data.img; truncate -s 1G old.img");
        shell(&root, "mke2fs -q -t ext4 -m 0 -E assume_storage_prezeroed=1 old.img");
        mount_all(&root);
        Some(disks)
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let settings = Settings { user_volumes: vec![OLD.to_owned()], ..Settings::default() };
        let driver = Driver::open(&root, "n1", settings.clone()).await.unwrap();
        tokio::time::timeout(TIMEOUT, test(&mut Lab { root, settings, driver })).await.unwrap();
    });
}

pub fn shell(directory: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(directory).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn mount_all(root: &Path) {
    shell(root, "mkdir -p var; mount -o loop data.img var; mkdir -p var/mnt/old; mount -o loop old.img var/mnt/old");
}

/// Removes all mounts below `root`, newest first, and the loop devices of the volumes.
fn unmount_all(root: &Path) {
    let targets = mount::mounted().unwrap().into_iter().rev().map(|mount| mount.target);
    let targets: Vec<PathBuf> = targets.filter(|target| target.starts_with(root) && target != root).collect();
    // A test may have left a file system frozen.
    for target in targets.iter().filter(|target| target.is_dir()) {
        let _ = filesystem::thaw(target);
    }
    for device in devices(&root.join("var")) {
        let _ = loopdev::detach(&device);
    }
    for target in &targets {
        let lazy = true;
        let _ = mount::unmount(target, lazy);
    }
    super::device::remove_unused();
}

/// Returns the loop devices whose files are below `path`.
pub fn devices(path: &Path) -> Vec<PathBuf> {
    loopdev::attached().into_iter().filter(|(_, file)| file.starts_with(path)).map(|(device, _)| device).collect()
}

/// Overwrites the start of a file or block device, and syncs it.
pub fn write(path: &Path, content: &[u8]) {
    let mut file = File::options().create(true).write(true).truncate(false).open(path).unwrap();
    file.write_all(content).and_then(|()| file.sync_all()).unwrap();
}

/// Returns true if the file system is frozen, in which case freezing it again fails.
pub fn is_frozen(path: &Path) -> bool {
    filesystem::freeze(path).and_then(|()| filesystem::thaw(path)).is_err()
}

pub fn volume(id: &str, disk: &str, format: Format, mebibytes: u64) -> Record {
    Record {
        id: id.to_owned(),
        claim_ref: ClaimRef { namespace: "shop".to_owned(), name: "data".to_owned(), uid: "1".to_owned() },
        layout: Layout { disk: disk.to_owned(), format, sparse: false },
        bytes: mebibytes * MIB,
        ..Record::default()
    }
}

/// Returns the record with which to request a snapshot of the volume `of`.
pub fn snapshot(id: &str, of: &str) -> Record {
    Record { kind: Kind::Snapshot, source: Some(Source::Volume(of.to_owned())), ..volume(id, DATA, Format::Ext4, 0) }
}

impl Lab {
    pub async fn reopen(&mut self) {
        self.driver = Driver::open(&self.root, "n1", self.settings.clone()).await.unwrap();
    }

    /// Simulates a power cut, in which DATA loses all that is not durable, and opens the driver again.
    pub async fn cut_power(&mut self) {
        shell(&self.root, "xfs_io -x -c shutdown var");
        unmount_all(&self.root);
        // The old file system may linger in the mount namespaces of other processes, so a copy of the disk is mounted.
        shell(&self.root, "cp --sparse=always data.img new.img; mv new.img data.img");
        mount_all(&self.root);
        self.reopen().await;
    }

    pub async fn create(&self, wanted: Record) -> Record {
        self.driver.create(wanted).await.unwrap()
    }

    pub fn dir(&self, kind: Kind, id: &str) -> PathBuf {
        let disk = self.driver.record(kind, id).unwrap().layout.disk;
        self.root.join(storage_api::directory(&disk)).join(kind.plural()).join(id)
    }

    pub fn image(&self, id: &str) -> PathBuf {
        self.dir(Kind::Volume, id).join("image")
    }

    pub fn staging(&self, id: &str) -> PathBuf {
        self.root.join("staging").join(id).join("globalmount")
    }

    pub fn target(&self, id: &str) -> PathBuf {
        self.root.join("pods").join(id)
    }

    pub fn access(&self, id: &str) -> Access {
        let is_block = self.driver.record(Kind::Volume, id).is_some_and(|found| found.layout.format == Format::Block);
        Access { is_block, ..Access::default() }
    }

    /// Stages and publishes a volume, and returns the path at which it is published.
    pub async fn start(&self, id: &str) -> Result<PathBuf, Error> {
        self.driver.stage(id, self.staging(id), self.access(id)).await?;
        self.driver.publish(id, self.staging(id), self.target(id), self.access(id)).await?;
        Ok(self.target(id))
    }

    pub async fn stop(&self, id: &str) {
        self.driver.unpublish(id, self.target(id)).await.unwrap();
        self.driver.unstage(id, self.staging(id)).await.unwrap();
    }

    /// Returns the path at which tests keep their data in a published volume: a file, or the device of a block volume.
    pub fn content(&self, id: &str) -> PathBuf {
        if self.access(id).is_block { self.target(id) } else { self.target(id).join("file") }
    }

    /// Returns the first four bytes of [`Self::content`]. The tests write words of four letters.
    pub fn read(&self, id: &str) -> String {
        let mut bytes = [0; 4];
        std::io::Read::read_exact(&mut File::open(self.content(id)).unwrap(), &mut bytes).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    pub async fn available_mib(&self, disk: &str) -> u64 {
        self.driver.disks().await.into_iter().find(|found| found.name == disk).unwrap().available_bytes / MIB
    }

    /// Checks that the disks contain exactly the volumes and snapshots that the driver has records of.
    pub fn assert_no_leftovers(&self) {
        let mut known: Vec<PathBuf> = Kind::ALL
            .iter()
            .flat_map(|kind| self.driver.records(*kind))
            .map(|record| self.dir(record.kind, &record.id))
            .collect();
        let list = |path: PathBuf| fs::read_dir(path).into_iter().flatten().map(|entry| entry.unwrap().path());
        let directories = [DATA, OLD].map(|disk| self.root.join(storage_api::directory(disk)));
        // A disk has one subdirectory for each kind, and below that one for each volume or snapshot.
        let mut found: Vec<PathBuf> = directories.into_iter().flat_map(list).flat_map(list).collect();
        known.sort();
        found.sort();
        assert_eq!(found, known);
        // No space may still be reserved for an unfinished creation.
        assert!(self.driver.state.lock().drafts.is_empty());
    }
}
