//! Compresses the root file system into a read-only image.
//!
//! Uses EROFS with lz4hc rather than squashfs with zstd. It is larger (35.6 MB against 27.4 MB for containerd, its shim
//! and runc), but lz4 decompresses several times faster, which saves seconds per boot under emulation. init detects
//! either format by its magic number, so a board could choose differently.

use crate::tree::Tree;
use crate::workspace::source_date_epoch;
use crate::{run, say};
use anyhow::Result;
use std::path::Path;
use std::process::Command;

/// Larger clusters compress better; the gain levels off at 64 KiB. The UUID is fixed for reproducibility.
const ARGUMENTS: &[&str] =
    &["--quiet", "-zlz4hc,12", "-C65536", "--all-root", "-x-1", "-U00000000-0000-4000-8000-c0c0c0c0c0c0"];

/// Builds an EROFS image from a directory written from `tree`. Reuses an existing image of the same tree, because the
/// output is deterministic and compression is the slowest step.
pub fn erofs(tree: &Tree, folder: &Path, image: &Path) -> Result<()> {
    let epoch = source_date_epoch();
    let inputs = image.with_extension("inputs");
    let wanted = format!("{} {ARGUMENTS:?} {epoch}\n", tree.digest()?);
    if image.exists() && std::fs::read_to_string(&inputs).is_ok_and(|made| made == wanted) {
        return Ok(());
    }
    for old in [image, &inputs] {
        if old.exists() {
            std::fs::remove_file(old)?;
        }
    }
    say("compressing the root file system");
    // All files get the same timestamp.
    run(Command::new("mkfs.erofs").args(ARGUMENTS).arg(format!("-T{epoch}")).arg(image).arg(folder))?;
    std::fs::write(&inputs, wanted)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_reproducible() {
        let base = std::env::temp_dir().join(format!("corten-erofs-{}", std::process::id()));
        let make = |name: &str| {
            let mut tree = Tree::default();
            tree.dir("tmp", 0o1777);
            tree.link("bin", "usr/bin");
            tree.bytes("usr/bin/program", 0o755, [7; 100_000]);
            let (folder, image) = (base.join(name), base.join(format!("{name}.img")));
            tree.write_to(&folder).unwrap();
            erofs(&tree, &folder, &image).unwrap();
            std::fs::read(image).unwrap()
        };
        if Command::new("mkfs.erofs").arg("--help").output().is_err() {
            eprintln!("skipped: needs mkfs.erofs");
            return;
        }
        assert_eq!(make("first"), make("second"));
        std::fs::remove_dir_all(base).unwrap();
    }
}
