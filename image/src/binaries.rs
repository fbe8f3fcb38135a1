//! Our own programs: corten (dynamic), and init, pause and the test web server (static).

use crate::workspace::{host_binaries, target_dir};
use crate::{cross, run, say};
use anyhow::{Context, Result, ensure};
use arch::Arch;
use std::path::{Path, PathBuf};

const STATIC: &[&str] = &["init", "pause", "test-web"];

#[derive(Debug, Clone)]
pub struct Binaries {
    pub corten: PathBuf,
    pub init: PathBuf,
    pub pause: PathBuf,
    pub test_web: PathBuf,
}

/// Builds the programs of an image, and `cortenctl` to manage it. A given `corten` is used instead of a built one.
pub fn build(arch: &Arch, corten: Option<&Path>) -> Result<Binaries> {
    cross::ensure_toolchain(arch)?;
    let corten = match corten {
        Some(path) => path.to_owned(),
        None if arch != arch::NATIVE => cross_corten(arch)?,
        None => {
            say("building corten and cortenctl");
            host_binaries(&["corten", "cortenctl"])?.join("corten")
        }
    };
    say("building init, pause and test-web");
    // A separate target directory: different flags in a shared one would make cargo rebuild everything each time.
    let target = target_dir()?.join("static");
    let mut command = cross::cargo_build(arch)?;
    command.arg("--target-dir").arg(&target);
    command.env("RUSTFLAGS", "-C target-feature=+crt-static").env_remove("CARGO_ENCODED_RUSTFLAGS");
    for package in STATIC {
        command.args(["-p", package]);
    }
    let status = command.status().context("run cargo")?;
    ensure!(status.success(), "cargo build of the static programs failed");
    let folder = target.join(arch.rust_target).join("debug");
    Ok(Binaries { corten, init: folder.join("init"), pause: folder.join("pause"), test_web: folder.join("test-web") })
}

fn cross_corten(arch: &Arch) -> Result<PathBuf> {
    say(&format!("building cortenctl, and corten for {}", arch.name));
    host_binaries(&["cortenctl"])?;
    // The whole workspace is selected for the reason that `host_binaries` gives.
    let status = cross::cargo_build(arch)?.args(["--workspace", "--bin", "corten"]).status().context("run cargo")?;
    ensure!(status.success(), "cargo build of corten for {} failed", arch.name);
    Ok(target_dir()?.join(arch.rust_target).join("debug/corten"))
}

impl Binaries {
    /// Writes `corten.debug` and `init.debug` into `folder`, with which `addr2line` reads a backtrace.
    pub fn keep_symbols(&self, arch: &Arch, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder)?;
        for (program, name) in [(&self.corten, "corten.debug"), (&self.init, "init.debug")] {
            run(cross::tool(arch, "objcopy").arg("--only-keep-debug").arg(program).arg(folder.join(name)))?;
        }
        Ok(())
    }

    /// Writes copies without symbols into `work`.
    pub fn stripped(&self, arch: &Arch, work: &Path) -> Result<Binaries> {
        let strip = |from: &Path, name: &str| -> Result<PathBuf> {
            let to = work.join(name);
            run(cross::tool(arch, "strip").arg("-o").arg(&to).arg(from))?;
            Ok(to)
        };
        Ok(Binaries {
            corten: strip(&self.corten, "corten")?,
            init: strip(&self.init, "init")?,
            pause: strip(&self.pause, "pause")?,
            test_web: strip(&self.test_web, "test-web")?,
        })
    }
}
