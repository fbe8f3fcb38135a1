//! `cargo verify`: everything that continuous integration runs. Only a failed build ends it early.

use std::panic::resume_unwind;
use std::path::Path;
use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Result, ensure};
use image::Tool;

use crate::step::{self, Outcome};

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
    Tool::new("curl", "curl"),
    Tool::new("ip", "iproute2"),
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
    // Here, so that its download does not hold up a scenario.
    Tool::new("chromium", "chromium"),
];

/// A name, and the arguments of cargo.
type Step = (&'static str, &'static str);

/// Steps that run one after the other.
type Lane = &'static [Step];

const LINTS: &[Lane] =
    &[&[("format", "fmt --all --check")], &[("lints", "clippy --workspace --all-targets --quiet -- --deny warnings")]];

/// Only the programs that the tests start, and in one call, which keeps all processors busy.
const BUILD: Lane =
    &[("build", "build --workspace --bin corten --bin cortenctl --bin qemu --bin tests --bin node-plugin --bin bench")];

/// The lanes of a stage run at the same time, since they spend much of it waiting: for timeouts, leases and clients.
const STAGES: &[&[Lane]] = &[
    &[
        // There are no doctests.
        &[("unit", "test --workspace --tests --no-fail-fast --quiet -- --include-ignored --skip soak_ --skip bless_")],
        &[("image", "run --quiet --bin tests -- image")],
        &[("repository", "run --quiet --bin tests -- repository")],
    ],
    &[
        &[("namespace own", "e2e --driver namespace --partition own")],
        &[("control", "control"), ("namespace shared", "e2e --driver namespace --partition shared")],
        &[("api", "api"), ("namespace extra", "e2e --driver namespace --partition extra")],
    ],
    &[&[("namespace alone", "e2e --driver namespace --partition alone")]],
    // Alone, since it measures an administrator's requests.
    &[&[("incidents", "run --quiet --bin bench -- cluster --dev --incidents --nodes 20 --grace 20")]],
    // Alone: an emulated machine that shares its processors slows down so much that its components lose their leases.
    // `flash` includes an upgrade and a rollback. The other scenarios for QEMU are long runs.
    &[&[("qemu", "e2e --driver qemu flash machine resize full_conntrack power full_disk reset")]],
];

/// The reason with which `tests` skips what comes from conda-forge.
const NO_MICROMAMBA: &str = ": needs micromamba";

/// Runs all steps and prints their counts.
///
/// # Errors
/// The user is not root, a step has failed, or a test was skipped for another reason than a missing micromamba.
pub fn run() -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "cargo verify needs root: many tests make namespaces and mounts");
    let start = Instant::now();
    image::ensure_tools(image::COMPILERS)?;
    let mut outcomes = Vec::new();
    let (installed, built) = thread::scope(|scope| {
        // One waits for the network, the other for the compiler.
        let installing = scope.spawn(install);
        outcomes.extend(side_by_side(start, LINTS));
        let built = side_by_side(start, &[BUILD]);
        (installing.join().unwrap_or_else(|panic| resume_unwind(panic)), built)
    });
    let is_built = built.iter().all(|outcome| outcome.succeeded);
    outcomes.extend(built);
    if is_built {
        outcomes.extend(STAGES.iter().flat_map(|stage| side_by_side(start, stage)));
    }
    println!("\n== {} s: summary\n{}", start.elapsed().as_secs(), step::summary(&outcomes));
    installed?;
    let has_micromamba = Command::new("micromamba").arg("--version").output().is_ok();
    println!("{}", verdict(&outcomes, has_micromamba)?);
    Ok(())
}

/// Installs what unit tests need. Checks and scenarios fetch the rest themselves.
pub fn install() -> Result<()> {
    image::ensure_tools(TOOLS)?;
    let fixtures =
        image::package_folder_of_next("golang-k8s-api-dev", "usr/share/gocode/src/k8s.io/api/testdata/HEAD")?;
    link(&fixtures, "wire-fixtures")?;
    image::bmc_emulators()?;
    // For the crate `bgp`. Installed, they would run on the host.
    let routers = image::workspace_root().join(".corten/routers");
    let _ = fs::remove_dir_all(&routers);
    fs::create_dir_all(&routers)?;
    image::unpack_packages(&["dash", "frr", "bird2", "openbgpd"], &routers)?;
    // Not among the tools: installed, it would serve the host's metrics to the network.
    let exporter = image::files_of(&["prometheus-node-exporter"], &["usr/bin/prometheus-node-exporter"])?;
    exporter.iter().try_for_each(|(_, program)| link(program, "prometheus-node-exporter"))
}

fn link(target: &Path, name: &str) -> Result<()> {
    let link = image::workspace_root().join(".corten").join(name);
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    Ok(std::os::unix::fs::symlink(target, link)?)
}

fn side_by_side(start: Instant, lanes: &[Lane]) -> Vec<Outcome> {
    let names: Vec<&str> = lanes.iter().copied().flatten().map(|(name, _)| *name).collect();
    println!("\n== {} s: {}", start.elapsed().as_secs(), names.join(", "));
    thread::scope(|scope| {
        let threads: Vec<_> = lanes.iter().map(|&lane| scope.spawn(move || in_turn(lane))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

fn in_turn(lane: Lane) -> Vec<Outcome> {
    lane.iter().map(|&(name, words)| step::run(name, &format!("{name} | "), words)).collect()
}

/// Returns the last words of a run that passes.
fn verdict(outcomes: &[Outcome], has_micromamba: bool) -> Result<String> {
    let failed: Vec<&str> = outcomes.iter().filter(|step| !step.succeeded).map(|step| step.name.as_str()).collect();
    ensure!(failed.is_empty(), "these steps failed: {}", failed.join(", "));
    let skipped: usize = outcomes.iter().map(|step| step.skipped).sum();
    if skipped == 0 {
        return Ok("all checks passed".to_owned());
    }
    let skips = outcomes.iter().flat_map(|step| &step.skips);
    let excused: Vec<&str> = skips.filter_map(|skip| skip.strip_suffix(NO_MICROMAMBA)).collect();
    ensure!(!has_micromamba && excused.len() == skipped, "{skipped} skipped, and a skip counts as a failure");
    Ok(format!(
        "Nothing failed, but these checks were skipped in whole or in part: {}.\n\
         They need micromamba on the PATH: https://mamba.readthedocs.io has it under Installation.",
        excused.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(succeeded: bool, skipped: usize, skips: &[&str], has_micromamba: bool) -> Result<String> {
        let skips = skips.iter().map(|skip| (*skip).to_owned()).collect();
        verdict(&[Outcome { succeeded, skipped, skips, ..Outcome::default() }], has_micromamba)
    }

    #[test]
    fn only_a_missing_micromamba_excuses_a_skip() {
        const HELM: &str = "helm: needs micromamba";
        assert_eq!(judge(true, 0, &[], true).unwrap(), "all checks passed");
        assert!(judge(true, 1, &[HELM], false).unwrap().contains("in part: helm."));
        assert!(judge(false, 0, &[], true).is_err());
        assert!(judge(false, 1, &[HELM], false).is_err());
        assert!(judge(true, 1, &[HELM], true).is_err());
        assert!(judge(true, 2, &[HELM, "dns: no dig"], false).is_err());
        assert!(judge(true, 1, &[], false).is_err());
    }
}
