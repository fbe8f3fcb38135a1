//! Checks that the services can write to the paths that extra flags give them, such as the kubelet's `root-dir`. Most
//! of a machine's file system is read-only.

use std::io;
use std::path::Path;

use machine_config::{Config, Role};

use super::{CheckResult, refuse};
use crate::config::apply::Proposal;
use crate::machine::Paths;

/// A path that a service writes to, with the field of the configuration that sets it.
#[derive(PartialEq)]
struct Output<'a> {
    field: String,
    path: &'a str,
    is_directory: bool,
}

fn outputs(config: &Config) -> Vec<Output<'_>> {
    let kubelet = &config.machine.kubelet.extra_args;
    let mut flags = vec![("machine.kubelet", kubelet, "root-dir"), ("machine.kubelet", kubelet, "cert-dir")];
    if let Role::ControlPlane(control_plane) = &config.role {
        flags.push(("cluster.apiServer", &control_plane.api_server.extra_args, "audit-log-path"));
    }
    let mut outputs = Vec::new();
    for (section, args, flag) in flags {
        let Some(path) = args.get(flag).and_then(|values| values.last()) else { continue };
        // An empty value means no log, and `-` means standard output.
        if path.is_empty() || path == "-" {
            continue;
        }
        let field = format!("{section}.extraArgs.{flag}");
        outputs.push(Output { field, path, is_directory: flag.ends_with("-dir") });
    }
    outputs
}

pub(crate) async fn check(paths: &Paths, proposal: &Proposal) -> CheckResult {
    let before = proposal.old.as_deref().map(outputs).unwrap_or_default();
    for output in &outputs(&proposal.new.config) {
        // Only paths that the proposal adds or changes are checked.
        if before.contains(output) {
            continue;
        }
        let Output { field, path, is_directory } = output;
        // A first configuration is checked before the disk for /var is mounted.
        if proposal.old_tree.is_null() && path.starts_with("/var/") {
            continue;
        }
        let (target, is_directory) = (paths.at(path), *is_directory);
        let probed = daemon::task::blocking(move || probe(&target, is_directory)).await;
        probed.map_err(|error| refuse(format!("{field}: cannot write {path}: {error}")))?;
    }
    Ok(Vec::new())
}

/// Tests whether a path is writable, without leaving a file behind. The services create missing directories, so the
/// nearest existing ancestor is tested. This call blocks the thread.
fn probe(path: &Path, is_directory: bool) -> io::Result<()> {
    // If the path is missing or is meant to be a directory, the service must be able to create files in `existing`.
    if let Some(existing) = path.ancestors().find(|ancestor| ancestor.exists())
        && (existing != path || is_directory)
    {
        return tempfile::tempfile_in(existing).map(drop);
    }
    // Otherwise the path exists, and must be a writable file.
    if path.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok(nix::unistd::access(path, nix::unistd::AccessFlags::W_OK)?)
}
