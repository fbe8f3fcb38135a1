//! Generates `docs/reference/configuration.md` from a table with one row per field.
//!
//! Tests check that the table covers the fields of `read.rs` and that the examples parse.

mod bgp;
mod cluster_network;
mod dashboard;
mod devices;
mod drill;
mod encryption;
mod firewall;
mod install;
mod manifests;
mod network;
mod schema;
mod settings;
mod snapshots;
mod storage;
mod telemetry;
mod tuning;
mod virtual_ip;
mod volumes;
#[cfg(test)]
mod wrong;

use std::fmt::Write as _;

pub use schema::json_schema;

/// Renders the reference page as Markdown.
#[must_use]
pub fn reference() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (title, about, rows) in SECTIONS {
        // Writing to a String cannot fail, hence the dropped results here and below.
        let _ = write!(page, "\n## {title}\n\n");
        if !about.is_empty() {
            let _ = write!(page, "{about}\n\n");
        }
        let _ = write!(page, "```yaml\n{}```\n\n", example(rows.iter()));
        for Row { path, value, default, about, .. } in *rows {
            let default = default.map_or_else(|| "required".to_owned(), |default| format!("default: {default}"));
            let _ = writeln!(page, "- **`{path}`**: {value}; {default}.\n  {}", about.replace('\n', "\n  "));
        }
        if *title == devices::TITLE {
            page.push_str(&devices::attributes());
        }
    }
    page
}

/// Renders the examples of these rows as one YAML document. Fields of the same mapping must be adjacent.
fn example<'a>(rows: impl Iterator<Item = &'a Row> + Clone) -> String {
    let mut text = String::new();
    let mut before: Vec<&str> = Vec::new();
    for row in rows.clone() {
        let is_shown_elsewhere = |other: &Row| {
            (row.has_field(other) && !row.has_block_example()) || (other.has_field(row) && other.has_block_example())
        };
        if rows.clone().any(is_shown_elsewhere) {
            continue;
        }
        let names: Vec<&str> = row.path.split('.').collect();
        let shared = names.iter().zip(&before).take_while(|(a, b)| a == b).count();
        for (depth, name) in names.iter().enumerate().skip(shared) {
            let lists = names[..depth].iter().filter(|name| name.ends_with("[]")).count();
            let begins_item = depth > shared && names[depth - 1].ends_with("[]");
            let indent = 2 * (depth + lists) - if begins_item { 2 } else { 0 };
            let dash = if begins_item { "- " } else { "" };
            let value = if depth + 1 == names.len() { row.example_at(indent) } else { String::new() };
            let _ = writeln!(text, "{:indent$}{dash}{}:{value}", "", name.trim_end_matches("[]"));
        }
        before = names;
    }
    text
}

struct Row {
    /// Dotted path from the root; `[]` follows a list of mappings.
    path: &'static str,
    /// The type of the value, in prose.
    value: &'static str,
    /// The default; `None` for a required field.
    default: Option<&'static str>,
    /// The description, in Markdown.
    about: &'static str,
    /// An example value in YAML. One of several lines stands in for the examples of the row's fields.
    example: &'static str,
}

impl Row {
    fn has_field(&self, other: &Row) -> bool {
        other.path.strip_prefix(self.path).is_some_and(|rest| rest.starts_with(['.', '[']))
    }

    fn has_block_example(&self) -> bool {
        self.example.contains('\n')
    }

    /// Formats the example to follow a key that is indented by `indent`.
    fn example_at(&self, indent: usize) -> String {
        let separator = if self.has_block_example() { format!("\n{:indent$}  ", "") } else { " ".to_owned() };
        self.example.lines().flat_map(|line| [separator.as_str(), line]).collect()
    }
}

const fn row(
    path: &'static str,
    value: &'static str,
    default: Option<&'static str>,
    about: &'static str,
    example: &'static str,
) -> Row {
    Row { path, value, default, about, example }
}

const INTRODUCTION: &str = "\
# Machine configuration reference

A single YAML file, the machine configuration, describes a machine and the cluster that it belongs to. This page lists
every field with its type, its default and an example.

`cortenctl gen config` writes `controlplane.yaml` and `worker.yaml` for a new cluster. Edit these files to suit your
machines. Anyone who has `controlplane.yaml` controls the cluster, so protect it like a password.

A machine that boots without a configuration waits in maintenance mode until you send one with
`cortenctl apply-config --insecure`. The machine rejects an invalid configuration, and reports the line and path of
each error. Unknown fields are errors. To use patches or to change a running machine, see
[Configuring machines](../cluster/machine-configuration.md).
";

const SECTIONS: &[(&str, &str, &[Row])] = &[
    (
        "Machine role and certificates",
        "These fields set the machine's role and the credentials with which it joins the cluster.",
        MACHINE,
    ),
    ("Installation disk", install::ABOUT, install::ROWS),
    ("Disk encryption", encryption::ABOUT, encryption::ROWS),
    ("User volumes", volumes::ABOUT, volumes::ROWS),
    ("TRIM", "TRIM tells SSDs which blocks are unused. See [disks](../storage/disks.md).", volumes::TRIM),
    ("Host network", network::ABOUT, network::ROWS),
    (
        "NIC ring buffers, channels and offloads",
        "These fields change the driver settings of NICs. See [performance tuning](../hardware/tuning.md).",
        tuning::ETHTOOL,
    ),
    ("Host firewall", firewall::ABOUT, firewall::ROWS),
    ("BGP", bgp::ABOUT, bgp::ROWS),
    (
        "Kubelet",
        "`extraArgs` and `extraConfig` accept the settings of the upstream kubelet, except those that Corten\n\
         manages. See [component flags and feature gates](../cluster/component-flags.md).",
        KUBELET,
    ),
    (devices::TITLE, devices::ABOUT, devices::ROWS),
    (
        "Time synchronization with NTP",
        "These fields configure the NTP client. See [time synchronization](../networking/time.md).",
        settings::TIME,
    ),
    (
        "HTTP proxy and private CAs",
        "These fields apply to the machine's outgoing connections. See [HTTP proxy](../networking/http-proxy.md).",
        settings::PROXY,
    ),
    (
        "Registry mirrors and credentials",
        "These fields configure how the machine pulls container images, like `registries.yaml` in k3s. See\n\
         [registries](../containers/registries.md).",
        settings::REGISTRIES,
    ),
    (
        "Container runtime",
        "A machine runs pods with containerd or CRI-O. See [container runtimes](../containers/runtimes.md).",
        settings::RUNTIME,
    ),
    (
        "Runtime handlers",
        "A pod selects a runtime handler with a RuntimeClass. See [container runtimes](../containers/runtimes.md).",
        settings::RUNTIMES,
    ),
    ("NRI plugins", "See [container runtimes](../containers/runtimes.md) for how to use NRI plugins.", settings::NRI),
    (
        "Sysctls, kernel modules and kernel arguments",
        "If a setting cannot be applied, the machine continues to run. The failure appears on the console and in\n\
         `cortenctl boot-report`.",
        settings::KERNEL,
    ),
    (
        "sysfs",
        "This field changes kernel settings under `/sys`. See [performance tuning](../hardware/tuning.md).",
        tuning::SYSFS,
    ),
    ("Swap", tuning::SWAP_ABOUT, tuning::SWAP),
    ("Driver layers", "See [driver layers](../hardware/layers.md).", settings::LAYERS),
    (
        "Resources of system services",
        "Corten sizes its system services automatically. See [sizing](../cluster/sizing.md).",
        settings::SIZING,
    ),
    ("Hardware watchdog", settings::ABOUT_WATCHDOG, settings::WATCHDOG),
    ("Upgrades", "A machine accepts only signed images. See [upgrades](../cluster/upgrades.md).", settings::UPGRADE),
    (
        "Log forwarding",
        "These fields send the machine's logs to remote servers. See [logs](../observability/logs.md).",
        telemetry::LOGGING,
    ),
    ("Cluster settings", "These fields must be the same on all machines of a cluster.", CLUSTER),
    ("Cluster network", cluster_network::ABOUT, cluster_network::ROWS),
    (
        "Control plane components",
        "Only control plane nodes have these fields. See\n\
         [component flags and feature gates](../cluster/component-flags.md).",
        CONTROL_PLANE,
    ),
    ("Virtual IP", virtual_ip::ABOUT, virtual_ip::ROWS),
    ("Scheduled etcd snapshots", snapshots::ABOUT, snapshots::ROWS),
    ("Storage and volume backups", storage::ABOUT, storage::ROWS),
    ("Metrics, alerts and logs", telemetry::ABOUT, telemetry::ROWS),
    ("Web dashboard", dashboard::ABOUT, dashboard::ROWS),
    ("Bootstrap manifests", manifests::ABOUT, manifests::ROWS),
    ("Restore drills", drill::ABOUT, drill::ROWS),
];

const PEM: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==";
const KEY: &str = "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCg==";
const ACCEPTED_CAS: &str = "[{crt: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==}]";

const MACHINE: &[Row] = &[
    row("version", "`v1`", None, "The version of the configuration format.", "v1"),
    row(
        "machine.type",
        "`controlplane` or `worker`",
        None,
        "The machine's role in the cluster: a control plane node or a worker node.",
        "worker",
    ),
    row(
        "machine.token",
        "bootstrap token",
        Some("none, so the machine cannot join a cluster"),
        "The join token with which a new machine joins the cluster. The token from `cortenctl gen config` is valid\n\
         for one day after the cluster first starts. Run `cortenctl token create` to create another one. A machine\n\
         that has joined no longer needs it.",
        "abcdef.0123456789abcdef",
    ),
    row(
        "machine.ca.crt",
        "PEM in base64",
        None,
        "The certificate of the certificate authority (CA) of the machine API.",
        PEM,
    ),
    row(
        "machine.ca.key",
        "PEM in base64",
        Some("none on worker nodes; required on control plane nodes"),
        "The private key of the machine API's CA.",
        KEY,
    ),
    row(
        "machine.acceptedCAs",
        "list",
        Some("none"),
        "Additional CAs that the machine API trusts during a [CA rotation](../security/certificates.md).",
        ACCEPTED_CAS,
    ),
    row("machine.acceptedCAs[].crt", "PEM in base64", None, "The certificate of the additional CA.", PEM),
    row(
        "machine.certSANs",
        "list of DNS names and addresses",
        Some("none"),
        "Additional subject alternative names (SANs) for the TLS certificates of the machine API and the API\n\
         server, like `--tls-san` in k3s. Add the name or address of a load balancer or a port-forwarding router\n\
         here. A name can begin with `*.`. Only control plane nodes use this field.",
        "[k8s.example.com, 203.0.113.7]",
    ),
];

const KUBELET: &[Row] = &[
    row(
        "machine.kubelet.nodeIP",
        "IP address, or an IPv4 and an IPv6 address separated by a comma",
        Some("the first address of each of the cluster's IP families, preferring static addresses"),
        "The IP addresses of the Node. Set this field on a machine that has several addresses.",
        "192.0.2.10",
    ),
    row(
        "machine.kubelet.extraArgs",
        "mapping of flags, without leading dashes",
        Some("none"),
        "Additional [command-line flags](../cluster/component-flags.md) for the kubelet. They override\n\
         `extraConfig`.",
        "{node-labels: 'example.com/rack=r7'}",
    ),
    row(
        "machine.kubelet.extraConfig",
        "mapping",
        Some("none"),
        "Fields of the KubeletConfiguration (`kubelet.config.k8s.io/v1beta1`), such as `maxPods`.",
        "{maxPods: 200, cpuManagerPolicy: static, systemReserved: {cpu: 500m}}",
    ),
];

const CLUSTER: &[Row] = &[
    row(
        "cluster.name",
        "DNS name",
        None,
        "The name of the cluster in the contexts of kubectl and cortenctl.",
        "production",
    ),
    row(
        "cluster.endpoint",
        "`https://host:port`",
        None,
        "The control plane endpoint: the URL at which clients and joining machines reach the API server. Use a DNS\n\
         name or an address that you can move to another machine later.",
        "https://k8s.example.com:6443",
    ),
    row(
        "cluster.machines.enabled",
        "boolean",
        Some("`false`"),
        "Creates a Machine object for each Node, for\n\
         [power management and automatic remediation](../cluster/power-management.md).",
        "true",
    ),
    row(
        "cluster.machines.netboot.enabled",
        "boolean",
        Some("`false`"),
        "Lets the control plane [boot new worker nodes from the network](../install/network-boot.md) (PXE) and\n\
         install them. This requires `cluster.machines.enabled`.",
        "true",
    ),
    row(
        "cluster.machines.netboot.discovery",
        "boolean",
        Some("`false`"),
        "Also boots unknown servers, which then wait until you accept them. This applies to every server on the\n\
         network segment that asks to boot from the network.",
        "true",
    ),
    row(
        "cluster.machines.netboot.link",
        "interface name",
        Some("the interface that has the node IP"),
        "The network interface on which the control plane answers boot requests. It must have an IPv4 address.",
        "eth0",
    ),
    row(
        "cluster.machines.netboot.relays",
        "list of IPv4 addresses",
        Some("none"),
        "The source addresses of the DHCP relays that forward boot requests from other network segments.",
        "[192.0.2.1]",
    ),
    row(
        "cluster.ca.crt",
        "PEM in base64",
        None,
        "The certificate of the certificate authority (CA) of the Kubernetes API.",
        PEM,
    ),
    row(
        "cluster.ca.key",
        "PEM in base64",
        Some("none on worker nodes; required on control plane nodes"),
        "The private key of the Kubernetes API's CA.",
        KEY,
    ),
    row(
        "cluster.acceptedCAs",
        "list",
        Some("none"),
        "Additional CAs that Kubernetes trusts during a [CA rotation](../security/certificates.md).",
        ACCEPTED_CAS,
    ),
    row("cluster.acceptedCAs[].crt", "PEM in base64", None, "The certificate of the additional CA.", PEM),
    row(
        "cluster.allowSchedulingOnControlPlanes",
        "boolean",
        Some("`false`"),
        "Lets control plane nodes run ordinary pods. The field takes effect only when a Node registers. To change a\n\
         Node that already exists, use `kubectl taint`.",
        "true",
    ),
    row(
        "cluster.loadBalancerPools",
        "list",
        Some("none, so Services of type LoadBalancer wait for an address"),
        "The IP address pools of the built-in [load balancer](../networking/load-balancer.md), for Services of type\n\
         LoadBalancer. Only control plane nodes use this field.",
        "[{name: lan, addresses: [192.0.2.240-192.0.2.250]}]",
    ),
    row("cluster.loadBalancerPools[].name", "DNS name", None, "The name by which a Service selects the pool.", "lan"),
    row(
        "cluster.loadBalancerPools[].addresses",
        "list of networks, ranges and addresses",
        None,
        "The IP addresses that the pool assigns to Services.",
        "[192.0.2.240-192.0.2.250, 192.0.2.64/28, 192.0.2.9]",
    ),
    row(
        "cluster.loadBalancerPools[].announce",
        "`l2` or `bgp`",
        Some("`l2`"),
        "How the addresses are announced. `l2` (layer 2 mode) answers ARP and NDP requests on the machines'\n\
         network. `bgp` requires machines that have [BGP peers](../networking/bgp.md).",
        "bgp",
    ),
    row(
        "cluster.loadBalancerPools[].communities",
        "list of up to 32 communities: `A:B`, `A:B:C`, `no-export` or `no-advertise`",
        Some("none"),
        "The BGP communities that are attached to the pool's routes.",
        "['64512:100', no-export]",
    ),
];

const CONTROL_PLANE: &[Row] = &[
    row(
        "cluster.etcd.ca.crt",
        "PEM in base64",
        None,
        "The certificate of the CA of the store, Corten's etcd-compatible datastore.",
        PEM,
    ),
    row("cluster.etcd.ca.key", "PEM in base64", None, "The private key of the store's CA.", KEY),
    row(
        "cluster.etcd.acceptedCAs",
        "list",
        Some("none"),
        "Additional CAs that the store trusts during a [CA rotation](../security/certificates.md).",
        ACCEPTED_CAS,
    ),
    row("cluster.etcd.acceptedCAs[].crt", "PEM in base64", None, "The certificate of the additional CA.", PEM),
    row(
        "cluster.etcd.extraArgs",
        "mapping of flags, without leading dashes",
        Some("none"),
        "Additional command-line flags for the store, which uses etcd's flag names. You cannot set the flags for\n\
         its identity, addresses and credentials. Slow disks and networks need longer timeouts, which must be the\n\
         same on every member. A change restarts the store.",
        "{heartbeat-interval: '500', election-timeout: '5000'}",
    ),
    row("cluster.serviceAccount.key", "PEM in base64", None, "The private key that signs service account tokens.", KEY),
    row(
        "cluster.serviceAccount.acceptedKeys",
        "list",
        Some("none"),
        "Additional keys whose service account tokens are accepted during a\n\
         [key rotation](../security/certificates.md).",
        "[{key: LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCg==}]",
    ),
    row("cluster.serviceAccount.acceptedKeys[].key", "PEM in base64", None, "The additional private key.", KEY),
    row(
        "cluster.apiServer.extraArgs",
        "mapping of flags, without leading dashes",
        Some("none"),
        "Additional [command-line flags](../cluster/component-flags.md) for the API server (kube-apiserver).",
        "{max-requests-inflight: '800'}",
    ),
    row(
        "cluster.apiServer.denyExternalIPs",
        "boolean",
        Some("`false`"),
        "Rejects new `externalIPs` in Services. The configuration of a new cluster sets this field to `true`. See\n\
         [hardening](../security/hardening.md).",
        "true",
    ),
    row(
        "cluster.apiServer.admissionControl",
        "list",
        Some("none"),
        "The plugins of an AdmissionConfiguration (`apiserver.config.k8s.io/v1`), such as the settings of Pod\n\
         Security admission. See [hardening](../security/hardening.md).",
        "[{name: PodSecurity, configuration: {apiVersion: pod-security.admission.config.k8s.io/v1, \
         kind: PodSecurityConfiguration, defaults: {enforce: restricted}}}]",
    ),
    row(
        "cluster.apiServer.auditPolicy",
        "mapping",
        Some("log writes, Secret reads and access to pods"),
        "Fields of the audit Policy (`audit.k8s.io/v1`), which selects the requests to log. See\n\
         [audit logging](../security/audit-logging.md).",
        "{rules: [{level: Metadata}]}",
    ),
    row(
        "cluster.apiServer.encryptionConfiguration",
        "mapping",
        Some("none, so everything is stored as plain text"),
        "Fields of an EncryptionConfiguration (`apiserver.config.k8s.io/v1`), for\n\
         [encryption at rest](../security/secrets-encryption.md). `cortenctl gen config` writes one that encrypts\n\
         Secrets.",
        "{resources: [{resources: [secrets], providers: [{secretbox: \
         {keys: [{name: key1, secret: 'MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY='}]}}, {identity: {}}]}]}",
    ),
    row(
        "cluster.apiServer.authenticationConfig",
        "mapping",
        Some("none"),
        "Fields of an AuthenticationConfiguration (`apiserver.config.k8s.io/v1`), for OpenID Connect (OIDC)\n\
         providers. You cannot combine it with the `oidc-*` flags.",
        "{jwt: [{issuer: {url: 'https://login.example.com', audiences: [kubernetes]}, \
         claimMappings: {username: {claim: sub, prefix: 'oidc:'}}}]}",
    ),
    row(
        "cluster.controllerManager.extraArgs",
        "mapping of flags, without leading dashes",
        Some("none"),
        "Additional command-line flags for kube-controller-manager. You cannot set the flags for its credentials\n\
         and for the cluster's subnets.",
        "{node-monitor-grace-period: 30s}",
    ),
    row(
        "cluster.scheduler.extraArgs",
        "mapping of flags, without leading dashes",
        Some("none"),
        "Additional command-line flags for kube-scheduler. You cannot set `config` or `kubeconfig`.",
        "{bind-address: 0.0.0.0}",
    ),
    row(
        "cluster.scheduler.config",
        "mapping",
        Some("none"),
        "Fields of the KubeSchedulerConfiguration (`kubescheduler.config.k8s.io/v1`).",
        "{percentageOfNodesToScore: 100}",
    ),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::{SECTIONS, example, reference};
    use crate::{Problem, parse};

    fn everything() -> String {
        example(SECTIONS.iter().flat_map(|(_, _, rows)| *rows))
    }

    /// Turns the path of a value into that of its row: `a[2].b` becomes `a[].b`.
    pub(super) fn without_indexes(path: &str) -> String {
        let parts = path.split('[').map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()));
        parts.collect::<Vec<_>>().join("[")
    }

    /// Lists the problems of a text with all examples, except that a drill and a worker exclude some of them.
    fn problems(text: &str) -> Vec<Problem> {
        let mut list = parse("examples", text).unwrap_err().list;
        let exclusions = ["cannot be combined with cluster.drill", "must not be set on a worker"];
        list.retain(|problem| !exclusions.iter().any(|text| problem.message.starts_with(text)));
        list
    }

    #[test]
    fn examples_are_valid() {
        let problems = problems(&everything());
        assert!(problems.is_empty(), "{problems:?}");
    }

    /// Learns the parser's fields from its "unknown field" errors, which list the known ones.
    #[test]
    fn every_field_is_documented() {
        let mut text = "unknown: 1\n".to_owned();
        let whole = everything();
        let lines: Vec<&str> = whole.lines().collect();
        for (i, line) in lines.iter().enumerate() {
            let indent = |line: &str| line.len() - line.trim_start().len();
            text.push_str(&format!("{line}\n"));
            let next = lines.get(i + 1).copied().unwrap_or_default();
            if line.trim_start().starts_with("- ") {
                text.push_str(&format!("{:1$}unknown: 1\n", "", indent(line) + 2));
            } else if line.ends_with(':') && !next.trim_start().starts_with("- ") {
                text.push_str(&format!("{:1$}unknown: 1\n", "", indent(next)));
            }
        }
        let mut known = BTreeSet::new();
        for problem in problems(&text) {
            let mapping = without_indexes(problem.path.strip_suffix("unknown").expect(&problem.path));
            let names = problem.message.split_once("known fields: ").expect(&problem.message).1;
            known.extend(names.trim_end_matches(')').split(", ").map(|name| format!("{mapping}{name}")));
        }
        let documented: BTreeSet<String> =
            SECTIONS.iter().flat_map(|(_, _, rows)| *rows).map(|row| row.path.to_owned()).collect();
        // A mapping is documented by its fields.
        let has_fields = |name: &String| documented.iter().any(|path| path.starts_with(&format!("{name}.")));
        known.retain(|name| documented.contains(name) || !has_fields(name));
        assert_eq!(known, documented);
    }

    fn page() -> std::path::PathBuf {
        Path::new(env!("CARGO_WORKSPACE_DIR")).join("docs/reference/configuration.md")
    }

    #[test]
    fn reference_page_is_up_to_date() {
        let current = std::fs::read_to_string(page()).unwrap_or_default();
        assert!(current == reference(), "docs/reference/configuration.md is out of date; `cargo bless` writes it");
    }

    #[test]
    #[ignore = "rewrites docs/reference/configuration.md"]
    fn bless_reference_page() {
        std::fs::write(page(), reference()).unwrap();
    }
}
