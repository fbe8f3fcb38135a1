//! Freezes the machine's file systems for a snapshot by the hypervisor, and thaws them.
//!
//! While they are frozen, everything that writes to a disk waits. PID 1 does not read the services' logs meanwhile, so
//! in the end everything that logs waits too. Nothing may therefore be logged here until the thaw.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::fs::WriteOptions;
use init_api::{FROZEN, Request, THAWED_BY_INIT};
use linux::filesystem;
use linux::mount::{self, Mounted};
use nix::errno::Errno;

use super::protocol::Error;
use crate::host::files;
use crate::machine::events::Kind;
use crate::machine::{Machine, TrialBoot};

/// The longest freeze. Without a limit, a hypervisor that forgets the thaw would stop the machine for good.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Thaws the file systems when it is dropped.
pub(super) struct Freezer {
    machine: Arc<Machine>,
    /// In the order in which they were frozen.
    frozen: Vec<PathBuf>,
    /// True if the last freeze has ended before the hypervisor asked for that.
    was_interrupted: bool,
}

impl Freezer {
    /// Reports a freeze that PID 1 has ended because the previous machined had exited.
    pub(super) fn new(machine: Arc<Machine>) -> Self {
        let was_interrupted = take_thaw_by_init(&machine);
        if was_interrupted {
            machine.console_warn("guest agent: the filesystems were thawed, because machined has restarted");
        }
        Self { machine, frozen: Vec::new(), was_interrupted }
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.machine.frozen_until.borrow().is_some()
    }

    /// Returns the number of file systems that were frozen. After an error, none is frozen.
    #[expect(clippy::disallowed_methods, reason = "runs on the guest agent's thread")]
    pub(super) fn freeze(&mut self) -> Result<usize, Error> {
        if *self.machine.trial.borrow() != TrialBoot::None {
            return Err(Error::failed("an upgrade is on trial, and a freeze could make it fail"));
        }
        if self.machine.paths.at(init_api::ENDING).exists() {
            return Err(Error::failed("the machine is shutting down"));
        }
        let targets = mount_points(&mount::mounted().map_err(Error::failed)?);
        let list: Vec<u8> = targets.iter().flat_map(|target| [target.as_os_str().as_bytes(), b"\0"].concat()).collect();
        files::replace(&self.machine.paths.at(FROZEN), &list, WriteOptions::PRIVATE).map_err(Error::failed)?;
        // Once PID 1 has answered, it has finished any write to a log, and sees the list before the next one.
        if let Err(error) = init_api::call_at(&self.machine.paths.at(init_api::SOCKET), &Request::ServiceList) {
            self.thaw_all()?;
            return Err(Error::failed(error));
        }
        take_thaw_by_init(&self.machine);
        self.machine.events.record(Kind::Notice, "guest agent: freezing the filesystems");
        self.machine.frozen_until.send_replace(Some(Instant::now() + TIMEOUT));
        self.was_interrupted = false;
        for target in targets {
            match filesystem::freeze(&target) {
                Ok(()) => self.frozen.push(target),
                // Whoever has frozen it for a snapshot of a volume will also thaw it. A volume may also be gone by now.
                Err(error) if error.is(Errno::EBUSY) || error.is(Errno::ENOENT) => {}
                Err(error) => {
                    self.thaw_all()?;
                    return Err(Error::failed(error));
                }
            }
        }
        Ok(self.frozen.len())
    }

    /// Returns the number of file systems that were thawed. Fails if the freeze has ended early, since the hypervisor
    /// must not rely on its snapshot then.
    pub(super) fn thaw(&mut self) -> Result<usize, Error> {
        if take_thaw_by_init(&self.machine) {
            self.interrupt("the freeze has taken too long");
        }
        if std::mem::take(&mut self.was_interrupted) {
            return Err(Error::failed("the filesystems were thawed early, so they may have changed meanwhile"));
        }
        if self.is_frozen() {
            self.machine.events.record(Kind::Notice, "guest agent: thawing the filesystems");
        }
        self.thaw_all()
    }

    /// Ends a freeze that has lasted too long, or that would hold up a shutdown.
    pub(super) fn enforce_limits(&mut self) {
        let Some(deadline) = *self.machine.frozen_until.borrow() else { return };
        if Instant::now() >= deadline {
            self.interrupt(&format!("the hypervisor has not asked for that within {} s", TIMEOUT.as_secs()));
        } else if self.machine.paths.at(init_api::ENDING).exists() {
            self.interrupt("the machine is shutting down");
        }
    }

    pub(super) fn interrupt(&mut self, reason: &str) {
        self.was_interrupted = true;
        match self.thaw_all() {
            Ok(_) => self.machine.console_warn(&format!("guest agent: thawed the filesystems, because {reason}")),
            Err(error) => self.machine.events.record(Kind::Warning, &format!("guest agent: {error}")),
        }
    }

    /// Goes on after an error, and returns the first.
    fn thaw_all(&mut self) -> Result<usize, Error> {
        let count = self.frozen.len();
        let mut outcome = Ok(());
        while let Some(target) = self.frozen.pop() {
            outcome = outcome.and(filesystem::thaw(&target).map_err(Error::failed));
        }
        self.machine.frozen_until.send_replace(None);
        outcome.and(files::remove(&self.machine.paths.at(FROZEN)).map_err(Error::failed)).map(|()| count)
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        if self.is_frozen() {
            self.interrupt("machined is stopping");
        }
    }
}

/// Returns true, once, if PID 1 has ended a freeze.
fn take_thaw_by_init(machine: &Machine) -> bool {
    let marker = machine.paths.at(THAWED_BY_INIT);
    marker.exists() && files::remove(&marker).is_ok()
}

/// Returns one mount point for each file system on the machine's own disks, the latest first. A volume that is a file
/// on another file system thus comes before that one, to which it must still be able to flush.
fn mount_points(mounts: &[Mounted]) -> Vec<PathBuf> {
    let mut seen = BTreeSet::new();
    let mut targets = Vec::new();
    for mount in mounts {
        let is_on_disk = mount.source.starts_with("/dev/") && ["xfs", "ext4"].contains(&mount.fstype.as_str());
        // The volumes of CSI drivers are usually remote, and freezing one whose server is down would never return.
        let is_foreign = mount.target.starts_with("/var/lib/kubelet") && !mount.source.starts_with("/dev/loop");
        if is_on_disk && seen.insert(mount.source.as_str()) && !is_foreign {
            targets.push(mount.target.clone());
        }
    }
    targets.reverse();
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_local_file_system_is_frozen_once_and_before_the_one_that_holds_it() {
        let mounts = [
            ("/dev/loop0", "/", "squashfs"),
            ("/dev/vda4", "/var", "xfs"),
            ("/dev/vda3", "/var/lib/corten", "ext4"),
            ("/dev/vda4", "/opt", "xfs"),
            ("/dev/sdb", "/var/lib/kubelet/plugins/iscsi", "ext4"),
            ("server:/share", "/var/lib/kubelet/pods/a", "nfs4"),
            ("/dev/loop1024", "/var/lib/kubelet/plugins/local", "ext4"),
            ("/dev/loop1024", "/var/lib/kubelet/pods/b", "ext4"),
        ]
        .map(|(source, target, fstype)| Mounted {
            target: target.into(),
            fstype: fstype.into(),
            source: source.into(),
            root: "/".into(),
        });
        let expected = ["/var/lib/kubelet/plugins/local", "/var/lib/corten", "/var"];
        assert_eq!(mount_points(&mounts), expected.map(PathBuf::from));
    }

    #[test]
    fn a_freeze_ends_at_its_deadline_and_the_next_thaw_says_so() {
        let root = tempfile::tempdir().unwrap();
        let machine = Arc::new(Machine::new(root.path().to_owned()));
        let mut freezer = Freezer::new(machine.clone());
        for (left, is_frozen) in [(TIMEOUT, true), (Duration::ZERO, false)] {
            machine.frozen_until.send_replace(Some(Instant::now() + left));
            freezer.enforce_limits();
            assert_eq!(freezer.is_frozen(), is_frozen);
        }
        assert!(freezer.thaw().is_err());
        assert_eq!(freezer.thaw(), Ok(0));
    }
}
