//! The files of a release: their names, how a built image becomes them, and how a [`Release`] is read back.
//! RELEASING.md describes each file.

mod release;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use arch::Arch;

pub use self::release::Release;
use crate::{Built, Media, Tool, ensure_tools, run, source_date_epoch};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CHECKSUMS: &str = "SHA256SUMS";
/// The patch with which machines trust the key of the release.
pub const TRUST: &str = "trust.yaml";

// The endings of a board's files.
pub const UKI: &str = ".efi";
pub const STORAGE_LAYER: &str = "-storage.layer";
const ISO: &str = ".iso";
const RAW: &str = ".raw.zst";
const PXE: &str = "-pxe.tar";
pub const SBOM: &str = ".spdx.json";
const SYMBOLS: &str = "-symbols.tar.zst";
const TEST_WEB: &str = "-test-web.tar";

/// Host tools that pack and unpack the files.
pub const TOOLS: &[Tool] = &[
    Tool::new("cpio", "cpio"),
    Tool::new("unsquashfs", "squashfs-tools"),
    Tool::new("tar", "tar"),
    Tool::new("zstd", "zstd"),
];

/// Returns the name of a board's file in a release of this version.
pub fn of_board(board: &str, ending: &str) -> String {
    format!("corten-{VERSION}-{board}{ending}")
}

/// Returns the name of `cortenctl` for Linux in a release of this version.
pub fn cortenctl(arch: &Arch) -> String {
    format!("cortenctl-{VERSION}-linux-{}", arch.name)
}

/// Writes the files of one board into `folder`.
pub fn write_board(built: &Built, media: &Media, folder: &Path) -> Result<()> {
    ensure_tools(TOOLS)?;
    let _lock = crate::lock(&built.kernel.with_file_name(""))?;
    let asset = |ending| folder.join(of_board(&built.board.name, ending));
    for (file, ending) in [(&media.iso, ISO), (&media.uki, UKI), (&built.sbom, SBOM), (&built.test_web, TEST_WEB)] {
        fs::copy(file, asset(ending))?;
    }
    run(Command::new("zstd").arg(&media.raw).arg("-o").arg(asset(RAW)))?;
    archive(&media.pxe, &asset(PXE))?;
    archive(&built.symbols(), &asset(SYMBOLS))
}

/// Writes the checksums of all files in `folder`. They also tell a reader which files the release has.
pub fn write_checksums(folder: &Path) -> Result<()> {
    let mut names = fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>()?;
    names.sort();
    let sums = run(Command::new("sha256sum").args(names).current_dir(folder))?;
    Ok(fs::write(folder.join(CHECKSUMS), sums)?)
}

/// Packs a directory in a fixed order and with the time of the commit. The ending of `to` chooses the compression.
pub fn archive(directory: &Path, to: &Path) -> Result<()> {
    let mut command = Command::new("tar");
    command.args(["--create", "--auto-compress", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    command.arg(format!("--mtime=@{}", source_date_epoch())).arg("--file").arg(to);
    run(command.arg("--directory").args(directory.parent()).args(directory.file_name())).map(drop)
}
