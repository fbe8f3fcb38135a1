//! Decompresses a kernel on the host, where it takes a tenth of a second instead of two.
//!
//! QEMU starts the resulting ELF file through its PVH entry point, so its addresses are not randomized.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::kubectl::output;

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Returns the file for QEMU's `-kernel`: an ELF file that is kept beside `kernel`, or else `kernel` itself, if it has
/// another format. `scratch` is a path that no other machine uses.
pub fn for_direct_boot(kernel: &Path, scratch: PathBuf) -> Result<PathBuf> {
    let image = fs::read(kernel).with_context(|| kernel.display().to_string())?;
    let Some(payload) = zstd_payload(&image) else { return Ok(kernel.to_owned()) };
    let unpacked = kernel.with_file_name("vmlinux");
    let source = unpacked.with_added_extension("zst");
    if !fs::read(&source).is_ok_and(|kept| kept == payload) {
        let packed = scratch.with_added_extension("zst");
        fs::write(&packed, payload).with_context(|| packed.display().to_string())?;
        output(Command::new("zstd").args(["--decompress", "--force"]).arg(&packed))?;
        fs::rename(scratch, &unpacked).and_then(|()| fs::rename(packed, source)).context("keep the unpacked kernel")?;
    }
    Ok(unpacked)
}

/// Finds the compressed kernel in a bzImage, by the header fields of the x86 boot protocol.
fn zstd_payload(image: &[u8]) -> Option<&[u8]> {
    let field = |at: usize| Some(u32::from_le_bytes(image.get(at..at + 4)?.try_into().ok()?) as usize);
    image.get(0x202..0x206).filter(|magic| magic == b"HdrS")?;
    let start = (usize::from(image[0x1f1]) + 1) * 512 + field(0x248)?;
    // The last four bytes hold the decompressed size.
    let length = field(0x24c)?.checked_sub(4)?;
    image.get(start..start + length).filter(|payload| payload.starts_with(&ZSTD_MAGIC))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bzimage_with_zstd_has_a_payload() {
        let mut image = vec![0; 1040];
        image[0x1f1] = 1;
        image[0x248] = 8;
        image[0x24c] = 8;
        image[1032..1036].copy_from_slice(&ZSTD_MAGIC);
        assert_eq!(zstd_payload(&image), None);
        image[0x202..0x206].copy_from_slice(b"HdrS");
        assert_eq!(zstd_payload(&image), Some(&ZSTD_MAGIC[..]));
        image[1032] = 0xfd;
        assert_eq!(zstd_payload(&image), None);
    }
}
