//! Compresses the root file system, or a layer, into a read-only image.
//!
//! Uses squashfs with zstd. EROFS with lz4hc is a fifth larger, which breaks the size limit of a slot, and EROFS with
//! zstd takes ten times as long to make and needs newer tools than Debian 12 has.

use crate::tree::Tree;
use crate::workspace::source_date_epoch;
use crate::{run, say};
use anyhow::Result;
use std::path::Path;
use std::process::Command;

const ARGUMENTS: &[&str] = &["-comp", "zstd", "-b", "128K", "-all-root", "-no-xattrs", "-no-exports", "-quiet"];

/// The zstd level of everything that servers get.
pub const RELEASE_LEVEL: u8 = 16;
/// The zstd level of development images, which are compressed again after every change.
pub const DEVELOPMENT_LEVEL: u8 = 6;

/// Builds an image from a directory written from `tree`. Reuses an existing image of the same tree, because the output
/// is deterministic.
pub fn build(tree: &Tree, folder: &Path, image: &Path, level: u8) -> Result<()> {
    let epoch = source_date_epoch();
    let inputs = image.with_extension("inputs");
    let wanted = format!("{} {ARGUMENTS:?} {level} {epoch}\n", tree.digest()?);
    if image.exists() && std::fs::read_to_string(&inputs).is_ok_and(|made| made == wanted) {
        return Ok(());
    }
    // A machine may be about to open the old image, so that stays until the new one is complete.
    let partial = image.with_extension("partial");
    for old in [&partial, &inputs] {
        if old.exists() {
            std::fs::remove_file(old)?;
        }
    }
    say(&format!("compressing {}", image.file_name().unwrap_or_default().display()));
    // All files get the same timestamp.
    let mut command = Command::new("mksquashfs");
    let time = epoch.to_string();
    command.arg(folder).arg(&partial).args(ARGUMENTS).args(["-Xcompression-level", &level.to_string()]);
    command.args(["-all-time", &time, "-mkfs-time", &time]);
    // mksquashfs refuses to take the time from both.
    run(command.env_remove("SOURCE_DATE_EPOCH"))?;
    std::fs::rename(partial, image)?;
    std::fs::write(&inputs, wanted)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs mksquashfs"]
    fn output_is_reproducible() {
        let base = std::env::temp_dir().join(format!("corten-squashfs-{}", std::process::id()));
        let make = |name: &str| {
            let mut tree = Tree::default();
            tree.dir("tmp", 0o1777);
            tree.link("bin", "usr/bin");
            tree.bytes("usr/bin/program", 0o755, [7; 100_000]);
            let folder = base.join(name);
            let image = base.join(format!("{name}.img"));
            tree.write_to(&folder).unwrap();
            build(&tree, &folder, &image, RELEASE_LEVEL).unwrap();
            std::fs::read(image).unwrap()
        };
        crate::ensure_tools(crate::TOOLS).unwrap();
        assert_eq!(make("first"), make("second"));
        std::fs::remove_dir_all(base).unwrap();
    }
}
