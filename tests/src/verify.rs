//! Everything that continuous integration runs, cheapest first.

use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use image::Tool;
use qemu::{Artifacts, DriverName, Hardware};

use crate::digest;

/// Host tools for the checks: git lists the files, etcd is the store's peer, faketime moves clocks, nbdkit drops
/// unflushed writes, and pip installs the official Python client. The package names are the same in Debian 12 and 13.
const TOOLS: &[Tool] = &[
    Tool::new("git", "git"),
    Tool::new("etcd", "etcd-server"),
    Tool::new("etcdctl", "etcd-client"),
    Tool::new("faketime", "faketime"),
    Tool::new("nbdkit", "nbdkit"),
    Tool::new("pip3", "python3-pip"),
];

/// The checks that cargo itself does.
const CARGO_CHECKS: &[(&str, &[&str])] = &[
    ("format", &["fmt", "--all", "--check"]),
    ("lints", &["clippy", "--workspace", "--all-targets", "--quiet", "--", "--deny", "warnings"]),
];

/// Runs all checks; stops at the first that fails.
pub fn run() -> Result<()> {
    let start = Instant::now();
    image::ensure_tools(TOOLS)?;
    image::ensure_tools(image::COMPILERS)?;
    for (name, arguments) in CARGO_CHECKS {
        step(start, name);
        let status =
            image::cargo().args(*arguments).current_dir(qemu::cluster::workspace()).status().context("cargo")?;
        if !status.success() {
            bail!("{name}: cargo {} failed", arguments.join(" "));
        }
    }
    step(start, "unit tests");
    unit_tests()?;
    step(start, "the same image twice");
    image::host_binaries(&[])?;
    same_bytes()?;
    step(start, "the API server alone, beside it controllers and scheduler alone");
    // Each has its own processes, and both mostly wait: for timeouts, leases and clients.
    thread::scope(|both| {
        let api = both.spawn(|| crate::api::run(&[], None));
        let control = crate::control::run(&crate::control::busy(), &[]);
        api.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(control)
    })?;
    step(start, "controllers and scheduler at rest");
    crate::control::run(&[crate::control::QUIET.to_owned()], &[])?;
    let mut emulated = Vec::new();
    step(start, "end-to-end tests in namespaces");
    if is_root()? {
        crate::e2e::run(DriverName::Namespace, false, &[])?;
        emulated = crate::scenarios::PROVED_IN_QEMU.iter().map(|name| (*name).to_owned()).collect();
    } else {
        println!("skipped: the namespace driver needs root; QEMU does all that it can instead");
    }
    step(start, "end-to-end tests in QEMU");
    crate::e2e::run(DriverName::Qemu, false, &emulated)?;
    step(start, "all checks passed");
    Ok(())
}

/// Runs the unit tests, including the one that round-trips upstream's wire fixtures. There are no doctests.
fn unit_tests() -> Result<()> {
    let folder = image::package_folder("golang-k8s-api-dev", "usr/share/gocode/src/k8s.io/api/testdata/HEAD")?;
    let status = image::cargo()
        .args(["test", "--workspace", "--tests", "--quiet", "--", "--include-ignored"])
        .env("CORTEN_WIRE_FIXTURES", folder)
        .current_dir(qemu::cluster::workspace())
        .status()
        .context("cargo")?;
    if !status.success() {
        bail!("unit tests failed");
    }
    Ok(())
}

/// Builds the image and its boot media twice from the same input; every file must have the same bytes.
fn same_bytes() -> Result<()> {
    let build = || -> Result<Vec<(PathBuf, Vec<u8>)>> {
        let built = Artifacts::build(&Hardware::default())?.image;
        let files = built.files().into_iter().chain(image::build_media(&built)?.files());
        files.map(|file| digest::of_file(&file).map(|digest| (file, digest))).collect()
    };
    let first = build()?;
    for (file, _) in &first {
        // An existing file might be reused instead of rebuilt.
        fs::remove_file(file).with_context(|| file.display().to_string())?;
    }
    let second = build()?;
    let differ = first.iter().zip(&second).find(|(a, b)| a != b);
    match differ {
        Some(((file, _), _)) => bail!("{} differs between two builds from the same input", file.display()),
        None => Ok(()),
    }
}

fn is_root() -> Result<bool> {
    Ok(qemu::kubectl::output(std::process::Command::new("id").arg("-u"))?.trim() == "0")
}

fn step(start: Instant, name: &str) {
    println!("\n== {:.0} s: {name}", start.elapsed().as_secs_f64());
}
