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
# Machine configuration

One YAML file describes a machine and the cluster it belongs to. `cortenctl gen config` writes
`controlplane.yaml` and `worker.yaml` for a new cluster; edit them to suit your machines. Anyone with
`controlplane.yaml` controls the cluster, so protect it like a password.

A machine that boots without a configuration waits for one (`cortenctl apply-config --insecure`). An invalid
configuration is rejected with the line and path of each error; unknown fields are errors. See
[Configuring machines](../cluster/machine-configuration.md) for patches and for changing a running machine.
";

const SECTIONS: &[(&str, &str, &[Row])] = &[
    ("The machine", "", MACHINE),
    ("The machine's disk", install::ABOUT, install::ROWS),
    ("Disk encryption", encryption::ABOUT, encryption::ROWS),
    ("User volumes", volumes::ABOUT, volumes::ROWS),
    ("TRIM", "See [disks](../storage/disks.md#trim).", volumes::TRIM),
    ("The machine's network", network::ABOUT, network::ROWS),
    ("Rings, channels and offloads", "See [tuning](../hardware/tuning.md#network-cards).", tuning::ETHTOOL),
    ("The firewall", firewall::ABOUT, firewall::ROWS),
    ("BGP", bgp::ABOUT, bgp::ROWS),
    (
        "The kubelet",
        "`extraArgs` and `extraConfig` accept upstream's kubelet settings, except those that Corten manages. See also\n\
         [feature gates](../cluster/machine-configuration.md#feature-gates).",
        KUBELET,
    ),
    (devices::TITLE, devices::ABOUT, devices::ROWS),
    ("Time", "See [operations](../cluster/maintenance.md#time).", settings::TIME),
    ("HTTP proxy and private CAs", "See [outgoing connections](../networking/http-proxy.md).", settings::PROXY),
    ("Registries", "", settings::REGISTRIES),
    ("Container runtime", "See [CRI-O](../containers/runtimes.md#cri-o).", settings::RUNTIME),
    ("Runtime handlers", "See [container runtimes](../containers/runtimes.md).", settings::RUNTIMES),
    ("NRI", "See [NRI plugins](../containers/runtimes.md#nri-plugins).", settings::NRI),
    (
        "The kernel",
        "A failure is shown on the console and in `cortenctl boot-report`, and stops nothing.",
        settings::KERNEL,
    ),
    ("sysfs", "See [tuning](../hardware/tuning.md#sysfs).", tuning::SYSFS),
    ("Swap", tuning::SWAP_ABOUT, tuning::SWAP),
    ("Driver layers", "See [driver layers](../hardware/layers.md).", settings::LAYERS),
    ("Sizes of services", "See [sizing](../cluster/sizing.md).", settings::SIZING),
    ("The watchdog", settings::ABOUT_WATCHDOG, settings::WATCHDOG),
    ("Upgrades", "See [upgrading](../cluster/upgrades.md).", settings::UPGRADE),
    ("Log destinations", "See [operations](../cluster/maintenance.md#sending-logs-to-a-server).", telemetry::LOGGING),
    ("The cluster", "These fields are the same on all machines of a cluster.", CLUSTER),
    ("The cluster's network", cluster_network::ABOUT, cluster_network::ROWS),
    (
        "The control plane",
        "Only control-plane machines have these fields. See also [feature gates](../cluster/machine-configuration.md#feature-gates).",
        CONTROL_PLANE,
    ),
    ("The virtual IP", virtual_ip::ABOUT, virtual_ip::ROWS),
    ("Scheduled snapshots", snapshots::ABOUT, snapshots::ROWS),
    ("Storage", storage::ABOUT, storage::ROWS),
    ("Metrics, alerts and logs", telemetry::ABOUT, telemetry::ROWS),
    ("The dashboard", dashboard::ABOUT, dashboard::ROWS),
    ("Bootstrap manifests", manifests::ABOUT, manifests::ROWS),
    ("Restore drills", drill::ABOUT, drill::ROWS),
];

const PEM: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==";
const KEY: &str = "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCg==";
const ACCEPTED_CAS: &str = "[{crt: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==}]";

const MACHINE: &[Row] = &[
    row("version", "`v1`", None, "Version of this format.", "v1"),
    row("machine.type", "`controlplane` or `worker`", None, "The machine's role in the cluster.", "worker"),
    row(
        "machine.token",
        "bootstrap token",
        Some("none: the machine can't join a cluster"),
        "Lets a new machine join. The token from `cortenctl gen config` is valid for a day after the cluster's first\n\
         start; `cortenctl token create` creates new ones. It is not needed after joining.",
        "abcdef.0123456789abcdef",
    ),
    row("machine.ca.crt", "PEM in base64", None, "Certificate authority of the machine API.", PEM),
    row(
        "machine.ca.key",
        "PEM in base64",
        Some("none on workers; required on control-plane machines"),
        "Its private key.",
        KEY,
    ),
    row(
        "machine.acceptedCAs",
        "list",
        Some("none"),
        "Further authorities that the machine API trusts, in a [rotation](../security/certificates.md#rotating-the-authorities).",
        ACCEPTED_CAS,
    ),
    row("machine.acceptedCAs[].crt", "PEM in base64", None, "The authority's certificate.", PEM),
    row(
        "machine.certSANs",
        "list of DNS names and addresses",
        Some("none"),
        "Extra certificate names for the machine API and the API server, for example for a load balancer or a\n\
         port-forwarding router. A name may begin with `*.`. Only control-plane machines look at it.",
        "[k8s.example.com, 203.0.113.7]",
    ),
];

const KUBELET: &[Row] = &[
    row(
        "machine.kubelet.nodeIP",
        "address, or one of each family with a comma between",
        Some("the first address of each of the cluster's families, preferring static ones"),
        "The Node's IP addresses, for a machine that has several.",
        "192.0.2.10",
    ),
    row(
        "machine.kubelet.extraArgs",
        "flags without leading dashes",
        Some("none"),
        "Extra kubelet [flags](../cluster/machine-configuration.md#flags). They override `extraConfig`.",
        "{node-labels: 'example.com/rack=r7'}",
    ),
    row(
        "machine.kubelet.extraConfig",
        "mapping",
        Some("none"),
        "Fields of its KubeletConfiguration (`kubelet.config.k8s.io/v1beta1`).",
        "{maxPods: 200, cpuManagerPolicy: static, systemReserved: {cpu: 500m}}",
    ),
];

const CLUSTER: &[Row] = &[
    row("cluster.name", "DNS name", None, "Cluster name in kubectl and cortenctl contexts.", "production"),
    row(
        "cluster.endpoint",
        "`https://host:port`",
        None,
        "Where clients and joining machines reach the API server. Use a name or an address that can move to another\n\
         machine later.",
        "https://k8s.example.com:6443",
    ),
    row(
        "cluster.machines.enabled",
        "boolean",
        Some("`false`"),
        "Gives each Node a Machine, for [power control and repair](../cluster/power-management.md).",
        "true",
    ),
    row(
        "cluster.machines.netboot.enabled",
        "boolean",
        Some("`false`"),
        "Makes the control plane [boot and install](../install/network-boot.md) new workers. Needs `cluster.machines.enabled`.",
        "true",
    ),
    row(
        "cluster.machines.netboot.discovery",
        "boolean",
        Some("`false`"),
        "Also boots unknown servers, which then wait to be accepted. That is every one on the link that asks.",
        "true",
    ),
    row(
        "cluster.machines.netboot.link",
        "interface name",
        Some("the link of the node IP"),
        "The link on which to answer. It needs an IPv4 address.",
        "eth0",
    ),
    row(
        "cluster.machines.netboot.relays",
        "list of IPv4 addresses",
        Some("none"),
        "The source addresses of the DHCP relays that forward the requests of other segments.",
        "[192.0.2.1]",
    ),
    row("cluster.ca.crt", "PEM in base64", None, "Certificate authority of the Kubernetes API.", PEM),
    row(
        "cluster.ca.key",
        "PEM in base64",
        Some("none on workers; required on control-plane machines"),
        "Its private key.",
        KEY,
    ),
    row(
        "cluster.acceptedCAs",
        "list",
        Some("none"),
        "Further authorities that Kubernetes trusts, during a [rotation](../security/certificates.md#rotating-the-authorities).",
        ACCEPTED_CAS,
    ),
    row("cluster.acceptedCAs[].crt", "PEM in base64", None, "The authority's certificate.", PEM),
    row(
        "cluster.allowSchedulingOnControlPlanes",
        "boolean",
        Some("`false`"),
        "Whether control-plane machines run ordinary pods. It counts only when their Node registers; later, use\n\
         `kubectl taint`.",
        "true",
    ),
    row(
        "cluster.loadBalancerPools",
        "list",
        Some("none: Services of type LoadBalancer wait for an address"),
        "Address pools for Services of type LoadBalancer. Only control-plane machines look at it.",
        "[{name: lan, addresses: [192.0.2.240-192.0.2.250]}]",
    ),
    row("cluster.loadBalancerPools[].name", "DNS name", None, "Name that a Service uses to select the pool.", "lan"),
    row(
        "cluster.loadBalancerPools[].addresses",
        "list of networks, ranges and addresses",
        None,
        "The addresses in the pool.",
        "[192.0.2.240-192.0.2.250, 192.0.2.64/28, 192.0.2.9]",
    ),
    row(
        "cluster.loadBalancerPools[].announce",
        "`l2` or `bgp`",
        Some("`l2`"),
        "`l2` answers ARP and NDP on the machines' network. `bgp` needs machines with [peers](../networking/bgp.md).",
        "bgp",
    ),
    row(
        "cluster.loadBalancerPools[].communities",
        "list of up to 32: `A:B`, `A:B:C`, `no-export` or `no-advertise`",
        Some("none"),
        "The BGP communities of the pool's routes.",
        "['64512:100', no-export]",
    ),
];

const CONTROL_PLANE: &[Row] = &[
    row("cluster.etcd.ca.crt", "PEM in base64", None, "Certificate authority of the store.", PEM),
    row("cluster.etcd.ca.key", "PEM in base64", None, "Its private key.", KEY),
    row(
        "cluster.etcd.acceptedCAs",
        "list",
        Some("none"),
        "Further authorities that the store trusts, during a [rotation](../security/certificates.md#rotating-the-authorities).",
        ACCEPTED_CAS,
    ),
    row("cluster.etcd.acceptedCAs[].crt", "PEM in base64", None, "The authority's certificate.", PEM),
    row(
        "cluster.etcd.extraArgs",
        "flags without leading dashes",
        Some("none"),
        "Extra flags of the store, by etcd's names, except those for its identity, addresses and credentials. Slow \
         disks and networks need longer timeouts, the same on every member. A change restarts the store.",
        "{heartbeat-interval: '500', election-timeout: '5000'}",
    ),
    row("cluster.serviceAccount.key", "PEM in base64", None, "Private key that signs service account tokens.", KEY),
    row(
        "cluster.serviceAccount.acceptedKeys",
        "list",
        Some("none"),
        "Further keys whose tokens are accepted, during a [rotation](../security/certificates.md#rotating-the-authorities).",
        "[{key: LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCg==}]",
    ),
    row("cluster.serviceAccount.acceptedKeys[].key", "PEM in base64", None, "The private key.", KEY),
    row(
        "cluster.apiServer.extraArgs",
        "flags without leading dashes",
        Some("none"),
        "Extra API server [flags](../cluster/machine-configuration.md#flags).",
        "{max-requests-inflight: '800'}",
    ),
    row(
        "cluster.apiServer.denyExternalIPs",
        "boolean",
        Some("`false`"),
        "Whether Services are refused new `externalIPs`. New clusters set it. See [security](../security/hardening.md#defaults).",
        "true",
    ),
    row(
        "cluster.apiServer.admissionControl",
        "list",
        Some("none"),
        "Plugins of an AdmissionConfiguration (`apiserver.config.k8s.io/v1`). See [security](../security/hardening.md#defaults).",
        "[{name: PodSecurity, configuration: {apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration, defaults: {enforce: restricted}}}]",
    ),
    row(
        "cluster.apiServer.auditPolicy",
        "mapping",
        Some("log writes, Secret reads and access to pods"),
        "Fields of a Policy (`audit.k8s.io/v1`). See [security](../security/hardening.md#audit-log).",
        "{rules: [{level: Metadata}]}",
    ),
    row(
        "cluster.apiServer.encryptionConfiguration",
        "mapping",
        Some("none: everything is stored as plain text"),
        "Fields of an EncryptionConfiguration (`apiserver.config.k8s.io/v1`). `cortenctl gen config` writes one for\n\
         Secrets. See [security](../security/hardening.md#encryption-at-rest).",
        "{resources: [{resources: [secrets], providers: [{secretbox: {keys: [{name: key1, secret: 'MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY='}]}}, {identity: {}}]}]}",
    ),
    row(
        "cluster.apiServer.authenticationConfig",
        "mapping",
        Some("none"),
        "Fields of an AuthenticationConfiguration (`apiserver.config.k8s.io/v1`), for OpenID Connect providers. It\n\
         excludes the `oidc-*` flags.",
        "{jwt: [{issuer: {url: 'https://login.example.com', audiences: [kubernetes]}, claimMappings: {username: {claim: sub, prefix: 'oidc:'}}}]}",
    ),
    row(
        "cluster.controllerManager.extraArgs",
        "flags without leading dashes",
        Some("none"),
        "Extra controller manager flags, except those for its credentials and the cluster's subnets.",
        "{node-monitor-grace-period: 30s}",
    ),
    row(
        "cluster.scheduler.extraArgs",
        "flags without leading dashes",
        Some("none"),
        "Extra scheduler flags, except `config` and `kubeconfig`.",
        "{bind-address: 0.0.0.0}",
    ),
    row(
        "cluster.scheduler.config",
        "mapping",
        Some("none"),
        "Fields of a KubeSchedulerConfiguration (`kubescheduler.config.k8s.io/v1`).",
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
