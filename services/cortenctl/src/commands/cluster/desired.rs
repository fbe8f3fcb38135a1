//! Loads a cluster file and its secrets, and derives each machine's configuration from them. The secrets, the
//! configurations and the credentials stay in memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use machine_config::{ClusterFile, ClusterNode, Document, Endpoint, Secrets};

use super::session::Session;
use super::target::{self, Role, Target};
use super::{patched, site};
use crate::commands::gen_config;
use crate::commands::install::Installation;
use crate::{Global, connect, documents, labels, output, progress};

#[derive(Debug, clap::Args)]
pub(super) struct Files {
    /// Path to the cluster file
    #[arg(short, long, default_value = "cluster.yaml", value_name = "FILE")]
    pub(super) file: PathBuf,
    /// Path to the cluster's secrets, in the format of `gen secrets`, or - for standard input (standard output for
    /// `cluster export`)
    #[arg(long, default_value = "secrets.yaml", value_name = "FILE")]
    pub(super) secrets: PathBuf,
}

impl Files {
    /// Returns what messages call the secrets.
    pub(super) fn secrets_name(&self) -> &Path {
        if documents::is_pipe(&self.secrets) { Path::new("standard input") } else { &self.secrets }
    }
}

pub(super) struct Desired {
    pub(super) file: ClusterFile,
    /// One for each of `file.nodes`, in the same order.
    pub(super) targets: Vec<Target>,
    /// The directory of the cluster file, to which the paths in it are relative.
    directory: PathBuf,
    secrets: Secrets,
}

impl Desired {
    /// Fails if the file, or the configuration of any machine, is invalid. No machine is contacted.
    pub(super) fn load(files: &Files) -> anyhow::Result<Self> {
        let directory = files.file.parent().map(Path::to_owned).unwrap_or_default();
        let read_patch = |name: &str| std::fs::read_to_string(directory.join(name));
        let file = ClusterFile::parse(&files.file.display().to_string(), &documents::read(&files.file)?, &read_patch)?;

        let text = documents::read_or_stdin(&files.secrets).context("--secrets")?;
        let name = files.secrets_name().display().to_string();
        let owner =
            labels::print_label(files.secrets_name(), &text).map(|label| label.cluster.name).unwrap_or_default();
        ensure!(owner.is_empty() || owner == file.name, "{name} belongs to cluster {owner}, not to {}", file.name);
        let (secrets, variables) = Secrets::parse_with_variables(&name, &text)?;

        let generated = file.generate(&secrets)?;
        let mut targets = Vec::new();
        let mut warnings = Vec::new();
        for node in &file.nodes {
            let config = node.configure(&generated, &variables)?;
            warnings.extend(config.check()?.warnings);
            warnings.extend(node.literal_secrets());
            let patches = node.patches(&variables)?;
            let patched = patches.iter().flat_map(|patch| patched::fields(&patch.to_string())).collect();
            targets.push(target(node, config, patched)?);
        }
        for (node, target) in file.nodes.iter().zip(&targets) {
            site::check_same_subnets(target, targets[0].config.tree())
                .map_err(|error| node.error("patches", format!("{error}: set the subnets for all machines")))?;
        }
        warnings.sort();
        warnings.dedup();
        warnings.iter().for_each(|warning| progress::warn(warning));
        Ok(Self { file, targets, directory, secrets })
    }

    pub(super) fn endpoint(&self) -> anyhow::Result<Endpoint> {
        Ok(self.targets.first().context("the file has no machines")?.config.check()?.cluster.endpoint)
    }

    /// Renders a cortenctl.yaml with a new administrator's certificate.
    pub(super) fn credentials(&self) -> anyhow::Result<String> {
        self.credentials_for(&target::endpoints(&self.targets))
    }

    /// Returns `global` with credentials that find the control planes both before and after a change of address.
    pub(super) fn authenticate(&self, global: &Global) -> anyhow::Result<Global> {
        let control_planes = self.file.nodes.iter().filter(|node| node.is_control_plane);
        let mut endpoints = target::endpoints(&self.targets);
        endpoints.extend(control_planes.filter_map(|node| node.current_address.clone()));
        Ok(Global { credentials: Some(self.credentials_for(&endpoints)?), ..global.clone() })
    }

    fn credentials_for(&self, endpoints: &[String]) -> anyhow::Result<String> {
        gen_config::credentials(&self.file.name, endpoints, &self.secrets.machine_ca, "admin")
    }

    /// Forgets the `currentAddress` of each machine that has moved to its `ipAddress`. DHCP may have given the former
    /// to a blank machine, which must not be mistaken for it.
    pub(super) async fn locate(&mut self, session: &Session<'_>) -> anyhow::Result<()> {
        let checks = self.targets.iter().map(|target| async move {
            target.address != target.final_address && session.has_member(&target.final_address, target.name()).await
        });
        let has_moved = connect::bounded(checks).await;
        for (target, has_moved) in self.targets.iter_mut().zip(has_moved) {
            if has_moved {
                let address = target.final_address.clone();
                target.static_addresses.retain(|other| *other != address);
                target.address = address;
            }
        }
        target::check_distinct(&self.targets)
    }

    /// Applies a patch to the configurations of all machines.
    pub(super) fn patch(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        for target in &mut self.targets {
            target.config = target.config.clone().patch(name, text)?;
        }
        Ok(())
    }

    /// Returns a machine's image in the form that `upgrade --image` takes.
    pub(super) fn image(&self, node: &ClusterNode) -> Option<String> {
        self.local_image(node).map(|path| path.display().to_string()).or_else(|| node.image.clone())
    }

    pub(super) fn local_image(&self, node: &ClusterNode) -> Option<PathBuf> {
        node.image.as_ref().filter(|image| !image.contains("://")).map(|image| self.directory.join(image))
    }

    /// Returns the installations by address, for the machines that `is_blank` selects by their index. A machine gets
    /// its image if that is a file, and otherwise copies its boot medium.
    pub(super) fn installations(
        &self,
        is_blank: impl Fn(usize) -> bool,
    ) -> anyhow::Result<BTreeMap<String, Installation>> {
        let mut images: BTreeMap<PathBuf, Arc<[u8]>> = BTreeMap::new();
        let mut installations = BTreeMap::new();
        for (index, (node, target)) in self.file.nodes.iter().zip(&self.targets).enumerate() {
            let Some(install) = node.install.as_ref().filter(|_| is_blank(index)) else { continue };
            let path = self.local_image(node);
            if let Some(path) = path.as_ref().filter(|path| !images.contains_key(*path)) {
                let unreadable = |error: std::io::Error| node.error("image", format!("{}: {error}", path.display()));
                images.insert(path.clone(), std::fs::read(path).map_err(unreadable)?.into());
            }
            let image = path.and_then(|path| images.get(&path).cloned());
            installations.insert(target.address.clone(), Installation::new(install, image));
        }
        Ok(installations)
    }
}

fn target(node: &ClusterNode, config: Document, patched: Vec<String>) -> anyhow::Result<Target> {
    let role = if node.is_control_plane { Role::ControlPlane } else { Role::Worker };
    let address = node.current_address.as_ref().unwrap_or(&node.address);
    let target = Target::new(address, role, config, patched)
        .map_err(|error| node.error("ipAddress", output::one_line(&error)))?;
    let gets_address = match node.current_address {
        Some(_) => target.static_addresses.contains(&node.address),
        None => target.final_address == node.address,
    };
    if !gets_address {
        let message = format!("the patches do not give {} this address in machine.network.interfaces", node.hostname);
        return Err(node.error("ipAddress", message).into());
    }
    Ok(Target { final_address: node.address.clone(), ..target })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Loads a file with one control plane, whose entry ends with `fields` from line 7 on.
    fn load(fields: &str) -> anyhow::Result<Desired> {
        let directory = tempfile::tempdir()?;
        let [file, secrets, patch] =
            ["cluster.yaml", "secrets.yaml", "static.yaml"].map(|it| directory.path().join(it));
        let top = "clusterName: demo\nendpoint: https://192.0.2.1:6443\nnodes:\n- hostname: a\n  controlPlane: true";
        std::fs::write(&file, format!("{top}\n  ipAddress: 192.0.2.1\n{fields}"))?;
        std::fs::write(&secrets, gen_config::new_secrets()?.to_yaml())?;
        std::fs::write(patch, "machine: {network: {interfaces: [{interface: eth0, addresses: ['${own}/24']}]}}")?;
        Desired::load(&Files { file, secrets })
    }

    #[test]
    fn subnets_count_as_set_even_in_a_variable_and_must_agree() {
        let own = "  variables: {site: {network: {podSubnets: [172.24.0.0/16]}}}\n  patches: [{cluster: '${site}'}]\n";
        assert_eq!(load(own).unwrap().targets[0].patched, ["/cluster/network/podSubnets"]);
        let error = load(&format!("{own}- {{hostname: w, ipAddress: 192.0.2.2}}\n")).err().unwrap();
        assert!(error.to_string().contains("set the subnets for all machines"), "{error}");
    }

    #[test]
    fn a_machine_must_get_the_address_that_the_file_gives_it() {
        let with_address = |own: &str| format!("  patches: ['@static.yaml']\n  variables: {{own: {own}}}\n");
        let moving = "  currentAddress: 192.0.2.77\n";
        for (fields, expected) in [
            (String::new(), Some("192.0.2.1")),
            (with_address("192.0.2.1"), Some("192.0.2.1")),
            (with_address("192.0.2.1") + moving, Some("192.0.2.77")),
            (with_address("192.0.2.2"), None),
            (moving.to_owned(), None),
        ] {
            match load(&fields) {
                Ok(desired) => {
                    let target = &desired.targets[0];
                    assert_eq!((Some(target.address.as_str()), target.final_address.as_str()), (expected, "192.0.2.1"));
                }
                Err(error) => {
                    let is_located = error.to_string().contains("cluster.yaml:6: ipAddress: the patches do not give");
                    assert!(expected.is_none() && is_located, "{fields}: {error}");
                }
            }
        }
    }
}
