//! Asks the services whether they know the flags in `extraArgs`. One that does not would never start.

use std::collections::BTreeMap;
use std::process::Stdio;

use machine_config::{Config, Role};
use tonic::Status;

use crate::machine::Paths;

/// Lists each service with its section of the configuration and its flags.
fn all(config: &Config) -> Vec<(&'static str, &'static str, &BTreeMap<String, String>)> {
    let mut all = vec![("kubelet", "machine.kubelet", &config.machine.kubelet.extra_args)];
    all.extend(config.cluster.proxy.iter().map(|proxy| ("kube-proxy", "cluster.proxy", &proxy.extra_args)));
    let devices = &config.machine.devices;
    all.extend(devices.enabled.then_some(("device-manager", "machine.devices", &devices.extra_args)));
    if let Role::ControlPlane(own) = &config.role {
        all.extend([
            ("store", "cluster.etcd", &own.store_args),
            ("kube-apiserver", "cluster.apiServer", &own.api_server.extra_args),
            ("kube-controller-manager", "cluster.controllerManager", &own.controller_manager_args),
            ("kube-scheduler", "cluster.scheduler", &own.scheduler.extra_args),
        ]);
    }
    all
}

/// Checks the flags of the services for which they change. A service parses all that precede `--help`, and then ends.
pub(super) async fn check(paths: &Paths, old: Option<&Config>, new: &Config) -> Result<(), Status> {
    let old = old.map(all).unwrap_or_default();
    for (service, section, flags) in all(new) {
        if flags.is_empty() || old.contains(&(service, section, flags)) {
            continue;
        }
        let mut command = tokio::process::Command::new(paths.at("/usr/bin").join(service));
        command.args(flags.iter().map(|(name, value)| format!("--{name}={value}"))).arg("--help");
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.map_err(|error| Status::internal(format!("{service}: {error}")))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            return Err(Status::invalid_argument(format!("{section}.extraArgs: {service} would not start: {reason}")));
        }
    }
    Ok(())
}
