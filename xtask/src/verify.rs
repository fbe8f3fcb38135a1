//! Everything that continuous integration runs, cheapest first.

use std::panic::resume_unwind;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use image::Tool;

/// Scenarios that `cargo verify` runs in QEMU. Those for both drivers take a tenth of the time in namespaces;
/// `pressure` needs QEMU but is too slow. Before a release, `cargo e2e --driver qemu` runs them all.
const PROVED_IN_QEMU: &[&str] = &["flash", "machine", "resize", "full_conntrack", "power", "full_disk", "reset"];

/// Host tools for the checks: git lists the files, etcd is the store's peer, faketime moves clocks, nbdkit drops
/// unflushed writes, and pip installs the official Python client. The package names are the same in Debian 12 and 13.
const TOOLS: &[Tool] = &[
    Tool::new("git", "git"),
    Tool::new("etcd", "etcd-server"),
    Tool::new("etcdctl", "etcd-client"),
    Tool::new("faketime", "faketime"),
    Tool::new("nbdkit", "nbdkit"),
    Tool::new("pip3", "python3-pip"),
    // The other side of the seams that unit tests cover.
    Tool::new("dnsmasq", "dnsmasq-base"),
    Tool::new("nft", "nftables"),
    Tool::new("fdisk", "fdisk"),
    Tool::new("cryptsetup", "cryptsetup-bin"),
    Tool::new("swtpm", "swtpm"),
    Tool::new("tpm2", "tpm2-tools"),
    Tool::new("tang-show-keys", "tang-common"),
    Tool::new("jose", "jose"),
    Tool::new("cloud-localds", "cloud-image-utils"),
    Tool::new("mkfs.ext4", "e2fsprogs"),
    Tool::new("mkfs.vfat", "dosfstools"),
    Tool::new("mkfs.xfs", "xfsprogs"),
    Tool::new("mlabel", "mtools"),
];

/// The checks that cargo itself does.
const CARGO_CHECKS: &[(&str, &[&str])] = &[
    ("format", &["fmt", "--all", "--check"]),
    ("lints", &["clippy", "--workspace", "--all-targets", "--quiet", "--", "--deny", "warnings"]),
];

/// Runs all checks; stops after the first step that fails.
pub fn run() -> Result<()> {
    let start = Instant::now();
    image::ensure_tools(TOOLS)?;
    image::ensure_tools(image::COMPILERS)?;
    for (name, arguments) in CARGO_CHECKS {
        step(start, name);
        let status = image::cargo().args(*arguments).current_dir(crate::workspace::root()).status().context("cargo")?;
        if !status.success() {
            bail!("{name}: cargo {} failed", arguments.join(" "));
        }
    }
    image::host_binaries(&[])?;
    side_by_side(start, &[("unit tests", &unit_tests), ("the same image twice", &|| tests(&["image"]))])?;
    // `cargo test` has replaced some binaries with its unoptimized builds.
    image::host_binaries(&[])?;
    let is_root = nix::unistd::geteuid().is_root();
    let in_namespaces = || {
        if !is_root {
            println!("skipped: the namespace driver needs root; QEMU does all that it can instead");
            return Ok(());
        }
        tests(&["e2e", "--driver=namespace"])
    };
    let (api, control) = (|| tests(&["api"]), || tests(&["control"]));
    side_by_side(start, &[("API server", &api), ("controllers", &control), ("scenarios", &in_namespaces)])?;
    // An emulated machine that shares its processors slows down so much that its components lose their leases.
    step(start, "scenarios in QEMU");
    let emulated = if is_root { PROVED_IN_QEMU } else { &[] };
    tests(&[&["e2e"], emulated].concat())?;
    step(start, "all checks passed");
    Ok(())
}

type Suite<'a> = (&'static str, &'a (dyn Fn() -> Result<()> + Sync));

/// Runs named suites at the same time. They spend much of it waiting: for timeouts, leases and clients.
fn side_by_side(start: Instant, suites: &[Suite<'_>]) -> Result<()> {
    step(start, &suites.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", "));
    let run = |(name, suite): &Suite<'_>| {
        let outcome = suite();
        step(start, &format!("{name}: {}", if outcome.is_ok() { "passed" } else { "FAILED" }));
        outcome.err().map(|error| format!("{name}: {error:#}"))
    };
    let failures: Vec<String> = thread::scope(|scope| {
        let threads: Vec<_> = suites.iter().map(|suite| scope.spawn(move || run(suite))).collect();
        threads.into_iter().filter_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs the unit tests, including the one that round-trips upstream's wire fixtures. There are no doctests.
fn unit_tests() -> Result<()> {
    let folder = image::package_folder("golang-k8s-api-dev", "usr/share/gocode/src/k8s.io/api/testdata/HEAD")?;
    let status = image::cargo()
        .args(["test", "--workspace", "--tests", "--quiet", "--", "--include-ignored"])
        .env("CORTEN_WIRE_FIXTURES", folder)
        .current_dir(crate::workspace::root())
        .status()
        .context("cargo")?;
    if !status.success() {
        bail!("unit tests failed");
    }
    Ok(())
}

fn tests(arguments: &[&str]) -> Result<()> {
    let status =
        std::process::Command::new(std::env::current_exe()?.with_file_name("tests")).args(arguments).status()?;
    ensure!(status.success(), "tests {}: {status}", arguments.join(" "));
    Ok(())
}

fn step(start: Instant, name: &str) {
    println!("\n== {:.0} s: {name}", start.elapsed().as_secs_f64());
}
