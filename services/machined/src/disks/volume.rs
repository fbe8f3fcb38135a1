//! Reads a file from a volume that is known by its label.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;

use linux::mount::MsFlags;

use super::esp::Mounted;
use super::{Error, inventory};
use crate::machine::Paths;

/// Enough for the superblocks that hold labels.
const HEAD_BYTES: u64 = 64 << 10;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Ignores the case of the label, since FAT and ISO 9660 tools often force upper case.
pub(super) fn read(paths: &Paths, label: &str, name: &str) -> Result<Option<(String, String)>, Error> {
    let labelled = |device: &String, size: u64| {
        // Without O_NONBLOCK, opening a CD drive closes its tray. A device that cannot be read has no label.
        let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(paths.at(device)).ok()?;
        let ends = inventory::read_ends(&file, size.min(HEAD_BYTES), 0).ok()?;
        let (fstype, found) = ends.label()?;
        found.eq_ignore_ascii_case(label).then(|| (device.clone(), fstype))
    };
    // A hybrid ISO image has the label on the disk and on a partition.
    let on_disk = |disk: linux::block::Disk| {
        let partitions = disk.partitions.iter().filter_map(|partition| labelled(&partition.device, partition.size));
        labelled(&disk.device, disk.size).map_or_else(|| partitions.collect(), |whole| vec![whole])
    };
    let volumes: Vec<_> = inventory::devices(paths).into_iter().flat_map(on_disk).collect();
    let (device, fstype) = match &volumes[..] {
        [] => return Ok(None),
        [volume] => volume,
        [(first, _), (second, _), ..] => return Err(Error::SameLabel(first.clone(), second.clone(), label.to_owned())),
    };
    let mounted = Mounted::new(paths, &paths.at(device), fstype, MsFlags::MS_RDONLY | MsFlags::MS_NODEV)?;
    let (place, mut text) = (format!("{device}:{name}"), String::new());
    let read =
        File::open(mounted.0.join(name)).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text));
    let read = read
        .and_then(|n| if n as u64 > MAX_FILE_BYTES { Err(std::io::ErrorKind::FileTooLarge.into()) } else { Ok(()) });
    read.map_err(Error::at(place.as_ref()))?;
    Ok(Some((place, text)))
}
