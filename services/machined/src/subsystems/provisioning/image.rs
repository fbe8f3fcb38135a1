//! The copy of the running image on DATA. The ESP is not kept mounted, since upgrades rely on unmounting it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daemon::Failure;
use daemon::fs::with_path;
use disk_layout::MAINTENANCE_ARGUMENT;
use pe::{CMDLINE, Program};

use crate::disks::slots;
use crate::host::files;
use crate::machine::Machine;

const DIRECTORY: &str = "/var/lib/netboot";
const NO_IMAGE: &str =
    "this machine has no image to serve, because it did not boot from an installed disk through UEFI";

/// Returns the path of the image. A boot from another medium makes do with an earlier copy of the same version.
pub(super) async fn provide(machine: &Arc<Machine>) -> Result<PathBuf, Failure> {
    let directory = machine.paths.at(DIRECTORY);
    let image = directory.join(format!("corten-{}.efi", crate::upgrade::version(machine)));
    fs::create_dir_all(&directory).map_err(with_path(&directory))?;
    let copies = fs::read_dir(&directory).map_err(with_path(&directory))?.flatten().map(|entry| entry.path());
    copies.filter(|path| *path != image).try_for_each(|path| files::remove(&path))?;
    if slots::spare(machine).await.is_ok() {
        slots::copy_running(machine, image.clone()).await?;
    }
    if image.exists() { Ok(image) } else { Err(NO_IMAGE.into()) }
}

/// The image that mounts no disk. With the ordinary one, a server starts with its old data.
pub(super) struct Maintenance {
    pub(super) path: PathBuf,
    /// Firmware that enforces Secure Boot starts the ordinary image, but not this one.
    pub(super) has_lost_signature: bool,
}

pub(super) async fn without_disks(image: &Path) -> Result<Maintenance, Failure> {
    let (image, path) = (image.to_owned(), image.with_file_name("maintenance.efi"));
    let write = move || -> Result<Maintenance, Failure> {
        let changed = in_maintenance(fs::read(&image).map_err(with_path(&image))?);
        let (file, has_lost_signature) = changed.map_err(|error| format!("{} {error}", image.display()))?;
        fs::write(&path, file).map_err(with_path(&path))?;
        if has_lost_signature {
            tracing::info!("provisioning: until it is accepted, a server gets an image that Secure Boot refuses");
        }
        Ok(Maintenance { path, has_lost_signature })
    };
    tokio::task::spawn_blocking(write).await?
}

/// Adds the kernel argument, and tells whether that cost a signature. A section cannot grow, so the old one gives up
/// its name.
fn in_maintenance(mut file: Vec<u8>) -> Result<(Vec<u8>, bool), pe::Error> {
    let was_signed = pe::remove_signature(&mut file)?;
    let old = String::from_utf8_lossy(Program::parse(&file)?.section(CMDLINE).ok_or(pe::Error::NotAProgram)?);
    let new = format!("{MAINTENANCE_ARGUMENT} {old}");
    // The table of sections precedes all contents.
    let name = file.windows(CMDLINE.len()).position(|it| it == CMDLINE.as_bytes()).ok_or(pe::Error::NotAProgram)?;
    file[name] = b'_';
    Ok((Program::parse(&file)?.with_section(CMDLINE, new.as_bytes())?, was_signed))
}

pub(super) fn remove(machine: &Machine) {
    // Mostly there is none.
    let _ = fs::remove_dir_all(machine.paths.at(DIRECTORY));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_arguments_and_the_signature_change() {
        let mut file = crate::disks::native_program(&[(".text", CMDLINE), (CMDLINE, "quiet")]);
        let (changed, was_signed) = in_maintenance(file.clone()).unwrap();
        assert!(!was_signed);
        let sections = [".text", CMDLINE].map(|name| Program::parse(&changed).unwrap().section(name).unwrap());
        assert_eq!(sections, [CMDLINE, "corten.maintenance quiet"].map(str::as_bytes));
        // The size of its certificates.
        file[236] = 8;
        assert_eq!(in_maintenance(file), Ok((changed, true)));
    }
}
