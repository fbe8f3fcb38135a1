//! The chroot in which a release is built: a fresh, minimal Debian of the same suite as the image.
//!
//! From the host it gets only the commit, the locked crates and npm packages, and the pinned Rust compiler, each at a
//! fixed path. This makes the build reproducible: the host's compilers, libraries, settings and environment, and the
//! location of the checkout, cannot affect the result.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use arch::Arch;
use image::{Tool, remove, run};

use super::{assets, git};

const TOOLS: &[Tool] =
    &[Tool::new("mmdebstrap", "mmdebstrap"), Tool::new("unshare", "util-linux"), Tool::new("npm", "npm")];

/// The Debian packages that are needed to compile `xtask`, which then installs the other tools as on any host.
const PACKAGES: &str = "gcc,libc6-dev,git";

// Paths inside the chroot.
const CHECKOUT: &str = "build/corten";
const CARGO_HOME: &str = "build/cargo";
const VENDOR: &str = "build/vendor";
const NPM_CACHE: &str = "build/npm";
const RUST: &str = "build/rust";

pub struct BuildRoot {
    folder: PathBuf,
    commit: String,
    _lock: fs::File,
}

impl BuildRoot {
    /// Creates the chroot in cargo's target directory. With `resume`, it updates the previous chroot to this commit.
    pub fn prepare(commit: &str, architectures: &[&Arch], resume: bool) -> Result<BuildRoot> {
        check_compiler()?;
        image::ensure_tools(TOOLS)?;
        let folder = image::target_dir()?.join("build-root");
        let lock = fs::File::create(folder.with_extension("lock"))?;
        lock.try_lock().with_context(|| format!("another release is being built in {}", folder.display()))?;
        let root = BuildRoot { folder, commit: commit.to_owned(), _lock: lock };
        if !resume || !root.folder.join(CHECKOUT).exists() {
            root.bootstrap()?;
        }
        root.copy_commit()?;
        root.copy_crates()?;
        image::npm::install(Some(&root.folder.join(NPM_CACHE)))?;
        root.copy_rust(architectures)?;
        Ok(root)
    }

    fn bootstrap(&self) -> Result<()> {
        eprintln!("release: installing Debian {} in {}", image::SUITE, self.folder.display());
        remove(&self.folder)?;
        // Use a mount namespace, so that the host's /dev does not stay mounted in the folder if mmdebstrap is killed.
        let mut command = Command::new("unshare");
        command.args(["--mount", "mmdebstrap", "--mode=root", "--variant=apt", "--format=directory", "--include"]);
        run(command.args([PACKAGES, image::SUITE]).arg(&self.folder))?;
        Ok(fs::create_dir_all(self.folder.join(CHECKOUT))?)
    }

    /// Checks out the commit in the chroot. The host's git settings are ignored, because they could convert line ends.
    fn copy_commit(&self) -> Result<()> {
        let source = image::workspace_root().to_string_lossy();
        let steps: [&[&str]; _] = [
            &["init", "--template="],
            &["fetch", "--depth=1", &source, &self.commit],
            &["checkout", "--force", "FETCH_HEAD"],
        ];
        for words in steps {
            let mut command = Command::new("git");
            // Only the fetch needs the host's settings: `safe.directory` lets root read another user's checkout.
            if words[0] != "fetch" {
                command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
            }
            run(command.args(words).current_dir(self.folder.join(CHECKOUT)))?;
        }
        Ok(())
    }

    fn copy_crates(&self) -> Result<()> {
        let mut command = image::cargo();
        command.args(["vendor", "--locked", "--versioned-dirs", "--respect-source-config"]);
        run(command.arg(self.folder.join(VENDOR)).current_dir(image::workspace_root()))?;
        let home = self.folder.join(CARGO_HOME);
        fs::create_dir_all(&home)?;
        let config = format!("source.crates-io.replace-with = 'vendor'\nsource.vendor.directory = '/{VENDOR}'\n");
        Ok(fs::write(home.join("config.toml"), config)?)
    }

    /// Copies the Rust toolchain without its optional components, which would affect the result: `rust-src` changes the
    /// paths in panic messages, and `rustfmt` changes the line numbers of generated bindings.
    fn copy_rust(&self, architectures: &[&Arch]) -> Result<()> {
        for arch in architectures {
            image::ensure_standard_library(arch)?;
        }
        let sysroot = run(Command::new("rustc").args(["--print", "sysroot"]).current_dir(image::workspace_root()))?;
        let sysroot = PathBuf::from(String::from_utf8(sysroot)?.trim());
        let rust = self.folder.join(RUST);
        remove(&rust)?;
        fs::create_dir_all(&rust)?;
        let mut command = Command::new("cp");
        command.args([
            "--archive",
            "--parents",
            "bin/cargo",
            "bin/rustc",
            "lib",
            "share/doc/rust/COPYRIGHT-library.html",
        ]);
        run(command.arg(&rust).current_dir(sysroot))?;
        remove(&rust.join("lib/rustlib/src"))
    }

    /// Builds the [`assets`] of these boards in the chroot, and returns their directory on the host.
    pub fn build(&self, boards: &[String]) -> Result<PathBuf> {
        let mut command = Command::new("unshare");
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "http_proxy"));
        command.env("PATH", format!("/{RUST}/bin:/usr/sbin:/usr/bin:/sbin:/bin")).env("HOME", "/root");
        command.env("CARGO_HOME", format!("/{CARGO_HOME}")).env("npm_config_cache", format!("/{NPM_CACHE}"));
        let commit_time = git(&["log", "-1", "--no-show-signature", "--format=%ct", &self.commit])?;
        command.env("SOURCE_DATE_EPOCH", commit_time.trim());
        command.args(["--mount", "--pid", "--kill-child", "--mount-proc", "--root"]).arg(&self.folder);
        command.args(["--wd", &format!("/{CHECKOUT}"), "cargo", "run", "--package", "xtask", "--", "release-assets"]);
        let status = command.args(boards).status().context("unshare")?;
        ensure!(status.success(), "the build in {} failed", self.folder.display());
        Ok(self.folder.join(CHECKOUT).join(assets::FOLDER))
    }
}

/// Fails unless `rustc` is the pinned compiler. `cargo +TOOLCHAIN`, `RUSTUP_TOOLCHAIN` and rustup's overrides take
/// precedence over the pin.
fn check_compiler() -> Result<()> {
    let found = String::from_utf8(run(Command::new("rustc").arg("--version").current_dir(image::workspace_root()))?)?;
    // The output is `rustc VERSION (COMMIT DATE)`.
    let pin = format!("channel = \"{}\"", found.split(' ').nth(1).unwrap_or_default());
    let is_pinned = include_str!("../../../rust-toolchain.toml").lines().any(|line| line == pin);
    ensure!(is_pinned, "{} is not the compiler that rust-toolchain.toml pins", found.trim());
    Ok(())
}
