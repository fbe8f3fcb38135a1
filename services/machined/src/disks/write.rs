//! The steps that partition and format a disk. The partition table marks a partition as formatted only once it is
//! complete, so that the next attempt repeats a step that a power cut has interrupted.
//!
//! A system disk has three partitions: the EFI system partition (ESP), STATE and DATA. The disk of a user volume has
//! a single partition of the type VOLUME.

use std::fs::File;
use std::io::{ErrorKind, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use disk_layout::{DATA, ESP, Guid, MIB, STATE, Table, VOLUME, ext4, format_size, reserved_percent, xfs};
use linux::block;
use nix::libc::{O_DSYNC, O_EXCL};

use super::efi::Variables;
use super::uki::Uki;
use super::{Error, bios, esp};
use crate::machine::Paths;

/// The check of a large file system on a rotating disk takes hours.
const TOOL_DEADLINE: Duration = Duration::from_secs(12 * 3600);

pub(super) struct Writer<'a> {
    pub(super) paths: &'a Paths,
    pub(super) disk: &'a block::Disk,
    /// Receives a line of progress before each step.
    pub(super) report: &'a dyn Fn(&str),
}

impl Writer<'_> {
    /// Erases the disk and gives it three unformatted partitions: the ESP, STATE and DATA.
    pub(super) fn partition(&self) -> Result<Table, Error> {
        let mut table = Table::new(self.disk.sector_size, self.disk.size, random_guid);
        let is_formatted = false;
        table.set_formatted(&[ESP], is_formatted);
        self.erase_for(table)
    }

    /// Erases the disk and gives it the unformatted partition of a user volume.
    pub(super) fn partition_for_volume(&self, name: &str) -> Result<Table, Error> {
        self.erase_for(Table::for_volume(name, self.disk.sector_size, self.disk.size, random_guid))
    }

    pub(super) fn erase_for(&self, table: Table) -> Result<Table, Error> {
        (self.report)(&format!("partitioning {}", self.disk.device));
        let path = self.paths.at(&self.disk.device);
        let zeroes = vec![0; MIB as usize];
        let file = self.open_with(O_EXCL | O_DSYNC)?;
        // The first and last MiB hold partition tables. The second MiB is the start of the ESP, where firmware might
        // find an earlier system.
        for offset in [self.disk.size - MIB, MIB, 0] {
            file.write_all_at(&zeroes, offset).map_err(Error::at(&path))?;
        }
        drop(file);
        block::reread_partitions(self.disk, &self.store(&table)?)?;
        Ok(table)
    }

    /// Takes over an existing table. It grows the table to fill the disk unless DATA is formatted already. If the disk
    /// was flashed from the raw image, it also replaces the GUIDs, which all copies of that image share.
    /// `is_boot_medium` is true if the running system was started from this disk.
    pub(super) fn adopt(&self, table: &mut Table, is_boot_medium: bool) -> Result<(), Error> {
        let was_flashed = table.is_image();
        if was_flashed {
            table.guid = random_guid();
            for partition in &mut table.partitions {
                partition.guid = random_guid();
            }
        }
        if !table.is_formatted(DATA) {
            table.grow();
        }
        block::reread_partitions(self.disk, &self.store(table)?)?;
        // Any boot entry that the firmware has made refers to the old GUID, so a new entry is needed.
        if was_flashed && is_boot_medium {
            self.boot_first(table);
        }
        Ok(())
    }

    /// Puts the loader and `image` on the ESP, and makes the firmware start it. `network` is the text of the file
    /// [`disk_layout::esp::INITIAL_NETWORK`].
    pub(super) fn install(&self, table: &mut Table, image: &Uki, network: Option<&str>) -> Result<(), Error> {
        (self.report)(&format!("writing and verifying the image ({})", format_size(image.bytes().len() as u64)));
        let device = self.device_of(table, ESP)?;
        // With 4096-byte sectors, the default cluster size leaves too few clusters for FAT32, so use 4 KiB clusters.
        let sectors_per_cluster = (4096 / self.disk.sector_size).max(1).to_string();
        run("/usr/sbin/mkfs.fat", &["-F", "32", "-s", &sectors_per_cluster, "-n", disk_layout::esp::LABEL], &device)?;
        esp::fill(self.paths, &device, image, network)?;
        bios::write_boot_code(self.paths, self.disk, &mut self.open()?)?;
        let is_formatted = true;
        table.set_formatted(&[ESP], is_formatted);
        self.store(table)?;
        self.boot_first(table);
        Ok(())
    }

    /// Formats STATE and DATA, or a user volume, unless they are formatted.
    pub(super) fn format(&self, table: &mut Table) -> Result<(), Error> {
        // A disk that has STATE and DATA (`is_corten`) is a system disk, so any VOLUME partition on it is ignored.
        let parts = match table.find(VOLUME) {
            Some(volume) if !table.is_corten() => vec![(VOLUME, volume.name.as_str())],
            _ => vec![(STATE, "STATE"), (DATA, "DATA")],
        };
        let kinds: Vec<Guid> = parts.iter().map(|(kind, _)| *kind).collect();
        for (kind, label) in parts {
            if !table.is_formatted(kind) {
                let device = self.device_of(table, kind)?;
                (self.report)(&format!("formatting {} as {label}", device.display()));
                make_file_system(kind, label, &device, None)?;
            }
        }
        let is_formatted = true;
        table.set_formatted(&kinds, is_formatted);
        self.store(table).map(drop)
    }

    /// Formats a disk of an early version, which has one file system for both STATE and DATA and no partition table.
    pub(super) fn format_legacy(&self, device: &str) -> Result<(), Error> {
        (self.report)(&format!("formatting {device}, which was reset"));
        make_ext4(ext4::LEGACY_LABEL, &self.paths.at(device), None)
    }

    /// Puts the disk first in the firmware's boot order. A failure is only reported, because the disk can still be
    /// chosen in the firmware's menu.
    fn boot_first(&self, table: &Table) {
        let Some(partition) = table.find(ESP) else { return };
        let outcome = match Variables::open(self.paths) {
            Ok(Some(variables)) => variables.boot_first(partition, table.sector_size).map(Some),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        (self.report)(&match outcome {
            Ok(Some(())) => format!("{} is first in the firmware's boot order", self.disk.device),
            Ok(None) if bios::supports(self.disk) => format!(
                "a legacy BIOS has its own settings: make sure that {} is in its boot order, ahead of other systems",
                self.disk.device
            ),
            Ok(None) => "warning: the disk needs UEFI to boot, but the machine did not start through UEFI".to_owned(),
            Err(error) => format!("warning: failed to change the firmware's boot order: {error}"),
        });
    }

    /// Opens the disk for synchronous writes. This fails if the disk or one of its partitions is in use, for example
    /// because it is mounted. The exception is a disk of the running mirror, which the arrays always keep in use.
    fn open(&self) -> Result<File, Error> {
        let is_mirrored = super::mirror::has_member_on(self.paths, &self.disk.device);
        self.open_with(if is_mirrored { O_DSYNC } else { O_EXCL | O_DSYNC })
    }

    fn open_with(&self, flags: i32) -> Result<File, Error> {
        let path = self.paths.at(&self.disk.device);
        File::options().read(true).write(true).custom_flags(flags).open(&path).map_err(Error::at(&path))
    }

    /// Writes the table and returns the open disk.
    pub(super) fn store(&self, table: &Table) -> Result<File, Error> {
        let mut file = self.open()?;
        table.write(&mut file).map_err(Error::at(&self.paths.at(&self.disk.device)))?;
        Ok(file)
    }

    /// Returns the device that holds the contents of a partition, which on a mirror is the partition's array.
    pub(super) fn device_of(&self, table: &Table, kind: Guid) -> Result<PathBuf, Error> {
        match table.md_array(kind) {
            Some(array) => Ok(self.paths.at(array)),
            None => self.partition_of(table, kind),
        }
    }

    pub(super) fn partition_of(&self, table: &Table, kind: Guid) -> Result<PathBuf, Error> {
        if let Some(disk) = block::Disk::read(&self.disk.sysfs)
            && let Some(partition) = table.find(kind)
            && let Some(device) = disk.partition(partition.number)
        {
            return Ok(self.paths.at(device));
        }
        Err(Error::Unsuitable { disk: self.disk.device.clone(), reason: "lacks a partition of its table" })
    }
}

pub(super) fn random_guid() -> Guid {
    Guid::from_random(rand::random())
}

fn size_of(device: &Path) -> Result<u64, Error> {
    File::open(device).and_then(|mut file| file.seek(SeekFrom::End(0))).map_err(Error::at(device))
}

/// Formats a partition with XFS. It uses ext4 instead for STATE, for a partition that is too small for XFS, and if the
/// file system has to start with the files in `contents`.
pub(super) fn make_file_system(kind: Guid, label: &str, device: &Path, contents: Option<&Path>) -> Result<(), Error> {
    if kind == STATE || contents.is_some() || size_of(device)? < xfs::MIN_BYTES {
        return make_ext4(label, device, contents);
    }
    // Truncating the label is harmless, because a volume is found by the name of its partition.
    let label = label.get(..xfs::LABEL_BYTES).unwrap_or(label);
    // An XFS with smaller sectors could not be mounted once its array has a disk with 4096-byte sectors.
    let sectors: &[&str] = if device.to_string_lossy().starts_with("/dev/md") { &["-s", "size=4096"] } else { &[] };
    run(
        "/usr/sbin/mkfs.xfs",
        &[&["-q", "-f", "-L", label], sectors, xfs::MKFS_ARGUMENTS, xfs::DEVICE_ARGUMENTS].concat(),
        device,
    )
}

fn make_ext4(label: &str, device: &Path, contents: Option<&Path>) -> Result<(), Error> {
    // Lazy initialization of the inode tables and the journal keeps the first boot fast.
    let lazy = "lazy_itable_init=1,lazy_journal_init=1";
    // The percentage of blocks that is reserved for root.
    let reserved = if label == "DATA" { reserved_percent(size_of(device)?) } else { 1 }.to_string();
    let mut arguments = vec!["-q", "-F", "-t", "ext4", "-b", "4096", "-m", &reserved, "-L", label, "-E", lazy];
    let contents = contents.map(Path::to_string_lossy);
    if let Some(directory) = contents.as_deref() {
        arguments.extend(["-d", directory]);
    }
    run("/usr/sbin/mke2fs", &arguments, device)
}

/// Returns the type of a volume's file system, after running e2fsck on an ext4 that was not unmounted cleanly. XFS
/// replays its log when it is mounted; any further repair could lose files, and is left to their owner.
pub(super) fn prepare_mount(device: &Path) -> Result<&'static str, Error> {
    let mut head = vec![0; ext4::HEAD_BYTES];
    File::open(device).and_then(|file| file.read_exact_at(&mut head, 0)).map_err(Error::at(device))?;
    if xfs::is_xfs(&head) {
        return Ok("xfs");
    }
    match File::options().read(true).custom_flags(O_EXCL).open(device).map(drop) {
        // A pod still has the file system mounted, so it cannot be checked.
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
        Err(error) => return Err(Error::at(device)(error)),
        Ok(()) if ext4::is_clean(&head) => {}
        // Exit codes 1 and 2 report a repair.
        Ok(()) => run_up_to(2, "/usr/sbin/e2fsck", &["-p"], device)?,
    }
    Ok("ext4")
}

pub(super) fn run(program: &'static str, arguments: &[&str], device: &Path) -> Result<(), Error> {
    run_up_to(0, program, arguments, device)
}

/// Runs a program, taking exit codes up to `max_exit_code` for success.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn run_up_to(max_exit_code: i32, program: &'static str, arguments: &[&str], device: &Path) -> Result<(), Error> {
    let mut command = Command::new(program);
    command.args(arguments).arg(device);
    let output = daemon::child::run_blocking(command, TOOL_DEADLINE).map_err(Error::at(Path::new(program)))?;
    if output.status.code().is_some_and(|code| code <= max_exit_code) {
        return Ok(());
    }
    let output = format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    Err(Error::Tool { program, device: device.display().to_string(), output })
}
