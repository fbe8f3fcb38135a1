//! The disk image and the `cortenctl` of an earlier commit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use qemu::kubectl::output;

pub struct EarlierBuild {
    pub raw: PathBuf,
    pub cortenctl: PathBuf,
}

impl EarlierBuild {
    /// Takes both files from the directory `source`, or builds the commit of that name once, into `.corten/earlier/`.
    pub fn obtain(source: &str, board: &str) -> Result<Self> {
        let folder = if Path::new(source).is_dir() { fs::canonicalize(source)? } else { build(source, board)? };
        let found = Self { raw: folder.join("corten.raw"), cortenctl: folder.join("cortenctl") };
        for file in [&found.raw, &found.cortenctl] {
            ensure!(file.is_file(), "{} is missing", file.display());
        }
        Ok(found)
    }
}

fn build(name: &str, board: &str) -> Result<PathBuf> {
    let root = image::workspace_root();
    let git = |folder: &Path, arguments: &[&str]| output(Command::new("git").current_dir(folder).args(arguments));
    let commit = git(root, &["rev-parse", "--verify", &format!("{name}^{{commit}}")]);
    let commit = commit.with_context(|| format!("{name} is neither a directory nor a commit of this clone"))?;
    let folder = root.join(".corten/earlier").join(commit.trim()).join(board);
    if folder.exists() {
        return Ok(folder);
    }
    println!("  building {name} from scratch");
    // Outside this checkout, whose cargo configuration would apply too, and not in /tmp, which may be in memory.
    let temporary = tempfile::tempdir_in("/var/tmp")?;
    let checkout = temporary.path();
    git(checkout, &["clone", "--shared", "--no-checkout", &root.display().to_string(), "."])?;
    git(checkout, &["checkout", "--detach", commit.trim()])?;
    let mut cargo = image::cargo();
    // This process has inherited that configuration's variables, which would override the earlier ones.
    let config = fs::read_to_string(root.join(".cargo/config.toml"))?;
    let section = config.lines().skip_while(|line| *line != "[env]").skip(1).take_while(|line| !line.starts_with('['));
    for (variable, _) in section.filter_map(|line| line.split_once(" = ")) {
        cargo.env_remove(variable);
    }
    cargo.args(["image", board]).current_dir(checkout).env("CARGO_TARGET_DIR", checkout.join("target"));
    ensure!(cargo.status().context("cargo")?.success(), "the image of {name} does not build");
    let partial = folder.with_extension("partial");
    fs::create_dir_all(&partial)?;
    let raw = format!(".corten/image/{board}/corten.raw");
    // Unlike `fs::copy`, this keeps the image sparse.
    output(Command::new("cp").current_dir(checkout).args([raw.as_str(), "target/debug/cortenctl"]).arg(&partial))?;
    fs::rename(&partial, &folder)?;
    Ok(folder)
}
