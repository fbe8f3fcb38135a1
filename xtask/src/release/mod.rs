//! `cargo release` builds the files that users download from one commit, signs them and tests them.
//!
//! The build runs in a [chroot](build_root), and the signing key stays outside it. That is not a security boundary:
//! this program and the newly built `cortenctl` both run with access to the key.

mod acceptance;
pub mod assets;
mod build_root;
mod notes;
mod runtimes;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, ensure};
use image::assets::{SBOM, STORAGE_LAYER, TRUST, UKI, cortenctl, of_board, write_checksums};
use nix::sys::stat::{Mode, umask};

use crate::{long_runs, setup};
use build_root::BuildRoot;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const OUTPUT: &str = concat!(env!("CARGO_WORKSPACE_DIR"), ".corten/release/", env!("CARGO_PKG_VERSION"));

#[derive(clap::Args)]
pub struct Options {
    /// The key that signs the upgrade manifests, from `cortenctl gen upgrade-key`.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The directory to create for the release's files. It must not exist yet.
    #[arg(long, value_name = "DIRECTORY", default_value = OUTPUT)]
    output: PathBuf,
    /// Build this board instead of all; can be repeated.
    #[arg(long = "board", value_name = "BOARD", value_parser = boards::names(), default_values = boards::released())]
    boards: Vec<String>,
    /// Skip the tests of the built files, and do not require the long-running tests to have passed or the changelog to
    /// be finished. The release notes then mark the release as a draft.
    #[arg(long)]
    draft: bool,
    /// Reuse the chroot of the previous build, with its Debian packages and compiled code.
    #[arg(long)]
    resume: bool,
}

/// Makes a release. The build takes long, so all preconditions are checked first. The output directory appears only
/// after the release has passed its tests.
///
/// # Errors
/// The key, the checkout, the compiler, the changelog or the record of long runs is unfit, the output exists or cannot
/// be written, or a build or a scenario fails.
pub fn run(options: &Options) -> Result<()> {
    let Options { key, output: folder, boards, draft, resume } = options;
    let commit = git(&["rev-parse", "HEAD"])?;
    check_key(key).with_context(|| format!("--key {}", key.display()))?;
    ensure!(!folder.exists(), "{} exists; remove it, or choose another --output", folder.display());
    let changes = git(&["status", "--porcelain"])?;
    ensure!(changes.is_empty(), "a release is made from a commit, but these files differ from it:\n{changes}");
    let changelog = fs::read_to_string(image::workspace_root().join("CHANGELOG.md")).context("CHANGELOG.md")?;
    let notes = notes::from_changelog(&changelog, &image::version(), *draft)?;
    let scenarios = if *draft { None } else { Some(acceptance::scenarios(boards)?) };
    // The long runs are the tests that are too slow for `cargo verify`. They must have passed recently.
    if !draft {
        long_runs::ensure_passed().map_err(|error| anyhow!("{error:#}\nuse --draft to build without the long runs"))?;
    }
    ensure!(git(&["rev-parse", "HEAD"])? == commit, "another commit was checked out during the checks");
    ensure!(nix::unistd::geteuid().is_root(), "cargo release needs root: it builds in a chroot");
    if !draft {
        setup::prepare()?;
    }

    // Make the modes of the built files independent of the caller's umask.
    umask(Mode::from_bits_truncate(0o022));
    // The files are built in a temporary directory, tested in OUTPUT.candidate, and then renamed to OUTPUT.
    let parent = std::path::absolute(folder)?.with_file_name("");
    let partial = fs::create_dir_all(&parent).and_then(|()| tempfile::tempdir_in(&parent));
    let partial = partial.with_context(|| format!("--output {}", folder.display()))?;
    let root = BuildRoot::prepare(commit.trim(), &assets::architectures(boards)?, *resume)?;
    let build = || -> Result<()> {
        let built = root.build(boards)?;
        image::run(Command::new("cp").arg("--recursive").arg(built.join(".")).arg(partial.path()))?;
        fs::write(partial.path().join("NOTES.md"), notes + &runtime_notes(partial.path(), boards)?)?;
        sign(partial.path(), boards, key)?;
        write_checksums(partial.path())?;
        let candidate = folder.with_added_extension("candidate");
        image::remove(&candidate)?;
        fs::rename(partial.path(), &candidate).with_context(|| candidate.display().to_string())?;
        if let Some(scenarios) = &scenarios {
            acceptance::run(scenarios, &candidate)?;
        }
        fs::rename(candidate, folder).with_context(|| folder.display().to_string())
    };
    build().map_err(|error| anyhow!("{error:#}\nretry with --resume to reuse what has been compiled"))?;
    println!("{}", folder.display());
    Ok(())
}

fn runtime_notes(folder: &Path, boards: &[String]) -> Result<String> {
    let read = |board: &String| Ok(serde_json::from_slice(&fs::read(folder.join(of_board(board, SBOM)))?)?);
    let sboms: Vec<_> = boards.iter().map(read).collect::<Result<_>>()?;
    // With the commit's date rather than today's, a second build gives the same notes.
    runtimes::section(&sboms, git(&["log", "-1", "--format=%cs"])?.trim().parse()?)
}

fn check_key(key: &Path) -> Result<()> {
    ensure!(fs::metadata(key)?.is_file(), "it must be a regular file, since it is read again after the build");
    release_signing::SigningKey::from_pem(&fs::read_to_string(key)?).map_err(|error| anyhow!("it {error}"))?;
    let is_tracked = git(&["ls-files", "--error-unmatch", &fs::canonicalize(key)?.to_string_lossy()]).is_ok();
    ensure!(!is_tracked, "git tracks it, so it would be published with the commit");
    Ok(())
}

/// Writes a manifest for each kernel image and layer, and the configuration patch that makes machines trust the key.
fn sign(folder: &Path, boards: &[String], key: &Path) -> Result<()> {
    let generate = |what: &str| {
        let mut command = Command::new(folder.join(cortenctl(arch::NATIVE)));
        command.args(["gen", what, "--key"]).arg(key);
        command
    };
    for board in boards {
        for suffix in [UKI, STORAGE_LAYER] {
            image::run(generate("manifest").arg(folder.join(of_board(board, suffix))))?;
        }
    }
    let trust_patch = image::run(&mut generate("upgrade-key"))?;
    Ok(fs::write(folder.join(TRUST), trust_patch)?)
}

fn git(words: &[&str]) -> Result<String> {
    let stdout = image::run(Command::new("git").args(words).current_dir(image::workspace_root()))?;
    Ok(String::from_utf8(stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_must_be_valid_and_in_a_regular_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // An empty file is not a key.
        assert!(check_key(file.path()).is_err());
        fs::write(&file, release_signing::SigningKey::generate().unwrap()).unwrap();
        check_key(file.path()).unwrap();
        assert!(check_key(Path::new("/dev/null")).unwrap_err().to_string().contains("regular file"));
    }
}
