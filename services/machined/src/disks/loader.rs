//! Upgrades the boot loader on the EFI system partition (ESP). Each system image carries its own loader in a PE
//! section.
//!
//! An upgrade boots the new image once, on trial. For that boot the firmware starts a copy of the image's loader. The
//! copy replaces the installed loader only if the system that it has started passes the trial. In case a power cut
//! interrupts the replacement, the firmware has a second boot entry that directly starts the image that is known to
//! work.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use super::Error;
use crate::host::files;

const INSTALLED: &str = arch::NATIVE.efi.loader;
/// The copy on the ESP that the firmware starts for a trial.
pub(super) const TRIAL_LOADER: &str = "EFI/BOOT/TRIAL.EFI";
/// A limit that is far above the size of an image's headers, and of a loader.
const MAX_BYTES: usize = 4 << 20;

/// The boot loader of an image.
pub(super) struct Loader(Vec<u8>);

impl Loader {
    /// Reads the loader of an image without loading the whole image. Returns `None` for older images, which have none.
    pub(super) fn of(image: &Path) -> Result<Option<Loader>, Error> {
        let file = File::open(image).map_err(Error::at(image))?;
        let mut head = Vec::new();
        (&file).take(MAX_BYTES as u64).read_to_end(&mut head).map_err(Error::at(image))?;
        let Some(place) = pe::locate(&head, pe::LOADER) else { return Ok(None) };
        if place.len() > MAX_BYTES {
            return Err(Error::Image("has a boot loader of more than 4 MiB"));
        }
        let mut bytes = vec![0; place.len()];
        file.read_exact_at(&mut bytes, place.start as u64).map_err(Error::at(image))?;
        pe::Program::parse(&bytes).map_err(|_| Error::Image("has a boot loader that is not an EFI program"))?;
        Ok(Some(Loader(bytes)))
    }

    pub(super) fn is_installed(&self, esp: &Path) -> bool {
        fs::read(esp.join(INSTALLED)).is_ok_and(|installed| installed == self.0)
    }

    /// Writes the copy for a trial.
    pub(super) fn stage(&self, esp: &Path) -> Result<(), Error> {
        self.write(&esp.join(TRIAL_LOADER))
    }

    pub(super) fn install(&self, esp: &Path) -> Result<(), Error> {
        self.write(&esp.join(INSTALLED))
    }

    /// Overwrites the file in place, since a power cut during a rename on FAT can leave two names with shared clusters.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    fn write(&self, path: &Path) -> Result<(), Error> {
        let write = || -> io::Result<()> {
            let file = File::options().write(true).create(true).truncate(false).open(path)?;
            for contents in steps(&fs::read(path)?, &self.0) {
                file.write_all_at(&contents, 0)?;
                file.set_len(contents.len() as u64)?;
                file.sync_all()?;
                // Dropping the cached pages makes the comparison read the disk.
                posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
                if fs::read(path)? != contents {
                    return Err(io::Error::other("it differs from what was written; the disk may be faulty"));
                }
            }
            daemon::fs::sync_parent(path)
        };
        write().map_err(Error::at(path))
    }
}

/// Lists the successive contents with which a file is overwritten: first the magic number `MZ` at its start is cleared,
/// then the new program is written, and finally `MZ` is restored.
///
/// Whichever sectors reach the disk before a power cut, the file is therefore either a complete program or lacks `MZ`.
/// Without `MZ` the firmware goes on to its next boot entry, whereas a mixture of two programs might hang.
fn steps(old: &[u8], new: &[u8]) -> [Vec<u8>; 3] {
    let without_magic = |program: &[u8]| [&[0, 0], program.get(2..).unwrap_or_default()].concat();
    [without_magic(old), without_magic(new), new.to_vec()]
}

/// Removes the loader's copy for a trial. If a power cut has damaged the installed loader, this function replaces it
/// with the loader from the known-good image at `good`, and returns true.
pub(super) fn clean_up(esp: &Path, good: &Path) -> Result<bool, Error> {
    files::remove(&esp.join(TRIAL_LOADER))?;
    if fs::read(esp.join(INSTALLED)).is_ok_and(|bytes| pe::Program::parse(&bytes).is_ok()) {
        return Ok(false);
    }
    let loader = Loader::of(good)?.ok_or(Error::Image("has no boot loader to replace the damaged one"))?;
    // The file is removed first, since its chain of FAT clusters may be damaged too.
    files::remove(&esp.join(INSTALLED))?;
    loader.install(esp)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disks::uki::tests::native;

    #[test]
    fn no_power_cut_leaves_a_mixture_that_the_firmware_would_start() {
        // `native` builds an EFI program with the given sections. These two programs take three sectors each.
        let [old, new] = ["o", "n"].map(|letter| native(&[(".text", &letter.repeat(1024))]));
        let mut before = old.clone();
        for after in steps(&old, &new) {
            // Each of the three bits says whether the corresponding sector of the file has reached the disk.
            for written_sectors in 0..8 {
                let byte = |at: usize| if (written_sectors >> (at / 512)) & 1 == 1 { after[at] } else { before[at] };
                let torn: Vec<u8> = (0..old.len()).map(byte).collect();
                assert!(torn == old || torn == new || !torn.starts_with(b"MZ"));
            }
            before = after;
        }
        assert_eq!(before, new);
    }

    #[test]
    fn only_a_damaged_loader_is_replaced_without_a_trial() {
        let directory = tempfile::tempdir().unwrap();
        let esp = directory.path();
        let image = esp.join("image");
        fs::create_dir_all(esp.join("EFI/BOOT")).unwrap();
        // An image without a loader section, as in older releases.
        let without_loader = native(&[]);
        fs::write(&image, &without_loader).unwrap();
        assert!(Loader::of(&image).unwrap().is_none());

        let [old, new] = ["old and longer", "new"].map(|text| native(&[(".text", text)]));
        let with_loader = pe::Program::parse(&without_loader).unwrap().with_section(pe::LOADER, &new).unwrap();
        fs::write(&image, with_loader).unwrap();
        let loader = Loader::of(&image).unwrap().unwrap();
        // The installed loader is intact, half replaced, or empty.
        for (installed, is_damaged) in [(&old, false), (&steps(&old, &new)[1], true), (&Vec::new(), true)] {
            fs::write(esp.join(INSTALLED), installed).unwrap();
            loader.stage(esp).unwrap();
            assert_eq!([clean_up(esp, &image).unwrap(), loader.is_installed(esp)], [is_damaged; 2]);
            assert!(!esp.join(TRIAL_LOADER).exists());
            loader.install(esp).unwrap();
            assert_eq!(fs::read(esp.join(INSTALLED)).unwrap(), new);
        }
    }
}
