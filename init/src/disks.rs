//! Finds STATE and DATA by partition type, checks them and mounts them. Formatting, unlocking and the
//! assembly of a mirror are left to machined.
//!
//! Until they are mounted, /var is a tmpfs and only the Maintenance target is accepted: a store or containers in memory
//! would be silently lost on reboot.

use crate::cmdline::Cmdline;
use crate::step::{Error, Outcome};
use disk_layout::mirror::{DATA_ARRAY, STATE_ARRAY, SUPERBLOCK_BYTES, SUPERBLOCK_OFFSET, Superblock};
use disk_layout::{DATA, DATA_MAPPING, LUKS_HEADER_BYTES, MIB, STATE, STATE_MAPPING, Table, ext4, variables, xfs};
use linux::block::{self, Disk};
use linux::mount::{self, MsFlags};
use linux::process::{Exit, run_tool};
use nix::errno::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const DATA_TARGET: &str = "/var";
const STATE_TARGET: &str = "/var/lib/corten";
const DATA_FLAGS: MsFlags = MsFlags::MS_NOATIME.union(MsFlags::MS_NODEV);
const LUKS_MAGIC: &[u8] = b"LUKS\xba\xbe";
const REPAIR_LOG: &str = "/var/log/xfs_repair.log";
const NO_DEVICES: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

/// The file systems of one installation, by device path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Volumes {
    Partitioned {
        disk: Disk,
        state: String,
        data: String,
        is_encrypted: bool,
    },
    /// The arrays of the mirror with this ID.
    Mirrored {
        id: u64,
    },
    /// Made by an earlier version, which kept STATE in a directory of DATA.
    Legacy {
        data: String,
    },
}

/// The outcome of the last attempt to mount the volumes.
#[derive(Debug, Default)]
pub enum Storage {
    /// Under the namespace driver, /var is a directory of the host.
    #[default]
    Provided,
    Mounted(Volumes),
    /// /var is a tmpfs, for this reason.
    Missing(String),
}

impl Storage {
    /// Mounts the volumes, or else a tmpfs. Having none yet is normal for a new machine, and not an error.
    pub fn mount(&mut self, cmdline: &Cmdline) -> Outcome {
        let (found, none) = if cmdline.is_maintenance {
            (Vec::new(), "none is used in this boot")
        } else {
            (scan(cmdline), "none is set up")
        };
        let (storage, outcome) = match choose(found).and_then(|found| found.map(mount_volumes).transpose()) {
            Ok(Some((storage, summary))) => (storage, Ok(summary)),
            Ok(None) => (Storage::Missing(none.to_owned()), Ok(none.to_owned())),
            Err(error) => (Storage::Missing(error.to_string()), Err(error)),
        };
        *self = storage;
        if self.missing().is_some() && !mount::is_mount_point(Path::new(DATA_TARGET))? {
            mount::mount_dir("tmpfs", Path::new(DATA_TARGET), "tmpfs", NO_DEVICES, Some("mode=0755"))?;
        }
        outcome
    }

    /// Returns the reason why /var is a tmpfs, if it is.
    pub fn missing(&self) -> Option<&str> {
        match self {
            Storage::Missing(reason) => Some(reason),
            Storage::Provided | Storage::Mounted(_) => None,
        }
    }
}

impl Volumes {
    fn data(&self) -> &str {
        match self {
            Volumes::Partitioned { data, .. } | Volumes::Legacy { data } => data,
            Volumes::Mirrored { .. } => DATA_ARRAY,
        }
    }

    fn state(&self) -> Option<&str> {
        match self {
            Volumes::Partitioned { state, .. } => Some(state),
            Volumes::Mirrored { .. } => Some(STATE_ARRAY),
            Volumes::Legacy { .. } => None,
        }
    }

    /// Returns the devices that hold the file systems of STATE and DATA; `None` while they are locked or not
    /// assembled.
    fn file_systems(&self, sys_block: &Path) -> Option<(Option<String>, String)> {
        let is_encrypted = match self {
            Volumes::Partitioned { is_encrypted, .. } => *is_encrypted,
            Volumes::Mirrored { .. } if !are_arrays_running(sys_block) => return None,
            // The array is asked instead of a partition table, because the table could be that of a stale disk.
            Volumes::Mirrored { .. } => head(STATE_ARRAY).starts_with(LUKS_MAGIC),
            Volumes::Legacy { .. } => false,
        };
        if is_encrypted {
            let mapping = |name| Some(linux::dm::find(sys_block, name)?.display().to_string());
            return Some((Some(mapping(STATE_MAPPING)?), mapping(DATA_MAPPING)?));
        }
        Some((self.state().map(str::to_owned), self.data().to_owned()))
    }

    /// Erases the unmounted volumes. The first write marks them as unformatted, so a power cut cannot leave half a
    /// machine. STATE holds the keys and is overwritten; DATA is too large for that, and is discarded. If it is
    /// encrypted, its key is destroyed with its header.
    pub fn erase(&self) -> io::Result<()> {
        match self {
            Volumes::Partitioned { disk, state, data, .. } => {
                let mut file = open_synchronous(&disk.device)?;
                let mut table = Table::read(&mut file, disk.sector_size, disk.size)?.ok_or(io::ErrorKind::NotFound)?;
                table.set_formatted(&[STATE, DATA], false);
                table.write(&mut file)?;
                let size = table.find(STATE).map_or(0, |partition| partition.size);
                overwrite(state, size)?;
                overwrite(data, LUKS_HEADER_BYTES)?;
            }
            Volumes::Mirrored { id } => erase_mirror(*id, &block::disks(Path::new("/sys/block")))?,
            Volumes::Legacy { data } => {
                let label = format!("{:\0<16}", ext4::LEGACY_RESET_LABEL);
                open_synchronous(data)?.write_all_at(label.as_bytes(), ext4::LABEL_OFFSET as u64)?;
            }
        }
        match block::discard(self.data(), MIB) {
            // Not every disk can discard, and no regular file can.
            Err(error) if !error.is(Errno::EOPNOTSUPP) && !error.is(Errno::ENOTTY) => Err(io::Error::other(error)),
            _ => Ok(()),
        }
    }
}

fn are_arrays_running(sys_block: &Path) -> bool {
    [STATE_ARRAY, DATA_ARRAY].into_iter().all(|device| linux::md::Array::new(sys_block, device).is_running())
}

/// Erases every disk of a mirror, including one that has dropped out of the arrays. All disks are marked as unformatted
/// before any is overwritten, and a disk that fails does not keep the others from being erased.
fn erase_mirror(id: u64, disks: &[Disk]) -> io::Result<()> {
    let with_tables = disks.iter().filter_map(|disk| Some((disk, read_table(disk)?)));
    let mut members: Vec<_> = with_tables.filter(|(_, table)| table.mirror_id() == Some(id)).collect();
    let mut outcome = Ok(());
    for (disk, table) in &mut members {
        table.set_formatted(&[STATE, DATA], false);
        outcome = outcome.and(open_synchronous(&disk.device).and_then(|mut file| table.write(&mut file)));
    }
    for (disk, table) in &members {
        outcome = outcome.and(overwrite_halves(disk, table));
    }
    outcome
}

/// Overwrites a mirrored disk's STATE, and its DATA up to the end of the LUKS header inside the array.
fn overwrite_halves(disk: &Disk, table: &Table) -> io::Result<()> {
    let find = |kind| table.find(kind).and_then(|partition| Some((disk.partition(partition.number)?, partition.size)));
    let ((state, state_bytes), (data, _)) = find(STATE).zip(find(DATA)).ok_or(io::ErrorKind::NotFound)?;
    overwrite(state, state_bytes)?;
    let mut superblock = vec![0; SUPERBLOCK_BYTES];
    File::open(data)?.read_exact_at(&mut superblock, SUPERBLOCK_OFFSET)?;
    let data_offset = Superblock::parse(&superblock).map_or(0, |superblock| superblock.data_offset);
    overwrite(data, data_offset.next_multiple_of(MIB) + LUKS_HEADER_BYTES)
}

fn read_table(disk: &Disk) -> Option<Table> {
    Table::read(&mut File::open(&disk.device).ok()?, disk.sector_size, disk.size).ok()?
}

fn open_synchronous(device: &str) -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(libc::O_DSYNC).open(device)
}

fn overwrite(device: &str, length: u64) -> io::Result<()> {
    let file = File::options().write(true).open(device)?;
    let zeroes = vec![0; MIB as usize];
    (0..length / MIB).try_for_each(|n| file.write_all_at(&zeroes, n * MIB))?;
    file.sync_all()
}

/// Accepts at most one installation: guessing could start a machine with another one's identity.
fn choose(mut found: Vec<Volumes>) -> Result<Option<Volumes>, Error> {
    if found.len() > 1 {
        let devices = found.iter().map(Volumes::data).collect::<Vec<_>>().join(" and ");
        return Err(Error::Other(format!("{devices} each hold the data of a Corten machine; remove all but one")));
    }
    Ok(found.pop())
}

fn scan(cmdline: &Cmdline) -> Vec<Volumes> {
    let disks = block::disks(Path::new("/sys/block"));
    let usable = disks.iter().filter(|disk| !disk.read_only && !disk.is_optical());
    let is_legacy = |device: &str| ext4::label(&head(device)) == Some(ext4::LEGACY_LABEL);
    let variable = std::fs::read(Path::new(variables::DIRECTORY).join(variables::BOOTED_PARTITION));
    let booted = match &cmdline.grub {
        Some(boot) => boot.partition.clone(),
        None => variables::text(&variable.unwrap_or_default()),
    };
    candidates(usable.map(|disk| (disk, read_table(disk))), &booted, is_legacy)
}

/// Lists the installations, or only that on the disk with the `booted` partition: a disk from another machine must not
/// keep this one from starting.
fn candidates<'a>(
    disks: impl Iterator<Item = (&'a Disk, Option<Table>)>,
    booted: &str,
    is_legacy: impl Fn(&str) -> bool,
) -> Vec<Volumes> {
    let mut own = Vec::new();
    let mut others = Vec::new();
    for (disk, table) in disks {
        let list = if table.as_ref().is_some_and(|table| table.has_partition(booted)) { &mut own } else { &mut others };
        list.extend(volumes_on(disk, table, &is_legacy));
    }
    // The disks of a mirror are one installation.
    others.dedup();
    if own.is_empty() { others } else { own }
}

fn volumes_on(disk: &Disk, table: Option<Table>, is_legacy: impl Fn(&str) -> bool) -> Vec<Volumes> {
    if let Some(table) = table.filter(Table::is_corten) {
        if let Some(id) = table.mirror_id() {
            return Vec::from_iter(table.is_formatted(DATA).then_some(Volumes::Mirrored { id }));
        }
        let device = |kind| disk.partition(table.find(kind)?.number).filter(|_| table.is_formatted(kind));
        let both = device(STATE).zip(device(DATA));
        let volumes = both.map(|(state, data)| Volumes::Partitioned {
            disk: disk.clone(),
            state: state.into(),
            data: data.into(),
            is_encrypted: table.is_encrypted(),
        });
        return Vec::from_iter(volumes);
    }
    let devices = std::iter::once(&disk.device).chain(disk.partitions.iter().map(|partition| &partition.device));
    devices.filter(|device| is_legacy(device)).map(|data| Volumes::Legacy { data: data.clone() }).collect()
}

/// Reads the start of a device. An unreadable one has no superblock.
fn head(device: &str) -> Vec<u8> {
    let mut head = vec![0; ext4::HEAD_BYTES];
    File::open(device).and_then(|file| file.read_exact_at(&mut head, 0)).map(|()| head).unwrap_or_default()
}

/// Mounts both volumes or neither, and returns the outcome with a summary.
fn mount_volumes(volumes: Volumes) -> Result<(Storage, String), Error> {
    let sys_block = Path::new("/sys/block");
    let Some((state, data)) = volumes.file_systems(sys_block) else {
        let summary = if matches!(volumes, Volumes::Mirrored { .. }) && !are_arrays_running(sys_block) {
            "the mirror is not assembled yet".to_owned()
        } else {
            format!("{} is encrypted and locked", volumes.data())
        };
        return Ok((Storage::Missing(summary.clone()), summary));
    };
    let is_xfs = xfs::is_xfs(&head(&data));
    let mut checked = String::new();
    // XFS has no check before a mount, which replays its log.
    for device in state.iter().chain((!is_xfs).then_some(&data)) {
        // Saves running e2fsck, which would look at the same fields and exit.
        if !ext4::is_clean(&head(device)) {
            check(device)?;
            checked = ", checked".to_owned();
        }
    }
    let target = Path::new(DATA_TARGET);
    if mount::is_mount_point(target)? {
        // Log files are still open on the tmpfs.
        mount::unmount(target, true)?;
    }
    if !is_xfs {
        // By default the reserved blocks are root's, and so any pod's. With a user that `runAsUser` cannot name, they
        // are left to the store and the other holders of CAP_SYS_RESOURCE.
        mount::mount_dir(&data, target, "ext4", DATA_FLAGS, Some("resuid=4294967294"))?;
    } else if mount_xfs(&data, target)? {
        checked += &format!(", repaired: files may be damaged or in /var/lost+found, see {REPAIR_LOG}");
    }
    if let Some(state) = &state {
        let flags = NO_DEVICES | MsFlags::MS_NOATIME | MsFlags::MS_NOEXEC;
        if let Err(error) = mount::mount_dir(state, Path::new(STATE_TARGET), "ext4", flags, None) {
            mount::unmount(target, true)?;
            return Err(Error::Other(format!("{state}: {error}")));
        }
    }
    let summary = format!("{}{checked}", volumes.data());
    Ok((Storage::Mounted(volumes), summary))
}

/// Mounts an XFS, with the quota that [`crate::reserve`] needs. Returns true if it had to be repaired first.
fn mount_xfs(device: &str, target: &Path) -> Result<bool, Error> {
    let mount = || mount::mount_dir(device, target, "xfs", DATA_FLAGS, Some("prjquota"));
    match mount() {
        // The kernel's codes for damaged metadata and for a wrong checksum.
        Err(error) if error.is(Errno::EUCLEAN) || error.is(Errno::EBADMSG) => {}
        mounted => return Ok(mounted.map(|()| false)?),
    }
    // It refuses if the log has changes that could not be replayed. Its option -L would throw them away.
    let (exit, output) = run_tool(&["/usr/sbin/xfs_repair", device])?;
    if exit != Exit::Code(0) {
        let end = output.lines().rev().take(8).collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>().join(" ");
        return Err(Error::Other(format!("xfs_repair {device} failed to repair the filesystem: {exit}: {end}")));
    }
    mount()?;
    // The console and the boot report tell of the repair even if this fails.
    let _ = std::fs::write(REPAIR_LOG, output);
    Ok(true)
}

fn check(device: &str) -> Result<(), Error> {
    // Exit codes: 0 clean, 1 repaired, 2 repaired and reboot advised (which only matters for a mounted root).
    match run_tool(&["/usr/sbin/e2fsck", "-p", device])? {
        (Exit::Code(0..=2), _) => Ok(()),
        (exit, output) => {
            Err(Error::Other(format!("e2fsck {device} failed to repair the filesystem: {exit}: {}", output.trim())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disk_layout::{ESP, IMAGE_BYTES};

    fn disk(device: &str) -> Disk {
        let partition = |number| block::Partition {
            sysfs: Default::default(),
            number,
            device: format!("{device}{number}"),
            size: MIB,
        };
        Disk {
            sysfs: Default::default(),
            device: device.into(),
            size: IMAGE_BYTES,
            sector_size: 512,
            read_only: false,
            partitions: (1..=3).map(partition).collect(),
        }
    }

    fn formatted() -> Table {
        let mut table = Table::image();
        table.set_formatted(&[STATE, DATA], true);
        table
    }

    #[test]
    fn only_formatted_volumes_are_found() {
        let cases = [
            (Some(formatted()), "", vec!["vda3"]),
            (Some(Table::image()), "", vec![]),
            (Some(Table::image()), "vda3", vec![]),
            (None, "", vec![]),
            (None, "vda", vec!["vda"]),
            (Some(Table { partitions: Vec::new(), ..formatted() }), "vda2", vec!["vda2"]),
        ];
        for (table, labelled, want) in cases {
            let found = volumes_on(&disk("vda"), table.clone(), |device| device == labelled);
            assert_eq!(found.iter().map(Volumes::data).collect::<Vec<_>>(), want, "{table:?} {labelled}");
        }
    }

    #[test]
    fn two_installations_are_refused() {
        let mut found = volumes_on(&disk("vda"), Some(formatted()), |_| false);
        assert_eq!(choose(found.clone()).unwrap().unwrap().state(), Some("vda2"));
        found.push(Volumes::Legacy { data: "vdb".into() });
        assert!(choose(found).unwrap_err().to_string().starts_with("vda3 and vdb each hold"));
    }

    #[test]
    fn the_data_on_the_booted_disk_wins() {
        let with_esp = |mut table: Table, guid| {
            table.partitions[0].guid = disk_layout::Guid(guid);
            Some(table)
        };
        let disks = [disk("vda"), disk("vdb"), disk("stick")];
        let tables = [with_esp(formatted(), 10), with_esp(formatted(), 11), with_esp(Table::image(), 12)];
        for (booted, want) in [(11, vec!["vdb3"]), (12, vec!["vda3", "vdb3"]), (13, vec!["vda3", "vdb3"])] {
            // systemd-boot writes capitals.
            let booted = disk_layout::Guid(booted).to_string().to_uppercase();
            let found = candidates(disks.iter().zip(tables.clone()), &booted, |_| false);
            assert_eq!(found.iter().map(Volumes::data).collect::<Vec<_>>(), want, "{booted}");
        }
    }

    #[test]
    fn encrypted_volumes_are_locked_until_both_are_mapped() {
        let sys_block = tempfile::tempdir().unwrap();
        let mut table = Table::image();
        table.set_encrypted();
        let volumes = volumes_on(&disk("vda"), Some(table.clone()), |_| false).remove(0);
        for (device, name) in [("dm-1", STATE_MAPPING), ("dm-2", DATA_MAPPING)] {
            assert_eq!(volumes.file_systems(sys_block.path()), None);
            std::fs::create_dir_all(sys_block.path().join(device).join("dm")).unwrap();
            std::fs::write(sys_block.path().join(device).join("dm/name"), name).unwrap();
        }
        assert_eq!(volumes.file_systems(sys_block.path()), Some((Some("/dev/dm-1".into()), "/dev/dm-2".into())));
        table.set_formatted(&[STATE, DATA], false);
        table.set_formatted(&[STATE, DATA], true);
        assert!(!table.is_encrypted(), "the mark has survived a reset");
    }

    fn mirrored(id: u64) -> Table {
        let mut table = formatted();
        table.set_mirror(id);
        table
    }

    #[test]
    fn a_mirror_is_one_installation_whose_halves_are_never_mounted() {
        let disks = [disk("vda"), disk("vdb")];
        for (ids, installations) in [([1, 1], 1), ([1, 2], 2)] {
            let found = candidates(disks.iter().zip(ids.map(|id| Some(mirrored(id)))), "", |_| false);
            assert_eq!(found.len(), installations);
            assert_eq!(found[0].file_systems(tempfile::tempdir().unwrap().path()), None);
        }
    }

    #[test]
    fn a_reset_erases_both_disks_of_the_mirror_and_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let disks = ["vda", "vdb", "vdc"].map(|name| disk(dir.path().join(name).to_str().unwrap()));
        for (disk, id) in disks.iter().zip([1, 2, 1]) {
            let mut file = File::create_new(&disk.device).unwrap();
            file.set_len(disk.size).unwrap();
            mirrored(id).write(&mut file).unwrap();
            disk.partitions.iter().for_each(|partition| std::fs::write(&partition.device, [1; 8192]).unwrap());
        }
        erase_mirror(1, &disks).unwrap();
        for (disk, is_kept) in disks.iter().zip([false, true, false]) {
            let table = read_table(disk).unwrap();
            assert_eq!(table.is_formatted(DATA), is_kept);
            for kind in [STATE, DATA] {
                assert_eq!(head(disk.partition(table.find(kind).unwrap().number).unwrap())[0] == 1, is_kept);
            }
        }
    }

    #[test]
    fn erasing_keeps_the_esp() {
        let dir = tempfile::tempdir().unwrap();
        let disk = disk(dir.path().join("vda").to_str().unwrap());
        let mut file = File::create_new(&disk.device).unwrap();
        file.set_len(disk.size).unwrap();
        formatted().write(&mut file).unwrap();
        disk.partitions.iter().for_each(|partition| std::fs::write(&partition.device, "secret").unwrap());
        volumes_on(&disk, Some(formatted()), |_| false)[0].erase().unwrap();
        let table = Table::read(&mut file, 512, disk.size).unwrap().unwrap();
        assert_eq!([ESP, STATE, DATA].map(|kind| table.is_formatted(kind)), [true, false, false]);
        let kept = disk.partitions.iter().map(|p| std::fs::read(&p.device).unwrap().starts_with(b"secret"));
        assert_eq!(kept.collect::<Vec<_>>(), [true, false, false]);
    }
}
