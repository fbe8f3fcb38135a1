//! Switches off the services that the configuration no longer enables, and removes what they leave in the kernel.
//!
//! A service keeps its rules and addresses when it stops, so that a restart interrupts nothing. Its argument file is
//! removed last and thus records that cleaning up is due, even if machined dies halfway. Without that file nothing is
//! touched, since a replacement may use the same names.

use daemon::Outcome;
use init_api::Request;
use ipnet::IpNet;
use machine_config::Config;
use node_services::{SERVICES, Switch};

use crate::machine::Machine;
use crate::{args, files};

/// Would let containerd go on handing out devices that nobody keeps track of.
const CDI_SPECIFICATION: &str = "/var/run/cdi/corten.json";

pub(super) async fn turn_off(machine: &Machine, config: &Config) -> Outcome {
    for spec in SERVICES.iter().filter(|spec| !args::is_enabled(spec, config) && !machine.is_switched_off(spec)) {
        tracing::info!("switching off {}", spec.name);
        machine.init.stop(spec.name).await?;
        match spec.switch {
            Some(Switch::Proxy) => delete_tables(spec.name).await?,
            Some(Switch::Dns) => delete_dns_addresses(config).await?,
            Some(Switch::Devices) => files::remove(&machine.paths.at(CDI_SPECIFICATION))?,
            // The pod network changes only with a reboot, and the others leave nothing.
            Some(Switch::PodNetwork | Switch::LoadBalancer | Switch::Gateway) | None => {}
        }
        files::remove(&machine.paths.at(spec.args_file()))?;
        // This only lifts the stop: the service starts once it has arguments again.
        machine.init.call(Request::ServiceStart(spec.name.to_owned())).await?;
    }
    Ok(())
}

async fn delete_tables(name: &str) -> Outcome {
    // Only a table that exists can be deleted.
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
