//! Derives the configurations of the new machines from the recorded ones. This module contacts no machine.

use std::net::SocketAddr;
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use machine_config::{Document, Secrets};
use serde_json::{Value, json};

use super::Args;
use crate::commands::cluster::directory::API_PORT;
use crate::commands::cluster::plan;
use crate::commands::cluster::target::{Role, Target};
use crate::commands::gen_config::Configs;
use crate::documents;

/// The value of `--machine`.
#[derive(Debug, Clone)]
pub(super) struct Placement {
    name: String,
    /// `None` for the address that the machine has had.
    address: Option<String>,
}

impl FromStr for Placement {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, address) = text.split_once('=').map_or((text, None), |(name, address)| (name, Some(address)));
        Ok(Self { name: name.to_owned(), address: address.map(str::to_owned) })
    }
}

/// A machine of the lost cluster.
pub(super) struct Recorded {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) version: String,
    pub(super) config: Document,
}

impl Recorded {
    pub(super) fn new(machine: config_backup::Machine) -> anyhow::Result<Self> {
        let config_backup::Machine { name, address, version, config } = machine;
        let config = Document::read(&format!("the configuration of {name}"), &config)?;
        Ok(Self { name, address, version, config })
    }

    pub(super) fn role(&self) -> Role {
        if self.config.tree()["machine"]["type"] == "worker" { Role::Worker } else { Role::ControlPlane }
    }

    /// Returns the configuration for another server, which gets this machine's name even if that came from DHCP. The
    /// permission to erase disks is not passed on, since the server may be the same, with data on them.
    fn for_successor(&self) -> anyhow::Result<Document> {
        let mut machine = self.config.tree()["machine"].clone();
        machine["network"]["hostname"] = self.name.as_str().into();
        let volumes = machine.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten();
        volumes.for_each(|volume| remove(volume, "wipe"));
        if let Some(install) = machine.get_mut("install") {
            remove(install, "wipe");
        }
        // An unchanged document keeps its comments.
        if machine == self.config.tree()["machine"] {
            return Ok(self.config.clone());
        }
        let patch = json!([{"op": "replace", "path": "/machine", "value": machine}]);
        Ok(self.config.clone().patch("the restore", &patch.to_string())?)
    }
}

fn remove(mapping: &mut Value, field: &str) {
    if let Some(fields) = mapping.as_object_mut() {
        fields.retain(|name, _| name != field);
    }
}

/// The machines of the restored cluster.
pub(super) struct Machines {
    /// The first one is a control plane. Each has the host name of a recorded machine.
    pub(super) targets: Vec<Target>,
    pub(super) is_drill: bool,
}

impl Machines {
    /// `drill` has the new secrets if the restore is a drill.
    pub(super) fn new(recorded: &[Recorded], args: &Args, drill: Option<&Secrets>) -> anyhow::Result<Self> {
        let placed = place(recorded, &args.machine)?;
        for (machine, address) in placed.iter().filter(|_| drill.is_some()) {
            let is_free = recorded.iter().all(|other| other.address != *address);
            ensure!(
                is_free,
                "{address} is in use by the original cluster: name a spare server with --machine {}=ADDR",
                machine.name
            );
        }
        let build = |endpoint: Option<&str>| {
            let targets = placed.iter().map(|(machine, address)| target(machine, address, endpoint, args, drill));
            let targets = targets.collect::<anyhow::Result<Vec<_>>>()?;
            anyhow::Ok(Self { targets, is_drill: drill.is_some() })
        };
        // The endpoint depends on the addresses of the control planes, which the patches may change.
        let draft = build(None)?;
        let machines = match draft.new_endpoint(recorded)? {
            Some(endpoint) => build(Some(&endpoint))?,
            None => draft,
        };
        args.machine_patches.check(&machines.targets)?;
        for target in &machines.targets {
            plan::check_keys(target, machines.targets[0].config.tree()).map_err(|_| {
                let name = target.hostname.as_deref().unwrap_or_default();
                anyhow::anyhow!("{name} has different keys than the first control plane: patch it, or leave it out")
            })?;
        }
        Ok(machines)
    }

    pub(super) fn target(&self, name: &str) -> Option<&Target> {
        self.targets.iter().find(|target| target.hostname.as_deref() == Some(name))
    }

    /// Returns the URL of the first control plane if the recorded endpoint will not lead to the restored cluster.
    fn new_endpoint(&self, recorded: &[Recorded]) -> anyhow::Result<Option<String>> {
        let old = recorded[0].config.check()?.cluster.endpoint;
        let was_machine = recorded.iter().any(|machine| machine.address == old.host);
        let is_kept = |target: &Target| {
            target.role == Role::ControlPlane
                && (target.final_address == old.host || target.static_addresses.contains(&old.host))
        };
        if !self.is_drill && (!was_machine || self.targets.iter().any(is_kept)) {
            return Ok(None);
        }
        let (host, _port) = machine_client::split(&self.targets[0].final_address)?;
        Ok(Some(format!("https://{}", SocketAddr::new(host.parse()?, API_PORT))))
    }

    /// Returns controlplane.yaml and worker.yaml, from which `cluster add` configures further machines.
    pub(super) fn templates(&self) -> anyhow::Result<Configs> {
        let controlplane = template(&self.targets[0].config)?;
        let worker = match self.targets.iter().find(|target| target.role == Role::Worker) {
            Some(worker) => template(&worker.config)?,
            None => {
                let base = machine_config::worker_base(controlplane.tree());
                // Patching turns the JSON into YAML.
                Document::read("worker.yaml", &base.to_string())?.patch("the restore", "{}")?
            }
        };
        Ok(Configs { controlplane, worker })
    }
}

/// Returns the machines to restore with their addresses, in the recorded order.
fn place<'a>(recorded: &'a [Recorded], flags: &'a [Placement]) -> anyhow::Result<Vec<(&'a Recorded, &'a str)>> {
    let names: Vec<&str> = recorded.iter().map(|machine| machine.name.as_str()).collect();
    for Placement { name, .. } in flags {
        ensure!(names.contains(&name.as_str()), "--machine: the backup has no {name}, only {}", names.join(", "));
        ensure!(flags.iter().filter(|flag| flag.name == *name).count() == 1, "--machine: {name} is named twice");
    }
    let with_address = |machine: &'a Recorded| match flags.iter().find(|flag| flag.name == machine.name) {
        Some(flag) => Some((machine, flag.address.as_deref().unwrap_or(&machine.address))),
        None => flags.is_empty().then_some((machine, machine.address.as_str())),
    };
    let placed: Vec<_> = recorded.iter().filter_map(with_address).collect();
    let has_control_plane = placed.first().is_some_and(|(machine, _)| machine.role() == Role::ControlPlane);
    ensure!(has_control_plane, "--machine must name a control plane, such as {}", recorded[0].name);
    Ok(placed)
}

fn target(
    machine: &Recorded,
    address: &str,
    endpoint: Option<&str>,
    args: &Args,
    drill: Option<&Secrets>,
) -> anyhow::Result<Target> {
    let mut config = machine.for_successor()?;
    if let Some(secrets) = drill {
        config = config.for_drill(secrets)?;
    }
    if let Some(endpoint) = endpoint {
        config = config.patch("the restore", &json!({"cluster": {"endpoint": endpoint}}).to_string())?;
    }
    let patches = documents::patches(&args.patches.of_role(machine.role() == Role::Worker))?;
    let config = documents::checked(config, &patches).with_context(|| machine.name.clone())?;
    let mut target = args.machine_patches.target(address, machine.role(), &config, &args.patches)?;
    // The plan then says that a worker that has survived needs the new endpoint.
    target.patched.extend(endpoint.map(|_| "/cluster/endpoint".to_owned()));
    let name = &machine.name;
    ensure!(target.hostname.as_ref() == Some(name), "{name} must keep its host name, to which its volumes are tied");
    let is_drill = target.config.tree()["cluster"]["drill"].is_object();
    ensure!(is_drill || drill.is_none(), "{name}: a patch must not remove cluster.drill");
    Ok(target)
}

/// Removes the name and the addresses from a machine's configuration, unless other settings depend on them.
fn template(config: &Document) -> anyhow::Result<Document> {
    let mut patch = json!({"network": {"hostname": null, "interfaces": null, "bgp": null}});
    if config.tree()["machine"]["kubelet"].is_object() {
        patch["kubelet"] = json!({"nodeIP": null});
    }
    let general = config.clone().patch("the restore", &json!({"machine": patch}).to_string())?;
    Ok(if general.check().is_ok() { general } else { config.clone() })
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};
    use machine_config::NewCluster;

    use super::*;
    use crate::commands::gen_config::{Patches, new_secrets};

    /// Returns the control planes `a` and `b` and the worker `w`, at 192.0.2.1 to 192.0.2.3.
    fn recorded(endpoint_host: &str, patch: &str) -> Vec<Recorded> {
        let endpoint = format!("https://{endpoint_host}:6443");
        let cluster = NewCluster { name: "demo".into(), endpoint, cert_sans: Vec::new(), install_disk: None };
        let patches = Patches { config_patch: vec![patch.to_owned()], ..Patches::default() };
        let Configs { controlplane, worker } = Configs::generate(&cluster, &new_secrets().unwrap(), &patches).unwrap();
        let machines = [("a", controlplane.clone()), ("b", controlplane), ("w", worker)].into_iter().zip(1..);
        let record = |((name, config), host): ((&str, Document), u8)| Recorded {
            name: name.to_owned(),
            address: format!("192.0.2.{host}"),
            version: String::new(),
            config,
        };
        machines.map(record).collect()
    }

    fn restore(recorded: &[Recorded], flags: &str) -> anyhow::Result<Machines> {
        let line = ["restore", "demo", "--recovery-file", "file"].into_iter().chain(flags.split_whitespace());
        let matches = Args::augment_args(clap::Command::new("restore")).try_get_matches_from(line)?;
        let args = Args::from_arg_matches(&matches)?;
        Machines::new(recorded, &args, args.drill.then(|| new_secrets().unwrap()).as_ref())
    }

    #[test]
    fn the_endpoint_leads_to_the_restored_cluster() {
        for (old, flags, expected) in [
            ("192.0.2.1", "", "192.0.2.1"),
            ("192.0.2.1", "--machine b --machine w", "192.0.2.2"),
            ("192.0.2.1", "--machine a=192.0.2.9", "192.0.2.9"),
            ("192.0.2.1", "--machine a=192.0.2.9 --machine b=192.0.2.1", "192.0.2.1"),
            ("192.0.2.1", "--machine a=192.0.2.9 --machine w=192.0.2.1", "192.0.2.9"),
            ("api.example", "--machine a=192.0.2.9", "api.example"),
            ("api.example", "--machine a=192.0.2.9 --machine w=192.0.2.8 --drill", "192.0.2.9"),
            ("192.0.2.1", r#"--machine b --config-patch {"cluster":{"endpoint":"https://own:6443"}}"#, "own"),
        ] {
            let machines = restore(&recorded(old, "{}"), flags).unwrap();
            let Configs { controlplane, worker } = machines.templates().unwrap();
            for config in machines.targets.iter().map(|target| &target.config).chain([&controlplane, &worker]) {
                assert_eq!(config.check().unwrap().cluster.endpoint.host, expected, "{flags}");
            }
        }
    }

    #[test]
    fn a_machine_gets_its_name_but_no_permission_to_erase() {
        let patch = "machine:
            install: {disk: /dev/sda, wipe: true}
            volumes: [{name: v, diskSelector: {serial: ABC}, wipe: true}]";
        let machines = restore(&recorded("192.0.2.1", patch), "").unwrap();
        for (target, name) in machines.targets.iter().zip(["a", "b", "w"]) {
            assert_eq!(target.hostname.as_deref(), Some(name));
            assert!(target.config.text().contains("serial") && !target.config.text().contains("wipe"), "{name}");
        }
        assert!(!machines.templates().unwrap().worker.text().contains("hostname"));
    }

    #[test]
    fn wrong_flags_are_refused() {
        for (flags, reason) in [
            ("--machine x", "the backup has no x, only a, b, w"),
            ("--machine a --machine a=192.0.2.9", "a is named twice"),
            ("--machine a --drill", "192.0.2.1 is in use by the original cluster"),
            ("--machine w", "must name a control plane"),
            ("--machine a=192.0.2.2 --machine b", "192.0.2.2 is named twice"),
            ("--machine a=server", "not an IP address"),
            (r#"--config-patch-for 192.0.2.3={"machine":{"network":{"hostname":"x"}}}"#, "w must keep its host name"),
            (r#"--machine a=192.0.2.9 --drill --config-patch {"cluster":{"drill":null}}"#, "must not remove"),
        ] {
            let error = restore(&recorded("192.0.2.1", "{}"), flags).err().unwrap();
            assert!(format!("{error:#}").contains(reason), "{flags}: {error:#}");
        }
    }
}
