//! The differences between two configurations, and what each means for a running machine.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Value, json};

use crate::document::Document;
use crate::read::{DOMAIN, PODS, SERVICES};
use crate::rotation;

/// The way in which a change of a field takes effect on a member of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// At once, restarting the services that depend on the field.
    Live,
    /// At once, and it may cut off the client that asked for it.
    Network,
    /// At the next boot.
    Reboot,
    /// Only after a reset.
    Never,
    /// Not at all, although the change is accepted.
    None,
}

/// Effects by path; the first match counts. An unlisted field needs a reboot, since every field is read at boot.
const EFFECTS: &[(&str, Effect)] = &[
    ("machine.type", Effect::Never),
    // Like the other signers, except in a rotation.
    ("machine.ca", Effect::Never),
    ("machine.acceptedCAs", Effect::Live),
    (crate::encryption::ENCRYPTION_PATH, Effect::Never),
    ("machine.token", Effect::Live),
    ("machine.certSANs", Effect::Live),
    // It names the Node, and is part of every identity of the machine.
    ("machine.network.hostname", Effect::Reboot),
    // It installs no routes.
    ("machine.network.bgp", Effect::Live),
    ("machine.network", Effect::Network),
    ("machine.kubelet.nodeIP", Effect::Network),
    ("machine.kubelet", Effect::Live),
    ("machine.volumes", Effect::Live),
    ("machine.devices", Effect::Live),
    ("machine.time", Effect::Live),
    ("machine.proxy", Effect::Live),
    ("machine.trustedRoots", Effect::Live),
    // Running pods belong to the former runtime.
    ("machine.runtime", Effect::Reboot),
    ("machine.registries", Effect::Live),
    ("machine.runtimes", Effect::Live),
    ("machine.defaultRuntimeHandler", Effect::Live),
    ("machine.nri", Effect::Live),
    ("machine.sysctls", Effect::Live),
    ("machine.kernel.modules", Effect::Live),
    ("machine.layers", Effect::Live),
    ("machine.trim", Effect::Live),
    ("machine.sysfs", Effect::Live),
    ("machine.sizing", Effect::Live),
    ("machine.watchdog", Effect::Live),
    ("machine.upgrade", Effect::Live),
    ("machine.logging", Effect::Live),
    ("cluster.name", Effect::Live),
    ("cluster.endpoint", Effect::Live),
    ("cluster.ca", Effect::Never),
    ("cluster.acceptedCAs", Effect::Live),
    ("cluster.etcd.ca", Effect::Never),
    ("cluster.etcd.acceptedCAs", Effect::Live),
    ("cluster.etcd.extraArgs", Effect::Live),
    ("cluster.serviceAccount.acceptedKeys", Effect::Live),
    ("cluster.serviceAccount", Effect::Never),
    // Running pods have the interfaces of the old plugin, and nobody could remove what a foreign one has set up.
    ("cluster.network.cni.name", Effect::Reboot),
    ("cluster.network.cni", Effect::Live),
    ("cluster.network", Effect::Never),
    ("cluster.proxy", Effect::Live),
    ("cluster.dns", Effect::Live),
    ("cluster.loadBalancer", Effect::Live),
    ("cluster.gateway", Effect::Live),
    ("cluster.loadBalancerPools", Effect::Live),
    ("cluster.virtualIP", Effect::Live),
    ("cluster.snapshots", Effect::Live),
    ("cluster.storage", Effect::Live),
    ("cluster.telemetry", Effect::Live),
    ("cluster.dashboard", Effect::Live),
    ("cluster.drill", Effect::Live),
    ("cluster.spiffe", Effect::Live),
    ("cluster.runtimeClasses", Effect::Live),
    ("cluster.inlineManifests", Effect::Live),
    ("cluster.extraManifests", Effect::Live),
    ("cluster.machines", Effect::Live),
    ("cluster.apiServer", Effect::Live),
    ("cluster.controllerManager", Effect::Live),
    ("cluster.scheduler", Effect::Live),
];

/// Fields that a member of a cluster is past using, with the reason.
const SPENT: &[(&str, &str)] = &[
    ("machine.install", "the machine already has its disk"),
    ("cluster.allowSchedulingOnControlPlanes", "it applies only when the Node registers; use kubectl taint"),
];

/// Fields that workers ignore.
pub(crate) const CONTROL_PLANE_ONLY: &[&str] = &[
    "machine.certSANs",
    "cluster.allowSchedulingOnControlPlanes",
    "cluster.loadBalancerPools",
    "cluster.virtualIP",
    "cluster.snapshots",
    "cluster.storage.snapshotController",
    "cluster.telemetry.metricsAPIs",
    "cluster.dashboard",
    "cluster.spiffe",
    "cluster.runtimeClasses",
    "cluster.inlineManifests",
    "cluster.extraManifests",
    "cluster.machines.netboot",
    "cluster.apiServer",
    "cluster.controllerManager",
    "cluster.scheduler",
];

/// A field that differs. It carries no values, so it cannot reveal a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Path of the field, as in `machine.network.interfaces[0].dhcp`.
    pub path: String,
    pub effect: Effect,
    verb: &'static str,
    /// The reason for [`Effect::None`].
    reason: Option<&'static str>,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.verb)?;
        self.reason.map_or(Ok(()), |reason| write!(f, " (no effect: {reason})"))
    }
}

/// Lists the fields that differ, by path. A missing field, null and an empty list are alike.
///
/// # Panics
/// Possibly, if a document is not a valid configuration.
#[must_use]
pub fn changes(old: &Document, new: &Document) -> Vec<Change> {
    let mut changes = Vec::new();
    let (old_tree, new_tree) = (with_defaults(old), with_defaults(new));
    compare("", &old_tree, &new_tree, &mut changes);
    let is_worker = new.tree()["machine"]["type"] == "worker";
    for change in &mut changes {
        if rotation::is_handover(old, new, &change.path)
            || (change.path == "cluster.network.podSubnets" && differ_only_at_the_end(&old_tree, &new_tree))
        {
            change.effect = Effect::Live;
        }
        if let Some(reason) = reason_to_ignore(&change.path, is_worker) {
            (change.effect, change.reason) = (Effect::None, Some(reason));
        }
        // Under another name, the control plane would refuse the worker, which could then not be reached to undo it.
        if is_worker && change.path == "machine.network.hostname" {
            change.effect = Effect::Never;
        }
    }
    changes
}

/// Tells whether pod subnets were only appended, or only removed from the end. Nodes are numbered in their order.
fn differ_only_at_the_end(old: &Value, new: &Value) -> bool {
    let [old, new] = [old, new].map(|tree| apimachinery::tree::items(tree, &["cluster", "network", "podSubnets"]));
    old.iter().zip(new).all(|(old, new)| old == new)
}

pub(crate) fn reason_to_ignore(path: &str, is_worker: bool) -> Option<&'static str> {
    if is_worker && CONTROL_PLANE_ONLY.iter().any(|field| covers(field, path)) {
        return Some("only control-plane machines use it");
    }
    SPENT.iter().find(|(field, _)| covers(field, path)).map(|(_, reason)| *reason)
}

/// Fills in the defaults of fields that cannot change at once, so that spelling one out is no change.
pub(crate) fn with_defaults(document: &Document) -> Value {
    let mut tree = document.tree().clone();
    let defaults = [
        ("podSubnets", json!([PODS])),
        ("serviceSubnets", json!([SERVICES])),
        ("dnsDomain", json!(DOMAIN)),
        ("cni.name", json!("corten")),
    ];
    for (path, default) in defaults {
        let field = path.split('.').fold(&mut tree["cluster"]["network"], |parent, name| &mut parent[name]);
        if field.is_null() {
            *field = default;
        }
    }
    tree
}

fn compare(path: &str, old: &Value, new: &Value, changes: &mut Vec<Change>) {
    if old == new {
        return;
    }
    let before = changes.len();
    match (old, new) {
        (Value::Object(_) | Value::Null, Value::Object(_) | Value::Null) => {
            let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys());
            for key in keys.collect::<BTreeSet<_>>() {
                let below = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                compare(&below, &old[key], &new[key], changes);
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() && old.iter().all(Value::is_object) => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                compare(&format!("{path}[{index}]"), old, new, changes);
            }
        }
        (Value::Null, Value::Array(items)) | (Value::Array(items), Value::Null) if items.is_empty() => {}
        _ => changes.push(change(path, old, new)),
    }
    // An empty mapping can switch something on, as `identity: {}` does.
    if changes.len() == before && old.is_object() != new.is_object() && effect(path) == Effect::Live {
        changes.push(change(path, old, new));
    }
}

fn change(path: &str, old: &Value, new: &Value) -> Change {
    let verb = match (old, new) {
        (Value::Null, _) => "added",
        (_, Value::Null) => "removed",
        _ => "changed",
    };
    Change { path: path.to_owned(), effect: effect(path), verb, reason: None }
}

fn effect(path: &str) -> Effect {
    EFFECTS.iter().find(|(field, _)| covers(field, path)).map_or(Effect::Reboot, |(_, effect)| *effect)
}

pub(crate) fn covers(field: &str, path: &str) -> bool {
    path.strip_prefix(field).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

#[cfg(test)]
mod tests {
    use super::Effect::{Live, Network, Never, Reboot};
    use super::*;
    use crate::tests::documents;

    #[test]
    fn changes_name_fields_and_effects() {
        let old = Document::read("c", &documents().controlplane).unwrap();
        let old = old.patch("p", "machine: {network: {interfaces: [{interface: eth0}]}}").unwrap();
        let table: &[(&str, &[(&str, Effect)])] = &[
            ("{}", &[]),
            ("cluster: {network: null, loadBalancerPools: []}", &[]),
            ("machine: {kubelet: {extraArgs: {v: '2'}}}", &[("machine.kubelet.extraArgs.v: added", Live)]),
            ("machine: {kubelet: {nodeIP: 192.0.2.1}}", &[("machine.kubelet.nodeIP: added", Network)]),
            ("machine: {certSANs: null}", &[("machine.certSANs: removed", Live)]),
            ("machine: {network: {hostname: a}}", &[("machine.network.hostname: added", Reboot)]),
            (
                "machine: {network: {interfaces: [{interface: eth0, mtu: 9000}]}}",
                &[("machine.network.interfaces[0].mtu: added", Network)],
            ),
            ("cluster: {apiServer: {auditPolicy: {}}}", &[("cluster.apiServer.auditPolicy: added", Live)]),
            ("cluster: {network: {podSubnets: [10.0.0.0/16]}}", &[("cluster.network.podSubnets: changed", Never)]),
            (
                "cluster: {network: {podSubnets: [10.244.0.0/16, 10.0.0.0/16]}}",
                &[("cluster.network.podSubnets: changed", Live)],
            ),
            (
                "machine: {type: worker, ca: {key: secret}}",
                &[("machine.ca.key: changed", Never), ("machine.type: changed", Never)],
            ),
            ("machine: {kernel: {args: [nosmt]}}", &[("machine.kernel.args: added", Reboot)]),
            ("machine: {volumes: [{name: a}]}", &[("machine.volumes: added", Live)]),
            ("machine: {devices: {disabled: true}}", &[("machine.devices.disabled: added", Live)]),
            ("cluster: {network: {cni: {name: corten}}}", &[]),
            ("cluster: {network: {cni: {name: none}}}", &[("cluster.network.cni.name: changed", Reboot)]),
            ("cluster: {network: {cni: {mtu: 1400}}}", &[("cluster.network.cni.mtu: added", Live)]),
            ("cluster: {proxy: {disabled: true}}", &[("cluster.proxy.disabled: added", Live)]),
            ("machine: {cargo: 1}", &[("machine.cargo: added", Reboot)]),
        ];
        for (patch, expected) in table {
            let found = changes(&old, &old.clone().patch("p", patch).unwrap());
            let found: Vec<_> = found.iter().map(|change| (change.to_string(), change.effect)).collect();
            let found: Vec<_> = found.iter().map(|(text, effect)| (text.as_str(), *effect)).collect();
            assert_eq!(found, *expected, "{patch}");
        }
    }

    #[test]
    fn a_worker_keeps_its_name() {
        let old = Document::read("c", &documents().worker).unwrap();
        let new = old.clone().patch("p", "machine: {network: {hostname: a}}").unwrap();
        assert_eq!(changes(&old, &new)[0].effect, Never);
    }

    #[test]
    fn ignored_fields_have_no_effect() {
        let documents = documents();
        let control_plane = &documents.controlplane;
        let worker = &documents.worker;
        for (old, patch, reason) in [
            (worker, "machine: {certSANs: [other.example]}", "only control-plane machines use it"),
            (worker, "cluster: {scheduler: {extraArgs: {v: '2'}}}", "only control-plane machines use it"),
            (worker, "machine: {install: {disk: /dev/sdz}}", "the machine already has its disk"),
            (control_plane, "cluster: {allowSchedulingOnControlPlanes: null}", "use kubectl taint"),
        ] {
            let old = Document::read("c", old).unwrap();
            let [change] = &changes(&old, &old.clone().patch("p", patch).unwrap())[..] else { panic!("{patch}") };
            assert!(change.effect == Effect::None && change.to_string().contains(reason), "{change}");
        }
    }

    #[test]
    fn every_rule_names_a_documented_field() {
        let page = crate::reference();
        let paths = EFFECTS.iter().map(|(path, _)| path).chain(SPENT.iter().map(|(path, _)| path));
        for path in paths.chain(CONTROL_PLANE_ONLY) {
            assert!(["`", ".", "["].iter().any(|next| page.contains(&format!("**`{path}{next}"))), "{path}");
        }
    }
}
