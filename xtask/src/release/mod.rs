//! `cargo release`: the files that users download, made from one commit in a [build root](build_root).
//!
//! The key stays outside that root, where no build script sees it.

pub mod assets;
mod build_root;
mod notes;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, ensure};
use image::run as output;
use nix::sys::stat::{Mode, umask};

use crate::long_runs;
use build_root::BuildRoot;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CHECKSUMS: &str = "SHA256SUMS";

#[derive(clap::Args)]
pub struct Options {
    /// The key that signs the upgrade manifests, from `cortenctl gen upgrade-key`.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The directory to make.
    #[arg(long, value_name = "DIRECTORY", default_value = concat!(".corten/release/", env!("CARGO_PKG_VERSION")))]
    output: PathBuf,
    /// Build this board instead of all; can be repeated.
    #[arg(long = "board", value_name = "BOARD", value_parser = boards::names(), default_values = boards::names())]
    boards: Vec<String>,
    /// Do not require that the long runs have passed and the changelog is finished; the notes say so.
    #[arg(long)]
    draft: bool,
    /// Keep the build root of the last call, with its Debian packages and what it has compiled.
    #[arg(long)]
    resume: bool,
}

/// Checks all that it can before the build, which takes long. The checksums are written last.
///
/// # Errors
/// The key, the checkout, the changelog or the record of long runs is unfit, the output exists, or a build fails.
pub fn run(options: &Options) -> Result<()> {
    let Options { key, output: folder, boards, draft, resume } = options;
    let pem = fs::read_to_string(key).with_context(|| format!("--key {}", key.display()))?;
    ::release::SigningKey::from_pem(&pem).map_err(|error| anyhow!("--key {} {error}", key.display()))?;
    ensure!(!folder.exists(), "{} exists; remove it, or choose another --output", folder.display());
    let changes = git(&["status", "--porcelain"])?;
    ensure!(changes.is_empty(), "a release is made from a commit, but these files differ from it:\n{changes}");
    let changelog = fs::read_to_string(image::workspace_root().join("CHANGELOG.md")).context("CHANGELOG.md")?;
    let notes = notes::from_changelog(&changelog, &image::version(), *draft)?;
    if !draft {
        long_runs::ensure_passed().map_err(|error| anyhow!("{error:#}\n--draft does without them"))?;
    }
    ensure!(nix::unistd::geteuid().is_root(), "cargo release needs root: it builds in a chroot");

    umask(Mode::from_bits_truncate(0o022));
    let root = BuildRoot::prepare(&assets::architectures(boards)?, *resume)?;
    let built = root.build(boards)?;
    fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
    output(Command::new("cp").arg("--recursive").arg(built.join(".")).arg(folder))?;
    fs::write(folder.join("NOTES.md"), notes)?;
    sign(folder, boards, key)?;
    write_checksums(folder)?;
    println!("{}", folder.display());
    Ok(())
}

/// Writes a manifest for each kernel image, and the patch with which machines trust them.
fn sign(folder: &Path, boards: &[String], key: &Path) -> Result<()> {
    let generate = |what: &str| {
        let mut command = Command::new(folder.join(assets::cortenctl(arch::NATIVE)));
        command.args(["gen", what, "--key"]).arg(key);
        command
    };
    for board in boards {
        output(generate("manifest").arg(folder.join(assets::of_board(board, ".efi"))))?;
    }
    Ok(fs::write(folder.join("trust.yaml"), output(&mut generate("upgrade-key"))?)?)
}

fn write_checksums(folder: &Path) -> Result<()> {
    let mut names = fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>()?;
    names.sort();
    let sums = output(Command::new("sha256sum").args(names).current_dir(folder))?;
    Ok(fs::write(folder.join(CHECKSUMS), sums)?)
}

fn git(words: &[&str]) -> Result<String> {
    Ok(String::from_utf8(output(Command::new("git").args(words).current_dir(image::workspace_root()))?)?)
}
