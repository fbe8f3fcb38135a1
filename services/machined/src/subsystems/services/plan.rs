//! Decides which files a new configuration changes, and which services must restart to read them. This module does no
//! I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use node_services::SERVICES;
use pki::CertInfo;

use crate::host::files::Entry;
use crate::identity::credentials::Node;
use crate::identity::kubeconfig;

/// Reduces credential files to the parts whose change needs a restart. A kubeconfig is reduced to its server, and a
/// leaf certificate or its key to the certificate's names, since services reload the rest. CAs and signing keys are
/// kept whole.
pub(super) fn restart_triggers(credentials: &[Entry]) -> Vec<Entry> {
    // Returns the reduced content of a file, or `None` if the file is kept whole.
    let trigger = |entry: &Entry| {
        if entry.path.ends_with(".conf") {
            return Some(kubeconfig::server_and_cas(&entry.content));
        }
        let stem = entry.path.strip_suffix(".crt").or_else(|| entry.path.strip_suffix(".key"))?;
        let pem = content(credentials, &format!("{stem}.crt"))?;
        let info = CertInfo::from_pem(pem).ok()?;
        if info.is_ca {
            return None;
        }
        Some(format!("{:?} {:?}", BTreeSet::from_iter(info.dns_names), BTreeSet::from_iter(info.ips)))
    };
    let reduce = |entry: &Entry| match trigger(entry) {
        Some(content) => Entry { content, ..entry.clone() },
        None => entry.clone(),
    };
    credentials.iter().map(reduce).collect()
}

/// Returns the new address that replaces a lost node IP of the same family. `running` is the node as the services know
/// it, and `now` is its current state. An address in `previous_addresses` is never chosen. The machine had it alongside
/// the lost IP, so it belongs to a different network, and the node must not move there just because a DHCP server is
/// down.
pub(super) fn replacement_ip(running: &Node, previous_addresses: &[IpAddr], now: &Node) -> Option<IpAddr> {
    let has_lost_family_of =
        |new: &IpAddr| running.ips().any(|ip| ip.is_ipv4() == new.is_ipv4() && !now.addresses.contains(&ip));
    now.ips().find(|ip| has_lost_family_of(ip) && !previous_addresses.contains(ip))
}

/// Lists the paths that only `old` has.
pub(super) fn obsolete<'a>(old: &'a [Entry], new: &[Entry]) -> Vec<&'a str> {
    old.iter().map(|entry| entry.path.as_str()).filter(|path| content(new, path).is_none()).collect()
}

/// Lists the services that read a changed file, in start order. A service is assumed to read its argument file, its
/// environment file and, recursively, every file whose path appears in a file that it reads.
pub(super) fn restarts(old: &[Entry], new: &[Entry]) -> Vec<&'static str> {
    let has_changed = |entry: &Entry| content(old, &entry.path) != Some(entry.content.as_str());
    let is_affected = |path: &str| reachable_files(new, path).into_iter().any(has_changed);
    let affected =
        SERVICES.iter().filter(|spec| is_affected(&spec.args_file()) || is_affected(&spec.environment_file()));
    affected.map(|spec| spec.name).collect()
}

/// Returns the file at `path` and, recursively, every file whose path appears in one of the returned files.
fn reachable_files<'a>(files: &'a [Entry], path: &str) -> Vec<&'a Entry> {
    let mut found: Vec<&Entry> = files.iter().filter(|entry| entry.path == path).collect();
    let mut unscanned = found.clone();
    while let Some(file) = unscanned.pop() {
        for entry in files {
            if file.content.contains(&entry.path) && !found.contains(&entry) {
                found.push(entry);
                unscanned.push(entry);
            }
        }
    }
    found
}

fn content<'a>(files: &'a [Entry], path: &str) -> Option<&'a str> {
    files.iter().find(|entry| entry.path == path).map(|entry| entry.content.as_str())
}

#[cfg(test)]
mod tests {
    use machine_config::Document;

    use super::*;
    use crate::identity::credentials;
    use crate::tests::{document, keys, node};

    #[test]
    fn only_a_new_address_replaces_a_lost_node_ip() {
        // The first address of a list is the node IP, and the first IPv6 address is the secondary node IP.
        let with = |list: &str| {
            let addresses: Vec<IpAddr> = list.split(' ').map(|ip| ip.parse().unwrap()).collect();
            Node {
                ip: addresses[0],
                secondary_ip: addresses.iter().copied().find(IpAddr::is_ipv6),
                addresses,
                ..node()
            }
        };
        let running = with("10.0.0.5 192.0.2.5 fd00::5");
        // Columns: the machine's current addresses, and the expected replacement.
        for (now, expected) in [
            ("10.0.0.6 192.0.2.5 fd00::5", Some("10.0.0.6")),
            ("10.0.0.5 fd00::6", Some("fd00::6")),
            // The node IP is lost, but 192.0.2.5 is not new.
            ("192.0.2.5 fd00::5", None),
            // 10.0.0.6 is new, but the old node IP is still there.
            ("10.0.0.6 10.0.0.5", None),
        ] {
            let found = replacement_ip(&running, &running.addresses, &with(now)).map(|ip| ip.to_string());
            assert_eq!(found.as_deref(), expected, "{now}");
        }
    }

    #[test]
    fn a_proxy_or_a_private_ca_restarts_only_containerd() {
        let base = Document::read("c", &document().0).unwrap();
        let render = |patch: &str| {
            let cgroup_v2 = true;
            let config = base.clone().patch("p", patch).unwrap().check().unwrap();
            crate::subsystems::services::args::files(&config, &node(), cgroup_v2)
        };
        let [one, other] = ["machine", "cluster"]
            .map(|section| render(&format!("machine: {{trustedRoots: [{}]}}", base.tree()[section]["ca"]["crt"])));
        let (plain, proxied) = (render("{}"), render("machine: {proxy: {httpsProxy: 'http://p'}}"));
        for (old, new) in [(&plain, &proxied), (&proxied, &plain), (&plain, &one), (&one, &other), (&one, &plain)] {
            assert_eq!(restarts(old, new), ["containerd"]);
        }
    }

    #[test]
    fn only_readers_of_changed_files_restart() {
        let base = Document::read("c", &document().0).unwrap();
        let render = |patch: &str, node: &Node| {
            let config = base.clone().patch("p", patch).unwrap().check().unwrap();
            let mut files = restart_triggers(&credentials::own_files(&config, keys(&config), node, "").unwrap());
            let cgroup_v2 = true;
            files.extend(crate::subsystems::services::args::files(&config, node, cgroup_v2));
            files
        };
        let old = render("{}", &node());
        let other = base.tree()["cluster"]["ca"]["crt"].to_string();
        // Replaces `LIST` in a patch with a list of one CA. Any valid CA will do.
        let accepting = |patch: &str| patch.replace("LIST", &format!("[{{crt: {other}}}]"));
        // Each row has a patch and the services that it restarts. A service that is switched off is not restarted.
        let table: &[(&str, &[&str])] = &[
            ("{}", &[]),
            // Backups of volumes name their cluster.
            ("cluster: {name: other}", &["local-storage", "dashboard"]),
            ("cluster: {dashboard: {oidc: {clientID: a}}}", &["dashboard"]),
            (&accepting("machine: {acceptedCAs: LIST}"), &["dashboard"]),
            (&accepting("cluster: {etcd: {acceptedCAs: LIST}}"), &["store", "kube-apiserver"]),
            ("machine: {kubelet: {extraArgs: {v: '2'}}}", &["kubelet"]),
            ("machine: {kubelet: {extraConfig: {maxPods: 50}}}", &["kubelet"]),
            ("machine: {runtimes: {a: {program: /a}}}", &["containerd"]),
            ("machine: {defaultRuntimeHandler: runc}", &["containerd"]),
            ("machine: {nri: {enabled: true}}", &["containerd"]),
            ("machine: {registries: {config: {a.io: {auth: {identityToken: t}}}}}", &[]),
            ("machine: {certSANs: [other.example]}", &["kube-apiserver"]),
            ("cluster: {virtualIP: {address: 192.0.2.100}}", &["kube-apiserver", "metal-controller-manager"]),
            ("cluster: {snapshots: {schedule: '@daily', directory: /var/backups}}", &[]),
            ("cluster: {apiServer: {auditPolicy: {rules: []}}}", &["kube-apiserver"]),
            ("cluster: {loadBalancerPools: [{name: a, addresses: [192.0.2.1]}]}", &["metal-controller-manager"]),
            ("cluster: {loadBalancer: {disabled: true}}", &["metal-controller-manager"]),
            ("cluster: {network: {cni: {networkPolicy: false}}}", &["pod-network"]),
            ("cluster: {gateway: {enabled: true}}", &["kube-apiserver", "gateway"]),
            ("cluster: {machines: {enabled: true}}", &["kube-apiserver", "metal-controller-manager"]),
            (
                "cluster: {machines: {enabled: true, netboot: {enabled: true}}}",
                &["kube-apiserver", "metal-controller-manager", "netboot"],
            ),
            ("cluster: {runtimeClasses: {disabled: true}}", &["metal-controller-manager"]),
            ("cluster: {spiffe: {disabled: true}}", &["kube-controller-manager"]),
            ("cluster: {proxy: {config: {}}}", &["kube-proxy"]),
            ("cluster: {proxy: {disabled: true}}", &[]),
            ("cluster: {dns: {disabled: true}}", &["kube-apiserver"]),
            ("machine: {devices: {classes: [{name: a, selector: rdma}]}}", &["device-manager"]),
            ("machine: {devices: {extraArgs: {host-root: /var/tree}}}", &["device-manager"]),
            ("machine: {devices: {sriov: [{selector: sriov, count: 2}]}}", &[]),
            ("machine: {devices: {disabled: true}}", &[]),
            ("machine: {volumes: [{name: a, diskSelector: {serial: s}}]}", &["local-storage"]),
            ("machine: {kubelet: {extraArgs: {eviction-hard: ''}}}", &["kubelet", "local-storage"]),
            ("cluster: {storage: {snapshotController: false}}", &["local-storage"]),
            ("cluster: {storage: {disabled: true}}", &[]),
            ("machine: {logging: {destinations: [{endpoint: 'udp://a:1'}]}}", &["telemetry"]),
            ("cluster: {telemetry: {history: {disabled: true}}}", &["telemetry"]),
            ("cluster: {telemetry: {metricsAPIs: {disabled: true}}}", &["kube-apiserver"]),
            ("cluster: {telemetry: {disabled: true}}", &["kube-apiserver"]),
        ];
        for (patch, expected) in table {
            assert_eq!(restarts(&old, &render(patch, &node())), *expected, "{patch}");
        }
        // The node gets another IP address.
        let ip = "192.0.2.7".parse().unwrap();
        let moved = render("{}", &Node { ip, addresses: vec![ip], ..node() });
        assert_eq!(restarts(&old, &moved), ["store", "kube-apiserver", "kubelet", "telemetry"]);
        // A file is no longer needed.
        let fewer = render("cluster: {apiServer: {admissionControl: null}}", &node());
        assert_eq!(obsolete(&old, &fewer), ["/etc/kubernetes/admission.yaml"]);
        assert_eq!(restarts(&old, &fewer), ["kube-apiserver"]);
    }
}
