//! Finds the data disk or formats a blank one, checks it, and mounts it on /var.
//!
//! A disk with foreign data is never formatted. Without a usable data disk, /var is a tmpfs so that machined can report
//! the problem, and only the Maintenance target is accepted: a store or containers in memory would be silently lost on
//! reboot.
//!
//! A reset relabels the data disk with a single sector write after all processes have exited. The next boot formats it.

use crate::console::Console;
use crate::step::{Error, Outcome};
use linux::mount::{self, MsFlags};
use linux::process::{Exit, run_tool};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

const LABEL: &str = "CORTEN-DATA";
/// Label that marks the disk for formatting at the next boot.
const RESET_LABEL: &str = "CORTEN-RESET";
const TARGET: &str = "/var";
/// Bytes at each end of a disk that must be zero for it to count as blank. This covers partition tables and file system
/// and RAID signatures.
const PROBE_BYTES: u64 = 1024 * 1024;
/// Smaller disks are not formatted, as they have no room for container images.
const MIN_DISK_BYTES: u64 = 1 << 30;
/// Byte offset of the volume label in an ext4 file system.
const LABEL_OFFSET: u64 = 1024 + 120;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    /// Our data file system.
    Data,
    /// Our data file system, marked for formatting by a reset.
    Reset,
    /// All zeroes in the probed ranges.
    Blank,
    /// Foreign data, or a device that is busy or unreadable.
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Disk {
    name: String,
    size: u64,
    read_only: bool,
    is_partition: bool,
    has_partitions: bool,
    content: Content,
}

#[derive(Debug, PartialEq, Eq)]
enum Choice {
    Use(String),
    Format(String),
    None(String),
}

/// Mounts the data disk. On failure, stores the reason in `data_error` and mounts a tmpfs instead.
pub fn mount_data(console: &mut Console, data_error: &mut Option<String>) -> Outcome {
    let outcome = find_and_mount(console);
    if let Err(error) = &outcome {
        *data_error = Some(error.to_string());
        mount::mount(
            Some("tmpfs"),
            Path::new(TARGET),
            Some("tmpfs"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some("mode=0755"),
        )?;
    }
    outcome
}

fn find_and_mount(console: &mut Console) -> Outcome {
    let (name, made) = match choose(&scan()) {
        Choice::Use(name) => (name, false),
        Choice::Format(name) => {
            console.line(&format!("data disk: {name} is blank or was reset, formatting it"));
            (name, true)
        }
        Choice::None(reason) => return Err(Error::Other(reason)),
    };
    let device = device_of(&name);
    let checked = if made {
        format(&device)?;
        ", new"
    } else if is_clean(&device) {
        ""
    } else {
        check(&device)?;
        ", checked"
    };
    mount::mount(Some(&device), Path::new(TARGET), Some("ext4"), MsFlags::MS_NOATIME | MsFlags::MS_NODEV, None)?;
    Ok(format!("{device}{checked}"))
}

/// Selects the labelled disk, else a reset one, else a blank one. Pure.
fn choose(disks: &[Disk]) -> Choice {
    let writable: Vec<&Disk> = disks.iter().filter(|disk| !disk.read_only).collect();
    let ours: Vec<&str> = writable.iter().filter(|d| d.content == Content::Data).map(|d| d.name.as_str()).collect();
    match ours[..] {
        [one] => return Choice::Use(one.to_owned()),
        [] => {}
        _ => return Choice::None(format!("{} are all labelled {LABEL}; remove all but one", ours.join(", "))),
    }
    let reset = |d: &&&Disk| d.content == Content::Reset;
    let blank =
        |d: &&&Disk| d.content == Content::Blank && !d.is_partition && !d.has_partitions && d.size >= MIN_DISK_BYTES;
    match writable.iter().find(reset).or_else(|| writable.iter().find(blank)) {
        Some(disk) => Choice::Format(disk.name.clone()),
        None => Choice::None(format!(
            "no disk is labelled {LABEL} and none of {} is blank and at least {} MiB",
            if disks.is_empty() {
                "no disks".to_owned()
            } else {
                disks.iter().map(|d| d.name.as_str()).collect::<Vec<_>>().join(", ")
            },
            MIN_DISK_BYTES >> 20
        )),
    }
}

fn scan() -> Vec<Disk> {
    let Ok(entries) = std::fs::read_dir("/sys/class/block") else { return Vec::new() };
    let mut names: Vec<String> = entries.flatten().filter_map(|e| e.file_name().into_string().ok()).collect();
    names.sort();
    names.retain(|name| !["loop", "ram", "zram", "sr", "fd", "nbd"].iter().any(|kind| name.starts_with(kind)));
    names.iter().filter_map(|name| examine(name)).collect()
}

fn examine(name: &str) -> Option<Disk> {
    let dir = Path::new("/sys/class/block").join(name);
    let number = |file: &str| std::fs::read_to_string(dir.join(file)).ok()?.trim().parse::<u64>().ok();
    let size = number("size")?.checked_mul(512).filter(|size| *size > 0)?;
    let children = std::fs::read_dir(&dir).ok()?.flatten();
    let has_partitions = children.map(|e| e.path()).any(|path| path.join("partition").exists());
    let in_use = std::fs::read_dir(dir.join("holders")).is_ok_and(|mut holders| holders.next().is_some());
    let content = if in_use { Content::Other } else { content(&device_of(name), size).unwrap_or(Content::Other) };
    Some(Disk {
        name: name.to_owned(),
        size,
        read_only: number("ro") == Some(1),
        is_partition: dir.join("partition").exists(),
        has_partitions,
        content,
    })
}

fn content(device: &str, size: u64) -> std::io::Result<Content> {
    let mut file = File::open(device)?;
    let mut head = Vec::new();
    (&mut file).take(PROBE_BYTES).read_to_end(&mut head)?;
    match label(&head) {
        Some(LABEL) => return Ok(Content::Data),
        Some(RESET_LABEL) => return Ok(Content::Reset),
        _ => {}
    }
    if head.iter().any(|byte| *byte != 0) {
        return Ok(Content::Other);
    }
    let mut tail = Vec::new();
    file.seek(SeekFrom::Start(size.saturating_sub(PROBE_BYTES)))?;
    file.take(PROBE_BYTES).read_to_end(&mut tail)?;
    Ok(if tail.iter().all(|byte| *byte == 0) { Content::Blank } else { Content::Other })
}

/// Returns the device path of the mounted data disk.
pub fn mounted() -> Option<String> {
    let mounts = mount::mounted().ok()?;
    mounts.into_iter().find(|m| m.target == Path::new(TARGET) && m.fstype == "ext4").map(|m| m.source)
}

/// Marks an unmounted disk for formatting at the next boot. The write touches one sector, so it is atomic on power
/// loss.
pub fn mark_for_reset(device: &str) -> std::io::Result<()> {
    let mut name = [0; 16];
    name[..RESET_LABEL.len()].copy_from_slice(RESET_LABEL.as_bytes());
    let file = File::options().write(true).open(device)?;
    file.write_all_at(&name, LABEL_OFFSET)?;
    file.sync_all()
}

/// Reads the label of the ext4 superblock at byte 1024. The magic is at offset 56, the 16-byte volume name at 120.
fn label(head: &[u8]) -> Option<&str> {
    let superblock = head.get(1024..2048)?;
    if superblock[56..58] != [0x53, 0xEF] {
        return None;
    }
    let name = &superblock[120..136];
    let end = name.iter().position(|byte| *byte == 0).unwrap_or(name.len());
    std::str::from_utf8(&name[..end]).ok()
}

/// Returns true if the file system was cleanly unmounted. This saves running e2fsck, which would check the same two
/// fields and exit.
fn is_clean(device: &str) -> bool {
    let mut head = Vec::new();
    let read = File::open(device).and_then(|file| file.take(2048).read_to_end(&mut head));
    read.is_ok() && clean_superblock(&head)
}

/// The state is at 58 in the superblock (1 is valid), the incompatible features at 96 (4 is "needs recovery").
fn clean_superblock(head: &[u8]) -> bool {
    const RECOVER: u8 = 4;
    head.get(1024..2048).is_some_and(|superblock| superblock[58..60] == [1, 0] && superblock[96] & RECOVER == 0)
}

/// Converts a sysfs name, in which `!` stands for `/`, to a device path.
fn device_of(name: &str) -> String {
    format!("/dev/{}", name.replace('!', "/"))
}

fn format(device: &str) -> Result<(), Error> {
    // Lazy initialization of the inode tables and the journal keeps the first boot fast.
    let argv = [
        "/usr/sbin/mke2fs",
        "-q",
        "-F",
        "-t",
        "ext4",
        "-m",
        "1",
        "-L",
        LABEL,
        "-E",
        "lazy_itable_init=1,lazy_journal_init=1",
        device,
    ];
    match run_tool(&argv)? {
        (Exit::Code(0), _) => Ok(()),
        (exit, output) => Err(Error::Other(format!("mke2fs {device}: {exit}: {}", output.trim()))),
    }
}

fn check(device: &str) -> Result<(), Error> {
    // Exit codes: 0 clean, 1 repaired, 2 repaired and reboot advised (which only matters for a mounted root).
    match run_tool(&["/usr/sbin/e2fsck", "-p", device])? {
        (Exit::Code(0..=2), _) => Ok(()),
        (exit, output) => {
            Err(Error::Other(format!("e2fsck {device} failed to repair the file system: {exit}: {}", output.trim())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(name: &str, content: Content) -> Disk {
        Disk { name: name.into(), size: 8 << 30, read_only: false, is_partition: false, has_partitions: false, content }
    }

    #[test]
    fn the_labelled_disk_wins_and_data_is_never_formatted() {
        use Content::{Blank, Data, Other, Reset};
        let use_ = |name: &str| Choice::Use(name.into());
        let partition = |name, content| Disk { is_partition: true, ..disk(name, content) };
        let cases = [
            (vec![disk("vda", Blank), disk("vdb", Data)], use_("vdb")),
            (vec![disk("vda", Other), partition("vda2", Data)], use_("vda2")),
            (vec![disk("vda", Other), disk("vdb", Blank), disk("vdc", Blank)], Choice::Format("vdb".into())),
            (vec![disk("vda", Blank), partition("vdb1", Reset)], Choice::Format("vdb1".into())),
            (vec![disk("vda", Reset), disk("vdb", Data)], use_("vdb")),
        ];
        for (disks, want) in cases {
            assert_eq!(choose(&disks), want, "{disks:?}");
        }
        let refused = [
            vec![],
            vec![disk("vda", Other)],
            vec![partition("vda1", Blank)],
            vec![Disk { has_partitions: true, ..disk("vda", Blank) }],
            vec![Disk { size: MIN_DISK_BYTES - 1, ..disk("vda", Blank) }],
            vec![Disk { read_only: true, ..disk("vda", Data) }],
            vec![disk("vda", Data), disk("vdb", Data)],
        ];
        for disks in refused {
            assert!(matches!(choose(&disks), Choice::None(_)), "{disks:?}");
        }
    }

    #[test]
    fn the_label_is_read_from_the_superblock() {
        let mut head = vec![0; 4096];
        assert_eq!(label(&head), None);
        head[1024 + 56..1024 + 58].copy_from_slice(&[0x53, 0xEF]);
        head[1024 + 120..1024 + 131].copy_from_slice(LABEL.as_bytes());
        assert_eq!(label(&head), Some(LABEL));
        assert_eq!(label(&head[..1500]), None);
        assert!(!clean_superblock(&head));
        head[1024 + 58] = 1;
        assert!(clean_superblock(&head));
        head[1024 + 96] = 4;
        assert!(!clean_superblock(&head));
    }

    #[test]
    fn only_a_disk_with_zero_ends_is_blank() {
        let path = std::env::temp_dir().join(format!("corten-disk-{}", std::process::id()));
        let name = path.to_str().unwrap();
        let size = 8 * PROBE_BYTES;
        let write = |at: u64, bytes: &[u8]| {
            let file = File::options().write(true).create(true).truncate(true).open(&path).unwrap();
            file.set_len(size).unwrap();
            file.write_all_at(bytes, at).unwrap();
        };
        write(0, &[]);
        assert_eq!(content(name, size).unwrap(), Content::Blank);
        for at in [0, 510, PROBE_BYTES - 1, size - 1, size - 512] {
            write(at, &[0x55]);
            assert_eq!(content(name, size).unwrap(), Content::Other, "{at}");
        }
        write(1024 + 56, &[0x53, 0xEF]);
        mark_for_reset(name).unwrap();
        assert_eq!(content(name, size).unwrap(), Content::Reset);
        std::fs::remove_file(&path).unwrap();
    }
}
