//! Fetches clients and upstream components that are not installed on the host, once per checkout.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Upstream's control plane, in the newest release on conda-forge.
pub const KUBERNETES: &[&str] = &["kubernetes-server=1.34.3"];
pub const COREDNS: &[&str] = &["coredns=1.8.4"];
/// An OpenID provider for tests, on Authlib. Later releases need a newer Python than that of Debian 12.
pub const OPENID_PROVIDER: &str = "oidc-provider-mock==0.3.4 authlib==1.6.9 joserfc==1.8.0";

/// Installs Python packages (`NAME==VERSION`, separated by spaces) and returns their directory.
pub fn python(package: &str) -> Result<PathBuf> {
    image::ensure_tools(&[image::Tool::new("pip3", "python3-pip")])?;
    once(&package.replace("==", "-").replace(' ', "-"), |folder| {
        let mut pip = Command::new("python3");
        pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--target"])
            .arg(folder)
            .args(package.split(' '));
        pip
    })
}

/// Installs conda-forge packages (`NAME=VERSION`) and returns their binary directory. Without micromamba, returns
/// `None` and marks the running test as skipped.
pub fn programs(packages: &[&str]) -> Result<Option<PathBuf>> {
    if !answers(Command::new("micromamba").arg("--version")) {
        // `cargo verify` accepts no other reason.
        crate::runner::skip("needs micromamba");
        return Ok(None);
    }
    let folder = once(&packages.join("-").replace('=', "-"), |folder| {
        let mut micromamba = Command::new("micromamba");
        micromamba
            .args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"])
            .arg(folder)
            .args(packages);
        micromamba
    })?;
    Ok(Some(folder.join("bin")))
}

/// Unpacks a package of the host's Debian suite and returns its root. An installation would start its service.
pub fn debian(package: &str) -> Result<PathBuf> {
    let script = r#"rm -rf "$1" && mkdir -p "$1" && cd "$1" &&
        { apt-get download "$2" || { apt-get update && apt-get download "$2"; }; } && dpkg-deb -x ./*.deb ."#;
    once(&format!("debian-{package}"), |folder| {
        // The lock of `image::ensure_tools`: apt fails if another process is using it.
        let mut shell = Command::new("flock");
        shell.args(["/etc/apt", "sh", "-c", script, "sh"]).arg(folder).arg(package);
        shell
    })
}

/// Returns upstream's kubelet from `programs`, and the files that it needs and the image lacks, by their paths there.
pub fn kubelet_files(programs: &Path) -> Result<Vec<(String, PathBuf)>> {
    let packages = ["libc6", "mount", "libmount1", "libblkid1", "libselinux1", "libpcre2-8-0", "libsmartcols1"];
    let libraries =
        ["pthread.so.0", "resolv.so.2", "mount.so.1", "blkid.so.1", "selinux.so.1", "pcre2-8.so.0", "smartcols.so.1"];
    let libraries = libraries.map(|name| format!("usr/lib/{}-linux-gnu/lib{name}", std::env::consts::ARCH));
    // The kubelet holds each block volume open with a loop device of its own.
    let tools = ["usr/bin/mount", "usr/bin/umount", "usr/sbin/losetup"];
    let paths: Vec<&str> = libraries.iter().map(String::as_str).chain(tools).collect();
    let mut files = image::files_of(&packages, &paths)?;
    files.push(("usr/bin/kubelet".to_owned(), programs.join("kubelet")));
    Ok(files)
}

fn answers(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// Returns a cache directory, running `fill` on first use.
fn once(name: &str, fill: impl FnOnce(&Path) -> Command) -> Result<PathBuf> {
    let cache = image::workspace_root().join(".corten/cache/tools");
    std::fs::create_dir_all(&cache)?;
    // Suites that run at the same time may need the same package.
    let lock = std::fs::File::create(cache.join("packages.lock"))?;
    lock.lock()?;
    let folder = cache.join(name);
    let complete = folder.join("complete");
    if !complete.exists() {
        let outcome = fill(&folder).output().with_context(|| format!("for {name}"))?;
        // Show stderr only on failure: it also has warnings about unrelated packages.
        ensure!(outcome.status.success(), "{name}: {}", String::from_utf8_lossy(&outcome.stderr));
        std::fs::write(&complete, name)?;
    }
    Ok(folder)
}
