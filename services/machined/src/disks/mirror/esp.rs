//! Keeps the EFI system partitions (ESPs) of a mirror equal. They are not an array, because the boot loader writes to
//! the one that it has started from.
//!
//! machined changes one ESP, normally the one that has booted, and then copies its files to the other. An image on
//! trial has no tries left on either disk, and only starts because of a one-shot EFI variable. A failed image is
//! therefore not tried again from the other disk.
#![expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::sync::Arc;

use daemon::fs::WriteOptions;
use disk_layout::{ESP, MIB, Table, bios, esp};
use linux::mount::{self, MsFlags};

use super::{is_running, own_disks};
use crate::disks::bios::check_disk;
use crate::disks::efi::Variables;
use crate::disks::esp::Mounted;
use crate::disks::loader::TRIAL_LOADER;
use crate::disks::uki::Uki;
use crate::disks::write::Writer;
use crate::disks::{Error, exclusively, inventory, plan};
use crate::host::files;
use crate::machine::{Machine, Paths};

const LOADER: &str = arch::NATIVE.efi.loader;
/// The directories that are copied. Firmware may keep files of its own elsewhere on an ESP.
const DIRECTORIES: [&str; 3] = ["EFI/BOOT", "EFI/Linux", "loader"];
/// The files that belong to one disk. A copy of the request for a trial would let a failed image start a second time.
const NOT_COPIED: [&str; 3] = [TRIAL_LOADER, bios::TRIAL, "loader/random-seed"];
/// A file with the reason why the last copy has failed.
const ERROR_FILE: &str = "/run/corten/mirror-esp-error";

pub(crate) fn last_error(paths: &Paths) -> Option<String> {
    fs::read_to_string(paths.at(ERROR_FILE)).ok()
}

/// Runs blocking work that changes the ESP, and then calls [`synchronize`]. Even work that fails may have changed it.
pub(in crate::disks) async fn change<T: Send + 'static>(
    machine: &Arc<Machine>,
    work: impl FnOnce(&Machine) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    exclusively(machine, move |machine| {
        let outcome = work(machine);
        synchronize(machine);
        outcome
    })
    .await
}

/// Copies the ESP to the other disk, if the system disk is mirrored. A failure is only reported, because a failing disk
/// must not prevent an upgrade.
pub(in crate::disks) fn synchronize(machine: &Machine) {
    let paths = &machine.paths;
    if !is_running(paths) {
        return;
    }
    let noted = match copy_to_members(machine) {
        Ok(()) => files::remove(&paths.at(ERROR_FILE)),
        Err(error) => {
            machine.console_warn(&format!("mirror: a disk may be unable to boot: {error}"));
            files::replace(&paths.at(ERROR_FILE), error.to_string().as_bytes(), WriteOptions::PUBLIC)
        }
    };
    if let Err(error) = noted {
        tracing::warn!("{error}");
    }
}

fn copy_to_members(machine: &Machine) -> Result<(), Error> {
    let paths = &machine.paths;
    let disks = inventory::scan(paths)?;
    let Some(source) = plan::data_disks(&disks).pop() else { return Ok(()) };
    // A machine that boots from the network has no ESP.
    let Some(table) = source.table().filter(|table| table.is_formatted(ESP)) else { return Ok(()) };
    let report = |step: &str| machine.console_info(&format!("mirror: {step}"));
    let from = Writer { paths, disk: &source.block, report: &report };
    // This reports a source that cannot boot, even if there is no other disk.
    drop(mount_source(&from, table)?);
    let mut tables = vec![table];
    for (disk, other) in own_disks(&disks) {
        if disk.is_in_use && disk.block != source.block {
            copy(&from, table, &Writer { disk: &disk.block, ..from }, &mut other.clone())?;
            tables.push(other);
        }
    }
    add_boot_entries(paths, &tables)
}

/// Gives each disk an entry in the firmware's boot order.
fn add_boot_entries(paths: &Paths, tables: &[&Table]) -> Result<(), Error> {
    let Some(variables) = Variables::open(paths)? else { return Ok(()) };
    let esps: Vec<_> = tables.iter().filter_map(|table| Some((table.find(ESP)?, table.sector_size))).collect();
    variables.boot_mirror(&esps)
}

/// Restores the entry that an installation on one disk has taken from the other. The monitor tries again later.
pub(super) fn add_boot_entries_or_warn(writer: &Writer<'_>, tables: &[&Table]) {
    if let Err(error) = add_boot_entries(writer.paths, tables) {
        (writer.report)(&format!("warning: failed to put both disks in the firmware's boot order: {error}"));
    }
}

/// Makes the ESP of the disk `to` equal to that of the disk `from`, unless `from` has none.
pub(super) fn copy(from: &Writer<'_>, from_table: &Table, to: &Writer<'_>, to_table: &mut Table) -> Result<(), Error> {
    if !from_table.is_formatted(ESP) {
        return Ok(());
    }
    check_disk(to.paths, to.disk)?;
    let source = mount_source(from, from_table)?;
    // An ESP without a loader is new, or an interrupted copy may have damaged its file system.
    let has_loader = to_table.is_formatted(ESP)
        && mount_esp(to, to_table, "target", MsFlags::MS_RDONLY)
            .is_ok_and(|target| target.path().join(LOADER).exists());
    if !has_loader {
        let image = match source.read_optional(esp::SLOT_A)? {
            Some(image) => image,
            None => source.read_optional(esp::SLOT_B)?.ok_or(Error::Slots("its disk has no good slot"))?,
        };
        to.install(to_table, &Uki::check(image)?, None)?;
        add_boot_entries_or_warn(to, &[from_table, &*to_table]);
    }
    let compare = || -> Result<Changes, Error> {
        let target = mount_esp(to, to_table, "target", MsFlags::MS_RDONLY)?;
        Changes::between(source.path(), target.path()).map_err(Error::at(target.path()))
    };
    let changes = compare()?;
    // FAT has no journal, so it is mounted for writing only if there is something to write.
    if changes.is_empty() {
        return Ok(());
    }
    (to.report)(&format!("copying the boot files to {}", to.disk.device));
    let target = mount_esp(to, to_table, "target", MsFlags::MS_NOATIME)?;
    changes.apply(target.path()).map_err(Error::at(target.path()))?;
    // Unmounting drops the cached pages, so the comparison reads the disk.
    drop(target);
    if compare()?.is_empty() { Ok(()) } else { Err(Error::ReadBack("the copy of the EFI system partition")) }
}

fn mount_source(disk: &Writer<'_>, table: &Table) -> Result<Mounted, Error> {
    let source = mount_esp(disk, table, "source", MsFlags::MS_RDONLY)?;
    if !source.path().join(LOADER).exists() {
        return Err(Error::Unsuitable { disk: disk.disk.device.clone(), reason: "has no boot loader" });
    }
    Ok(source)
}

fn mount_esp(disk: &Writer<'_>, table: &Table, name: &str, flags: MsFlags) -> Result<Mounted, Error> {
    let device = disk.partition_of(table, ESP)?;
    let target = disk.paths.at("/run/corten/install").join(name);
    mount::mount_dir(&device.to_string_lossy(), &target, "vfat", flags | MsFlags::MS_NOEXEC, None)?;
    Ok(Mounted(target))
}

/// Lists the files that are copied, relative to `root`. Names that end in `.new` are those of unverified images.
fn list(root: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    let mut pending: Vec<String> = DIRECTORIES.map(str::to_owned).to_vec();
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(format!("{name}/{}", entry?.file_name().to_string_lossy()));
            }
        } else if path.try_exists()?
            && !name.ends_with(".new")
            && !NOT_COPIED.iter().any(|other| other.eq_ignore_ascii_case(&name))
        {
            found.push(name);
        }
    }
    Ok(found)
}

/// The changes that make one ESP equal to another.
///
/// They hold everything that is needed from the source. The target cannot boot while it is changed, so a source disk
/// that failed in that time would leave the machine without a boot loader.
#[derive(Default)]
struct Changes {
    removed: Vec<String>,
    /// The old and the new name of each file.
    renamed: Vec<(String, String)>,
    /// The name and the contents of each file. The loader is not among them.
    written: Vec<(String, Vec<u8>)>,
    loader: Vec<u8>,
    is_loader_different: bool,
}

impl Changes {
    fn between(source: &Path, target: &Path) -> io::Result<Changes> {
        let is_same = |name: &str, other: &str| has_same_contents(&source.join(name), &target.join(other));
        let is_loader = |name: &String| name.eq_ignore_ascii_case(LOADER);
        let mut changes = Changes {
            loader: fs::read(source.join(LOADER))?,
            is_loader_different: !is_same(LOADER, LOADER)?,
            ..Changes::default()
        };
        let mut surplus = list(target)?;
        surplus.retain(|name| !is_loader(name));
        let mut missing = Vec::new();
        for name in list(source)?.into_iter().filter(|name| !is_loader(name)) {
            if is_same(&name, &name)? {
                surplus.retain(|other| !other.eq_ignore_ascii_case(&name));
            } else {
                missing.push(name);
            }
        }
        // An image is renamed when its slot becomes good or spare, and then need not be copied again.
        for old in surplus {
            let mut new_name = None;
            for (index, name) in missing.iter().enumerate() {
                let is_free = Path::new(name).parent() == Path::new(&old).parent() && !target.join(name).exists();
                if is_free && is_same(name, &old)? {
                    new_name = Some(index);
                }
            }
            match new_name {
                Some(index) => changes.renamed.push((old, missing.swap_remove(index))),
                None => changes.removed.push(old),
            }
        }
        for name in missing {
            let contents = fs::read(source.join(&name))?;
            changes.written.push((name, contents));
        }
        // A request for a trial stays behind if the BIOS has started the other disk instead. GRUB would follow it
        // whenever this disk boots, even if its slot holds a failed or an older image by then.
        if target.join(bios::TRIAL).try_exists()? {
            changes.removed.insert(0, bios::TRIAL.to_owned());
        }
        Ok(changes)
    }

    fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.renamed.is_empty() && self.written.is_empty() && !self.is_loader_different
    }

    /// The loader is removed first and written last. Firmware goes on to the next disk if an ESP has no loader, but not
    /// if it has a loader without an image.
    fn apply(self, target: &Path) -> io::Result<()> {
        let sync = || -> io::Result<()> { Ok(nix::unistd::syncfs(File::open(target)?)?) };
        fs::remove_file(target.join(LOADER))?;
        sync()?;
        for name in &self.removed {
            fs::remove_file(target.join(name))?;
        }
        for (old, new) in &self.renamed {
            fs::rename(target.join(old), target.join(new))?;
        }
        for (name, contents) in &self.written {
            write_file(&target.join(name), contents)?;
        }
        sync()?;
        write_file(&target.join(LOADER), &self.loader)?;
        sync()
    }
}

fn write_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    fs::write(path, contents)
}

/// Returns false if `other` does not exist.
fn has_same_contents(one: &Path, other: &Path) -> io::Result<bool> {
    if !other.try_exists()? || fs::metadata(one)?.len() != fs::metadata(other)?.len() {
        return Ok(false);
    }
    let open = |path: &Path| File::open(path).map(|file| BufReader::with_capacity(MIB as usize, file));
    let (mut one, mut other) = (open(one)?, open(other)?);
    loop {
        let (left, right) = (one.fill_buf()?, other.fill_buf()?);
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes an ESP with a loader and these files, each given as `NAME=CONTENTS`.
    fn esp_with(files: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for file in format!("{LOADER}=loader {files}").split(' ') {
            let (name, contents) = file.split_once('=').unwrap();
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        root
    }

    #[test]
    fn a_copy_gets_the_slots_and_the_addon_but_nothing_of_a_trial() {
        let source = esp_with(
            "EFI/Linux/a+0.efi=1 EFI/Linux/b.efi=2 loader/addons/x=3 \
             EFI/Linux/a.new=4 EFI/BOOT/TRIAL.EFI=5 EFI/OEM/y=6 loader/trial.env=9",
        );
        for before in [
            "EFI/Linux/a.efi=1 EFI/Linux/b+0.efi=2",
            "EFI/Linux/a.efi=1 EFI/Linux/b+0.efi=9",
            "EFI/Linux/a.efi=2",
            "EFI/Linux/a+0.efi=2 EFI/Linux/b.efi=1 loader/addons/x=3",
            "EFI/Linux/a+0.efi=1 EFI/Linux/b.efi=2 loader/addons/x=3 loader/addons/old=7",
            "EFI/Linux/a+0.efi=1 EFI/Linux/b.efi=2 loader/addons/x=3 loader/trial.env=8",
        ] {
            let target = esp_with(before);
            let changes = Changes::between(source.path(), target.path()).unwrap();
            assert!(!changes.is_empty(), "{before}");
            changes.apply(target.path()).unwrap();
            assert!(Changes::between(source.path(), target.path()).unwrap().is_empty(), "{before}");
            assert_eq!(fs::read(target.path().join("EFI/Linux/b.efi")).unwrap(), b"2");
            for name in ["EFI/Linux/a.new", TRIAL_LOADER, bios::TRIAL, "EFI/OEM/y"] {
                assert!(!target.path().join(name).exists(), "{name}");
            }
        }
    }

    #[test]
    fn a_copy_that_has_begun_does_not_need_its_source() {
        let source = esp_with("EFI/Linux/a.efi=1 EFI/Linux/b+0.efi=2");
        let target = esp_with("EFI/Linux/a.efi=1");
        let changes = Changes::between(source.path(), target.path()).unwrap();
        drop(source);
        changes.apply(target.path()).unwrap();
        assert_eq!(fs::read(target.path().join("EFI/Linux/b+0.efi")).unwrap(), b"2");
        assert_eq!(fs::read(target.path().join(LOADER)).unwrap(), b"loader");
    }
}
