//! Switches off the services that the configuration no longer enables, and removes what they leave behind.
//!
//! A service keeps its nftables rules and addresses when it stops, so that a restart interrupts no traffic. This module
//! removes them.
//!
//! A service counts as switched on while its argument file exists. The file is removed last, so that the cleanup is
//! repeated if machined dies halfway. A service without the file is not cleaned up, since a third-party replacement may
//! use the same table names and addresses.

use daemon::Outcome;
use init_api::Request;
use ipnet::IpNet;
use machine_api::web;
use machine_config::{Config, ContainerRuntime, Role};
use node_services::{SERVICES, Spec, Switch};
use telemetry_api::{DATA_DIRECTORY, victoria_metrics};

use crate::crio;
use crate::host::files;
use crate::machine::Machine;
use crate::subsystems::services::args;

/// The CDI file of `device-manager`. If it stayed, containerd would keep handing out devices that nothing tracks.
const CDI_SPECIFICATION: &str = "/var/run/cdi/corten.json";
/// The runtime's cache of the answers of CNI plugins.
const CNI_RESULTS: &str = "/var/lib/cni/results";

/// Stops and cleans up each service that is switched on but that `config` disables.
pub(super) async fn turn_off(machine: &Machine, config: &Config) -> Outcome {
    for spec in SERVICES.iter().filter(|spec| !args::is_enabled(spec, config) && !machine.is_switched_off(spec)) {
        tracing::info!("switching off {}", spec.name);
        if spec.switch == Some(Switch::Bgp) {
            // Remove the settings file first, so that the BGP speaker withdraws its routes as it stops. If the file
            // exists, the speaker assumes a restart, and leaves the routes with the routers.
            files::remove(&machine.paths.at(bgp_api::SETTINGS_FILE))?;
        }
        machine.init.stop(spec.name).await?;
        match spec.switch {
            Some(Switch::Proxy | Switch::Bgp) => delete_tables(spec.name).await?,
            Some(Switch::Netboot) => {
                files::remove(&machine.paths.at(netboot_api::STATUS_FILE))?;
                delete_tables(spec.name).await?;
            }
            Some(Switch::Dns) => {
                delete_dns_addresses(config).await?;
                delete_tables(spec.name).await?;
            }
            Some(Switch::Devices) => files::remove(&machine.paths.at(CDI_SPECIFICATION))?,
            Some(Switch::Gateway) if !matches!(config.role, Role::Worker) => {
                // Failures are only logged, since this configuration may be the one that repairs the API server.
                if let Err(error) = clean_up(machine, spec).await {
                    tracing::warn!(%error, "failed to clean up the gateway's Services");
                }
            }
            Some(Switch::Storage) if !matches!(config.role, Role::Worker) => {
                if let Err(error) = clean_up(machine, spec).await {
                    tracing::warn!(%error, "failed to clean up the StorageClasses");
                }
            }
            Some(Switch::Telemetry) => {
                if let Err(error) = clean_up(machine, spec).await {
                    tracing::warn!(%error, "failed to clean up telemetry's Lease");
                }
            }
            Some(Switch::Dashboard) => drop(tokio::fs::remove_dir_all(machine.paths.at(web::LINKS)).await),
            Some(Switch::VictoriaMetrics) => files::remove(&machine.paths.at(victoria_metrics::PASSWORD_FILE))?,
            // These services need no cleanup here. The pod network and the runtime change only with a reboot, and
            // volumes keep their data. `Gateway` and `Storage` reach this arm only on a worker. The remaining services
            // leave nothing behind.
            Some(
                Switch::PodNetwork
                | Switch::Crio
                | Switch::LoadBalancer
                | Switch::StorageLayer
                | Switch::Gateway
                | Switch::Storage,
            )
            | None => {}
        }
        files::remove(&machine.paths.at(spec.args_file()))?;
        // This only clears the stopped state in PID 1. The service starts once it has an argument file again.
        machine.init.call(Request::ServiceStart(spec.name.to_owned())).await?;
    }
    remove_unused_data(machine, config).await;
    discard_crio_storage(machine, config.machine.settings.runtime).await;
    Ok(())
}

/// Removes the data directories of the services that `config` disables. It does so even if a service had no argument
/// file, since a machine can boot into a configuration that it has not applied before.
async fn remove_unused_data(machine: &Machine, config: &Config) {
    let telemetry = config.cluster.telemetry.as_ref();
    let has_victoria_metrics = telemetry.is_some_and(|telemetry| telemetry.settings.victoria_metrics);
    for (directory, is_used) in [
        (DATA_DIRECTORY, telemetry.is_some()),
        (victoria_metrics::DATA_DIRECTORY, has_victoria_metrics),
        (web::DATA_DIRECTORY, config.cluster.dashboard.is_some()),
    ] {
        if !is_used
            && let Err(error) = tokio::fs::remove_dir_all(machine.paths.at(directory)).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "failed to remove {directory}");
        }
    }
}

/// Removes CRI-O's images and containers before the runtime's first start in a boot, if the machine has changed to
/// containerd or if CRI-O has not stopped cleanly. After a power cut, the files of a recent pull may be empty, which
/// CRI-O would never notice.
async fn discard_crio_storage(machine: &Machine, runtime: ContainerRuntime) {
    let is_clean = tokio::fs::metadata(machine.paths.at(crio::CLEAN_SHUTDOWN)).await.is_ok();
    if crio::is_selected(&machine.paths) || (runtime == ContainerRuntime::Crio && is_clean) {
        return;
    }
    match tokio::fs::remove_dir_all(machine.paths.at(crio::STORAGE)).await {
        Ok(()) if runtime == ContainerRuntime::Crio => {
            machine.console_warn("CRI-O has not stopped cleanly: its images will be pulled again");
        }
        // CRI-O would have removed the results of its former pods, but containerd only knows its own.
        Ok(()) => drop(tokio::fs::remove_dir_all(machine.paths.at(CNI_RESULTS)).await),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(%error, "failed to remove {}", crio::STORAGE),
    }
}

/// Runs a service with its last arguments and `--cleanup`.
async fn clean_up(machine: &Machine, spec: &Spec) -> Outcome {
    const DEADLINE: std::time::Duration = std::time::Duration::from_secs(120);
    let arguments = std::fs::read_to_string(machine.paths.at(spec.args_file()))?;
    let mut command = std::process::Command::new(machine.paths.at("/usr/bin").join(spec.name));
    command.args(arguments.lines()).arg("--cleanup");
    let output = daemon::child::run(command, Vec::new(), DEADLINE).await?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default().into())
}

async fn delete_tables(name: &str) -> Outcome {
    // Each table is added first, because deleting one that does not exist is an error.
    let commands = ["ip", "ip6"].map(|family| format!("add table {family} {name}\ndelete table {family} {name}\n"));
    netlink::nft(&commands.concat()).await?;
    Ok(())
}

async fn delete_dns_addresses(config: &Config) -> Outcome {
    let handle = netlink::Handle::new()?;
    let Some(loopback) = handle.link_by_name("lo").await? else { return Ok(()) };
    for address in config.cluster.dns_service_ips() {
        handle.delete_address(loopback.index, IpNet::from(address)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::files::Entry;

    #[tokio::test]
    async fn the_storage_of_crio_is_kept_only_if_it_is_in_use_or_was_synced() {
        use ContainerRuntime::{Containerd, Crio};
        let layer = format!("{}/overlay/1", crio::STORAGE);
        // The second column is a further file that exists.
        for (runtime, file, is_kept) in [
            (Crio, crio::CLEAN_SHUTDOWN, true),
            (Crio, "/run/corten/args/crio", true),
            (Crio, "/other", false),
            (Containerd, crio::CLEAN_SHUTDOWN, false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let machine = Machine::new(root.path().to_owned());
            files::write_all(&machine.paths, &[Entry::public(&layer, ""), Entry::public(file, "")]).unwrap();
            discard_crio_storage(&machine, runtime).await;
            assert_eq!(machine.paths.at(&layer).exists(), is_kept, "{runtime:?} with {file}");
        }
    }
}
