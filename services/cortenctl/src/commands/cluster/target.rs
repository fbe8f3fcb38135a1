//! Turns the flags of `cortenctl cluster` into a list of machines, each with its patched configuration and with the
//! addresses at which it may be found before and after it gets that configuration.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};
use machine_api::v1::ClusterMachine;
use machine_config::Document;

use super::patched;
use crate::commands::gen_config::{Configs, Patches};
use crate::{connect, documents};

#[derive(Debug, clap::Args)]
pub(crate) struct MachineFlags {
    /// IP addresses of the control plane nodes, as their consoles show them, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "ADDR")]
    control_plane: Vec<String>,
    /// IP addresses of the worker nodes, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "ADDR")]
    worker: Vec<String>,
    #[command(flatten)]
    patches: MachinePatches,
}

#[derive(Debug, clap::Args)]
pub(super) struct MachinePatches {
    /// Patch for the machine at ADDR only, for example to set its host name or static address. Give the patch inline or
    /// as ADDR=@FILE; can be repeated
    #[arg(long, value_name = "ADDR=PATCH", value_parser = address_and_patch)]
    config_patch_for: Vec<(String, String)>,
}

fn address_and_patch(text: &str) -> anyhow::Result<(String, String)> {
    let (address, patch) = text.split_once('=').context("expected ADDR=PATCH or ADDR=@FILE")?;
    Ok((address.to_owned(), patch.to_owned()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    ControlPlane,
    Worker,
}

impl Role {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ControlPlane => "control plane",
            Self::Worker => "worker",
        }
    }
}

#[derive(Debug)]
pub(super) struct Target {
    /// The address from the command line or the cluster file, which the machine has before it is configured.
    pub(super) address: String,
    /// The static addresses in the machine's configuration, except `address`. Empty behind a port forward.
    pub(super) static_addresses: Vec<String>,
    /// The address at which the machine is expected once it is configured.
    pub(super) final_address: String,
    pub(super) hostname: Option<String>,
    pub(super) role: Role,
    pub(super) config: Document,
    /// JSON pointers to the fields of `config` that were set by command-line patches.
    pub(super) patched: Vec<String>,
}

impl Target {
    pub(super) fn new(address: &str, role: Role, config: Document, patched: Vec<String>) -> anyhow::Result<Self> {
        // Require an IP address, because a machine's certificate lists its addresses but not all of its DNS names.
        let (host, _port) = machine_client::split(address)?;
        let ip: IpAddr = host.parse().ok().with_context(|| format!("{address:?} is not an IP address"))?;
        // A loopback address or a port other than the default indicates a tunnel or a port forward.
        let is_forwarded = ip.is_loopback() || connect::is_forwarded(address);
        ensure!(role == Role::ControlPlane || !is_forwarded, "{address}: a worker must be reached at its own address");
        let checked = config.check()?;
        let is_worker = checked.role == machine_config::Role::Worker;
        ensure!(is_worker == (role == Role::Worker), "{address}: machine.type is not that of a {}", role.name());
        let is_virtual = checked.cluster.virtual_ip.is_some_and(|vip| ip == IpAddr::V4(vip.address));
        ensure!(!is_virtual, "{address} cannot be both a machine's own address and the virtual IP");
        let network = checked.machine.network;
        // The given address stays valid if it is configured statically, or if DHCP stays enabled.
        let keeps_address =
            network.static_addresses().any(|other| other == ip) || network.links().any(|link| link.dhcp.ipv4);
        // Behind a port forward, the machine's other addresses are not reachable.
        let others = network.static_addresses().filter(|other| *other != ip && !is_forwarded);
        let static_addresses: Vec<String> = others.map(|other| other.to_string()).collect();
        let final_address = match static_addresses.first() {
            Some(first) if !keeps_address => first.clone(),
            _ => address.to_owned(),
        };
        let hostname = network.hostname;
        Ok(Self { address: address.to_owned(), static_addresses, final_address, hostname, role, config, patched })
    }

    /// Describes a machine as the running cluster knows it. Its configuration is empty.
    pub(super) fn known(machine: &ClusterMachine) -> anyhow::Result<Self> {
        Ok(Self {
            address: machine.address.clone(),
            static_addresses: Vec::new(),
            final_address: machine.address.clone(),
            hostname: Some(machine.name.clone()),
            role: if machine.is_worker { Role::Worker } else { Role::ControlPlane },
            config: Document::read(&machine.name, "{}")?,
            patched: Vec::new(),
        })
    }

    /// Returns the host name, or the address if the configuration has no host name.
    pub(super) fn name(&self) -> &str {
        self.hostname.as_deref().unwrap_or(&self.address)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.address).chain(&self.static_addresses)
    }
}

/// Fails if two machines would have the same address or host name.
pub(super) fn check_distinct(targets: &[Target]) -> anyhow::Result<()> {
    // `owners` maps each address and host name to the machine that has it.
    let mut owners = BTreeMap::new();
    for target in targets {
        for claim in target.addresses().chain(&target.hostname) {
            // The key is the host and the port, so that an address is recognized with or without the default port.
            match owners.insert(machine_client::split(claim)?, &target.address) {
                Some(owner) if *owner == target.address => bail!("{claim} is named twice"),
                Some(owner) => bail!("{owner} and {} would both have {claim}", target.address),
                None => {}
            }
        }
    }
    Ok(())
}

/// Lists the addresses that the control planes have once they are configured.
pub(super) fn endpoints(targets: &[Target]) -> Vec<String> {
    targets
        .iter()
        .filter(|target| target.role == Role::ControlPlane)
        .map(|target| target.final_address.clone())
        .collect()
}

impl MachineFlags {
    /// Returns the machines in the order given, control planes first. The `shared` patches must already have been
    /// applied to `configs`.
    pub(super) fn targets(&self, configs: &Configs, shared: &Patches) -> anyhow::Result<Vec<Target>> {
        let control_planes = self
            .control_plane
            .iter()
            .map(|address| self.patches.target(address, Role::ControlPlane, &configs.controlplane, shared));
        let workers =
            self.worker.iter().map(|address| self.patches.target(address, Role::Worker, &configs.worker, shared));
        let targets = control_planes.chain(workers).collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(!targets.is_empty(), "name the machines with --control-plane or --worker");
        self.patches.check(&targets)?;
        Ok(targets)
    }
}

impl MachinePatches {
    /// Fails if a patch is for none of the machines, or if two machines would have the same address or host name.
    pub(super) fn check(&self, targets: &[Target]) -> anyhow::Result<()> {
        for (address, _) in &self.config_patch_for {
            let is_named = targets.iter().any(|target| target.address == *address);
            ensure!(is_named, "--config-patch-for: {address} is not the address of one of the machines");
        }
        check_distinct(targets)
    }

    /// Applies a machine's patches to `base`, to which the `shared` patches must already have been applied.
    pub(super) fn target(
        &self,
        address: &str,
        role: Role,
        base: &Document,
        shared: &Patches,
    ) -> anyhow::Result<Target> {
        let for_machine = self.config_patch_for.iter().filter(|(patched_address, _)| patched_address == address);
        let patches = documents::patches(&for_machine.map(|(_, patch)| patch.clone()).collect::<Vec<_>>())?;
        let config = documents::checked(base.clone(), &patches).with_context(|| address.to_owned())?;
        let mut patched = shared.fields(role == Role::Worker)?;
        patched.extend(patches.iter().flat_map(|patch| patched::fields(&patch.text)));
        Target::new(address, role, config, patched)
    }
}
