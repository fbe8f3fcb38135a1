//! Renders the command lines and configuration files of all services other than machined. This module does no I/O.
//! The service `store` is Corten's etcd.

use apimachinery::config_file::without_nulls;
use init_api::Target;
use machine_config::{ApiServer, Cni, Config, ContainerRuntime, ControlPlane, ExtraArgs, Role, Scheduler, Settings};
use node_services::{Arg, Args, SERVICES, Spec, Switch};
use serde_json::{Value, json};

use crate::crio;
use crate::host::files::Entry;
use crate::identity::credentials::{FRONT_PROXY_CLIENT, GATEWAY_PROXY_FILE, Node};
use crate::subsystems::egress;
use crate::subsystems::services::{bgp, containerd, dashboard, local_storage, telemetry};

/// Flags whose values in `extraArgs` are added to the values that machined sets, instead of replacing them.
const ADDITIVE_FLAGS: [&str; 3] = ["disable-admission-plugins", "enable-admission-plugins", "register-with-taints"];
pub(crate) const STORE_DATA: &str = "/var/lib/store";
/// A store that has no data yet joins the members that this file lists.
pub(crate) const STORE_JOIN_FILE: &str = "/var/lib/store/join";
/// The address at which telemetry scrapes the store's metrics.
pub(crate) const STORE_METRICS: &str = "http://127.0.0.1:2381";
pub(crate) const PKI: &str = "/etc/kubernetes/pki";
const AUDIT_POLICY: &str = "/etc/kubernetes/audit-policy.yaml";
const ADMISSION: &str = "/etc/kubernetes/admission.yaml";
const ENCRYPTION: &str = "/etc/kubernetes/encryption.yaml";
const AUTHENTICATION: &str = "/etc/kubernetes/authentication.yaml";
const SCHEDULER: &str = "/etc/kubernetes/kube-scheduler.yaml";
const PROXY: &str = "/etc/kubernetes/kube-proxy.yaml";
const KUBELET: &str = "/etc/kubernetes/kubelet.yaml";
const DEVICES: &str = "/etc/kubernetes/device-manager.json";
/// Maps each file to the field from which it is rendered, within its service's section of the configuration.
pub(crate) const FIELDS: [(&str, &str); 7] = [
    (AUDIT_POLICY, "auditPolicy"),
    (ADMISSION, "admissionControl"),
    (ENCRYPTION, "encryptionConfiguration"),
    (AUTHENTICATION, "authenticationConfig"),
    (SCHEDULER, "config"),
    (PROXY, "config"),
    (KUBELET, "extraConfig"),
];

/// Renders each service's argument file, one argument per line, and the configuration files that they refer to.
///
/// `cgroup_v2` is true on real machines. Test machines that are simulated in Linux namespaces may have cgroup v1.
pub(crate) fn files(config: &Config, node: &Node, cgroup_v2: bool) -> Vec<Entry> {
    // Targets are ordered, so a control-plane machine also runs the services of a worker.
    let services = SERVICES.iter().filter(|spec| spec.target <= target(config) && is_enabled(spec, config));
    let mut files: Vec<Entry> = services.filter_map(|spec| args_file(spec, config, node)).collect();
    files.push(Entry::secret(KUBELET, kubelet_configuration(config, node, cgroup_v2)));
    files.extend(runtime_files(&config.machine.settings));
    files.extend(egress::containerd_files(config, node));
    files.extend(proxy_configuration(config, node));
    let devices = &config.machine.devices;
    if devices.enabled {
        files.push(Entry::secret(DEVICES, format!("{:#}\n", json!(devices.settings))));
    }
    files.extend(bgp::file(config));
    files.extend(local_storage::file(config));
    files.extend(telemetry::file(config));
    files.extend(dashboard::files(config));
    if let Role::ControlPlane(control_plane) = &config.role {
        files.extend(api_server_files(&control_plane.api_server));
        if let Some(fields) = &control_plane.scheduler.config {
            let document = typed("kubescheduler.config.k8s.io/v1", "KubeSchedulerConfiguration", fields);
            files.push(Entry::secret(SCHEDULER, document));
        }
    }
    files
}

fn runtime_files(settings: &Settings) -> Vec<Entry> {
    let has_crio = settings.runtime == ContainerRuntime::Crio;
    // Only one runtime can listen for the plugins of NRI.
    let mut files = containerd::files(&settings.registries, &settings.handlers, settings.nri_enabled && !has_crio);
    if has_crio {
        for file in files.iter_mut().filter(|file| file.path == cri_api::logins::FILE) {
            crio::CONTAINERD_LOGINS.clone_into(&mut file.path);
        }
        files.extend(crio::files(settings));
    }
    files
}

/// Returns the init target for the machine's role.
pub(crate) fn target(config: &Config) -> Target {
    if matches!(config.role, Role::Worker) { Target::Worker } else { Target::ControlPlane }
}

/// Returns false if the configuration switches the service off.
pub(crate) fn is_enabled(spec: &Spec, config: &Config) -> bool {
    let cluster = &config.cluster;
    spec.switch.is_none_or(|switch| match switch {
        Switch::PodNetwork => cluster.cni.is_some(),
        Switch::Proxy => cluster.proxy.is_some(),
        Switch::Dns => cluster.dns_enabled,
        // This switch belongs to metal-controller-manager. On a control-plane machine, that service stays on even
        // without a load balancer, because it runs controllers that are always needed.
        Switch::LoadBalancer => cluster.load_balancer_pools.is_some() || config.role != Role::Worker,
        Switch::Devices => config.machine.devices.enabled,
        Switch::Storage => cluster.storage.enabled,
        Switch::Telemetry => cluster.telemetry.is_some(),
        Switch::VictoriaMetrics => {
            cluster.telemetry.as_ref().is_some_and(|telemetry| telemetry.settings.victoria_metrics)
        }
        Switch::Dashboard => cluster.dashboard.is_some(),
        Switch::Gateway => cluster.gateway_enabled,
        Switch::Bgp => config.machine.network.bgp.is_some(),
        Switch::Netboot => cluster.netboot.is_some(),
        Switch::Crio => config.machine.settings.runtime == ContainerRuntime::Crio,
        // The subsystem `layers` switches this service on when it mounts the optional storage image, which then stays
        // mounted until the next boot.
        Switch::StorageLayer => true,
    })
}

fn args_file(spec: &Spec, config: &Config, node: &Node) -> Option<Entry> {
    let args = match spec.args {
        Args::None => return None,
        Args::List(args) => args.iter().map(|arg| render(*arg, spec.name, config, node)).collect(),
        Args::Computed => computed(spec.name, config, node)?,
    };
    let args = match (spec.switch, &config.cluster.cni, &config.cluster.proxy) {
        (Some(Switch::PodNetwork), Some(cni), _) => [args, cni_flags(cni)].concat(),
        (Some(Switch::Proxy), _, Some(proxy)) => {
            // kube-proxy ignores most flags if it has a configuration file, so the file carries the same settings.
            let args = if proxy.config.is_some() { vec![format!("--config={PROXY}")] } else { args };
            with_extra(args, &proxy.extra_args)
        }
        _ => args,
    };
    let sizing = config.machine.settings.sizing.get(spec.name).copied().unwrap_or_default();
    Some(Entry::secret(spec.args_file(), [args, sizing.to_args()].concat().join("\n") + "\n"))
}

fn render(arg: Arg, service: &str, config: &Config, node: &Node) -> String {
    match arg {
        Arg::Literal(text) => text.to_owned(),
        Arg::Kubeconfig => format!("--kubeconfig=/etc/kubernetes/{service}.conf"),
        Arg::NodeName(flag) => format!("{flag}={}", node.hostname),
        Arg::PodSubnet(flag) => format!("{flag}={}", commas(&config.cluster.pod_subnets)),
        Arg::ServiceSubnet(flag) => format!("{flag}={}", commas(&config.cluster.service_subnets)),
        Arg::DnsDomain(flag) => format!("{flag}={}", config.cluster.dns_domain),
        Arg::DnsServiceIp(flag) => format!("{flag}={}", commas(&config.cluster.dns_service_ips())),
    }
}

/// Returns the bind address that covers every node IP. `::` accepts IPv4 too, but is not used for an IPv4 cluster,
/// where it would expose the node at whatever IPv6 address SLAAC gives it.
fn any_address(node: &Node) -> &'static str {
    if node.ips().any(|ip| ip.is_ipv6()) { "::" } else { "0.0.0.0" }
}

fn commas(values: &[impl ToString]) -> String {
    values.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Lists the flags of pod-network that differ from its defaults.
fn cni_flags(cni: &Cni) -> Vec<String> {
    let cidrs = &cni.non_masquerade_cidrs;
    let mut flags = Vec::new();
    if let Some(name) = &cni.encapsulation {
        flags.push(format!("--encapsulation={name}"));
    }
    if let Some(mtu) = cni.mtu {
        flags.push(format!("--mtu={mtu}"));
    }
    if !cidrs.is_empty() {
        flags.push(format!("--non-masquerade-cidrs={}", commas(cidrs)));
    }
    if !cni.network_policy {
        flags.push("--network-policy=false".to_owned());
    }
    flags
}

fn proxy_configuration(config: &Config, node: &Node) -> Option<Entry> {
    let mut fields = config.cluster.proxy.as_ref()?.config.clone()?;
    fields["clientConnection"]["kubeconfig"] = "/etc/kubernetes/kube-proxy.conf".into();
    fields["clusterCIDR"] = commas(&config.cluster.pod_subnets).into();
    fields["hostnameOverride"] = node.hostname.as_str().into();
    Some(Entry::secret(PROXY, typed("kubeproxy.config.k8s.io/v1alpha1", "KubeProxyConfiguration", &fields)))
}

fn gateway(config: &Config) -> Vec<String> {
    let mut args = match config.role {
        Role::ControlPlane(_) => vec!["--kubeconfig=/etc/kubernetes/gateway.conf".to_owned()],
        Role::Worker => vec![format!("--kubeconfig={GATEWAY_PROXY_FILE}"), "--proxy-only".to_owned()],
    };
    if config.cluster.gateway_host_ownership {
        args.push("--host-ownership".to_owned());
    }
    args
}

fn netboot(config: &Config, node: &Node) -> Vec<String> {
    let mut args: Vec<String> = node.ips().map(|ip| format!("--node-ip={ip}")).collect();
    if let Some(netboot) = &config.cluster.netboot {
        args.extend(netboot.link.iter().map(|link| format!("--link={link}")));
        args.extend(netboot.relays.iter().map(|relay| format!("--relay={relay}")));
    }
    args
}

/// Builds the arguments of a service with [`Args::Computed`]. A test checks that none is missing here.
fn computed(service: &str, config: &Config, node: &Node) -> Option<Vec<String>> {
    Some(match (service, &config.role) {
        ("containerd", _) => vec![format!("--config={}", containerd::CONFIG)],
        (crio::SERVICE, _) => crio::args(),
        ("store", Role::ControlPlane(control_plane)) => with_extra(store(node), &control_plane.store_args),
        ("kube-apiserver", Role::ControlPlane(control_plane)) => kube_apiserver(config, control_plane, node),
        ("kube-controller-manager", Role::ControlPlane(control_plane)) => {
            with_extra(kube_controller_manager(config), &control_plane.controller_manager_args)
        }
        ("kube-scheduler", Role::ControlPlane(control_plane)) => kube_scheduler(&control_plane.scheduler),
        ("metal-controller-manager", _) => metal_controller_manager(config, node),
        ("gateway", _) => gateway(config),
        ("bgp-speaker", _) => bgp::args(config, node),
        ("netboot", _) => netboot(config, node),
        ("kubelet", _) => kubelet(config, node),
        ("device-manager", _) => with_extra(device_manager(config, node), &config.machine.devices.extra_args),
        ("local-storage", _) => local_storage::args(config, node),
        ("telemetry", _) => telemetry::args(config, node, PKI, any_address(node)),
        ("dashboard", Role::ControlPlane(control_plane)) => {
            dashboard::args(config, control_plane, PKI, any_address(node))
        }
        _ => return None,
    })
}

/// Builds the arguments of `device-manager`. It has the kubelet's identity, since it acts for the node, as upstream
/// expects of a DRA driver.
fn device_manager(config: &Config, node: &Node) -> Vec<String> {
    vec![
        "--kubeconfig=/etc/kubernetes/kubelet.conf".to_owned(),
        format!("--node-name={}", node.hostname),
        format!("--cluster-cidr={}", commas(&config.cluster.pod_subnets)),
        format!("--config={DEVICES}"),
    ]
}

/// Applies `extraArgs`. Except for [`ADDITIVE_FLAGS`], they replace the flags of the same name in `args`.
fn with_extra(mut args: Vec<String>, extra: &ExtraArgs) -> Vec<String> {
    for (name, values) in extra {
        let flag = format!("--{name}");
        if !ADDITIVE_FLAGS.contains(&name.as_str()) {
            args.retain(|arg| arg.split('=').next() != Some(&flag));
        }
        args.extend(values.iter().map(|value| format!("{flag}={value}")));
    }
    args
}

/// Builds the arguments of the store. As with etcd, clients connect to port 2379 and other members to port 2380.
fn store(node: &Node) -> Vec<String> {
    let at = |port| format!("https://{}", std::net::SocketAddr::new(node.ip, port));
    vec![
        format!("--name={}", node.hostname),
        format!("--data-dir={STORE_DATA}"),
        format!("--join-file={STORE_JOIN_FILE}"),
        format!("--listen-client-urls=https://127.0.0.1:2379,{}", at(2379)),
        format!("--advertise-client-urls={}", at(2379)),
        format!("--listen-metrics-urls={STORE_METRICS}"),
        format!("--listen-peer-urls={}", at(2380)),
        format!("--initial-advertise-peer-urls={}", at(2380)),
        format!("--initial-cluster={}={}", node.hostname, at(2380)),
        format!("--cert-file={PKI}/etcd/server.crt"),
        format!("--key-file={PKI}/etcd/server.key"),
        format!("--trusted-ca-file={PKI}/etcd/ca.crt"),
        "--client-cert-auth".to_owned(),
        format!("--peer-cert-file={PKI}/etcd/peer.crt"),
        format!("--peer-key-file={PKI}/etcd/peer.key"),
        format!("--peer-trusted-ca-file={PKI}/etcd/ca.crt"),
        "--peer-client-cert-auth".to_owned(),
    ]
}

/// Builds the arguments of the API server.
fn kube_apiserver(config: &Config, control_plane: &ControlPlane, node: &Node) -> Vec<String> {
    let mut args = vec![
        "--etcd-servers=https://127.0.0.1:2379".to_owned(),
        format!("--etcd-cafile={PKI}/etcd/ca.crt"),
        format!("--etcd-certfile={PKI}/apiserver-etcd-client.crt"),
        format!("--etcd-keyfile={PKI}/apiserver-etcd-client.key"),
        format!("--bind-address={}", any_address(node)),
        "--secure-port=6443".to_owned(),
        format!("--advertise-address={}", node.ip),
        format!("--tls-cert-file={PKI}/apiserver.crt"),
        format!("--tls-private-key-file={PKI}/apiserver.key"),
        format!("--client-ca-file={PKI}/ca.crt"),
        format!("--service-account-key-file={PKI}/sa.pub"),
        format!("--service-account-signing-key-file={PKI}/sa.key"),
        format!("--service-account-issuer=https://kubernetes.default.svc.{}", config.cluster.dns_domain),
        format!("--service-cluster-ip-range={}", commas(&config.cluster.service_subnets)),
        format!("--kubelet-client-certificate={PKI}/apiserver-kubelet-client.crt"),
        format!("--kubelet-client-key={PKI}/apiserver-kubelet-client.key"),
        format!("--kubelet-certificate-authority={PKI}/ca.crt"),
        format!("--proxy-client-cert-file={PKI}/{FRONT_PROXY_CLIENT}.crt"),
        format!("--proxy-client-key-file={PKI}/{FRONT_PROXY_CLIENT}.key"),
        format!("--requestheader-client-ca-file={PKI}/front-proxy-ca.crt"),
        format!("--requestheader-allowed-names={FRONT_PROXY_CLIENT}"),
        "--authorization-mode=Node,RBAC".to_owned(),
        // machined relies on this to validate the tokens of joining machines.
        "--enable-bootstrap-token-auth".to_owned(),
        "--enable-admission-plugins=NodeRestriction".to_owned(),
        // The audit log takes at most 11 files of 100 MB. `cortenctl logs audit` reads it.
        format!("--audit-policy-file={AUDIT_POLICY}"),
        "--audit-log-path=/var/log/services/audit.log".to_owned(),
        "--audit-log-maxage=30".to_owned(),
        "--audit-log-maxbackup=10".to_owned(),
        "--audit-log-maxsize=100".to_owned(),
    ];
    args.extend(telemetry::api_server_flags(config));
    args.extend((!config.cluster.dns_enabled).then(|| "--disable-dns-service".to_owned()));
    if config.cluster.machines_enabled {
        args.push("--enable-machines".to_owned());
    }
    if config.cluster.gateway_enabled {
        args.push("--enable-gateway".to_owned());
        if config.cluster.gateway_host_ownership {
            args.push("--record-host-claims".to_owned());
        }
    }
    if config.cluster.cni.is_none() {
        // The built-in pod network is disabled, and a third-party one may assign pod IPs outside the Nodes' pod CIDRs.
        args.push("--disable-admission-plugins=NodePodAddresses".to_owned());
    }
    if control_plane.api_server.denies_external_ips {
        args.push("--enable-admission-plugins=DenyServiceExternalIPs".to_owned());
    }
    if config.cluster.drill.is_some() {
        // A webhook is either production's, or a pod that the drill holds back and whose absence would block changes.
        args.push("--disable-admission-plugins=MutatingAdmissionWebhook,ValidatingAdmissionWebhook".to_owned());
    }
    if !control_plane.api_server.admission_control.is_empty() {
        args.push(format!("--admission-control-config-file={ADMISSION}"));
    }
    if control_plane.api_server.encryption_configuration.is_some() {
        args.push(format!("--encryption-provider-config={ENCRYPTION}"));
    }
    if control_plane.api_server.authentication_config.is_some() {
        args.push(format!("--authentication-config={AUTHENTICATION}"));
    }
    with_extra(args, &control_plane.api_server.extra_args)
}

/// Renders the configuration files that the flags of [`kube_apiserver`] refer to.
fn api_server_files(settings: &ApiServer) -> Vec<Entry> {
    const CONFIG: &str = "apiserver.config.k8s.io/v1";
    let audit_policy = match &settings.audit_policy {
        Some(policy) => typed("audit.k8s.io/v1", "Policy", policy),
        None => include_str!("audit-policy.yaml").to_owned(),
    };
    let mut files = vec![Entry::secret(AUDIT_POLICY, audit_policy)];
    if !settings.admission_control.is_empty() {
        let plugins = json!({"plugins": settings.admission_control});
        files.push(Entry::secret(ADMISSION, typed(CONFIG, "AdmissionConfiguration", &plugins)));
    }
    if let Some(encryption) = &settings.encryption_configuration {
        files.push(Entry::secret(ENCRYPTION, typed(CONFIG, "EncryptionConfiguration", encryption)));
    }
    if let Some(authentication) = &settings.authentication_config {
        files.push(Entry::secret(AUTHENTICATION, typed(CONFIG, "AuthenticationConfiguration", authentication)));
    }
    files
}

/// Renders a configuration file, defaulting `apiVersion` and `kind`.
fn typed(api_version: &str, kind: &str, fields: &Value) -> String {
    let mut document = json!({"apiVersion": api_version, "kind": kind});
    for (name, value) in fields.as_object().into_iter().flatten() {
        document[name] = value.clone();
    }
    // JSON is valid YAML.
    format!("{document:#}\n")
}

fn kube_controller_manager(config: &Config) -> Vec<String> {
    let mut args = vec![
        "--kubeconfig=/etc/kubernetes/kube-controller-manager.conf".to_owned(),
        "--bind-address=127.0.0.1".to_owned(),
        format!("--client-ca-file={PKI}/ca.crt"),
        format!("--root-ca-file={PKI}/ca.crt"),
        format!("--service-account-private-key-file={PKI}/sa.key"),
        format!("--cluster-signing-cert-file={PKI}/signing-ca.crt"),
        format!("--cluster-signing-key-file={PKI}/ca.key"),
        "--allocate-node-cidrs".to_owned(),
        format!("--cluster-cidr={}", commas(&config.cluster.pod_subnets)),
        format!("--service-cluster-ip-range={}", commas(&config.cluster.service_subnets)),
        "--use-service-account-credentials".to_owned(),
        "--leader-elect".to_owned(),
    ];
    if config.cluster.spiffe_enabled {
        args.extend([
            format!("--spiffe-ca-file={PKI}/spiffe-ca.crt"),
            format!("--spiffe-ca-key-file={PKI}/spiffe-ca.key"),
            format!("--spiffe-trust-domain={}", config.cluster.dns_domain),
        ]);
    }
    args
}

fn kube_scheduler(settings: &Scheduler) -> Vec<String> {
    let mut args = vec![
        "--kubeconfig=/etc/kubernetes/kube-scheduler.conf".to_owned(),
        "--bind-address=127.0.0.1".to_owned(),
        format!("--client-ca-file={PKI}/ca.crt"),
        "--leader-elect".to_owned(),
    ];
    if settings.config.is_some() {
        args.push(format!("--config={SCHEDULER}"));
    }
    with_extra(args, &settings.extra_args)
}

fn metal_controller_manager(config: &Config, node: &Node) -> Vec<String> {
    let node_name = format!("--node-name={}", node.hostname);
    if matches!(config.role, Role::Worker) {
        // On a worker, the service only announces the addresses of load balancers.
        let kubeconfig = "--kubeconfig=/etc/kubernetes/announcer.conf".to_owned();
        return vec![kubeconfig, node_name, "--announce-only".to_owned()];
    }
    let mut args = vec!["--kubeconfig=/etc/kubernetes/metal-controller-manager.conf".to_owned(), node_name];
    args.push(format!("--metrics-bind-address=127.0.0.1:{}", telemetry_api::metrics_port::METAL_CONTROLLER_MANAGER));
    if config.cluster.load_balancer_pools.is_none() {
        args.push("--no-load-balancer".to_owned());
    }
    if !config.cluster.creates_runtime_classes {
        args.push("--no-runtime-classes".to_owned());
    }
    if config.cluster.machines_enabled {
        args.push("--enable-machines".to_owned());
    }
    args.extend(config.cluster.virtual_ip.map(|shared| format!("--virtual-ip={}", shared.address)));
    for pool in config.cluster.load_balancer_pools.iter().flatten() {
        let bgp = pool.bgp.as_ref().map(|communities| format!(";bgp={}", communities.join(","))).unwrap_or_default();
        args.push(format!("--load-balancer-pool={}={}{bgp}", pool.name, pool.addresses.join(",")));
    }
    args
}

fn kubelet(config: &Config, node: &Node) -> Vec<String> {
    let mut args = vec![
        format!("--config={KUBELET}"),
        "--kubeconfig=/etc/kubernetes/kubelet.conf".to_owned(),
        format!("--hostname-override={}", node.hostname),
        format!("--node-ip={}", commas(&node.ips().collect::<Vec<_>>())),
        format!("--container-runtime-endpoint=unix://{}", config.machine.settings.runtime.socket()),
    ];
    if matches!(config.role, Role::ControlPlane(_)) && !config.cluster.schedule_on_control_planes {
        args.push("--register-with-taints=node-role.kubernetes.io/control-plane=:NoSchedule".to_owned());
    }
    if let Some(drill) = &config.cluster.drill {
        args.push("--drill".to_owned());
        args.extend(drill.namespaces.iter().map(|name| format!("--drill-namespaces={name}")));
    }
    with_extra(args, &config.machine.kubelet.extra_args)
}

fn kubelet_configuration(config: &Config, node: &Node, cgroup_v2: bool) -> String {
    let mut fields = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": any_address(node),
        "authentication": {
            "anonymous": {"enabled": false},
            "webhook": {"enabled": true, "cacheTTL": "4s"},
            "x509": {"clientCAFile": format!("{PKI}/ca.crt")},
        },
        "authorization": {"mode": "Webhook", "webhook": {"cacheAuthorizedTTL": "4s", "cacheUnauthorizedTTL": "4s"}},
        "cgroupDriver": "cgroupfs",
        // One address is enough, since every pod has the cluster's primary IP family. If a dual-stack cluster listed
        // both addresses, musl's resolver would send each query to both.
        "clusterDNS": [config.cluster.dns_service_ips()[0]],
        "clusterDomain": config.cluster.dns_domain,
        "containerRuntimeEndpoint": format!("unix://{}", config.machine.settings.runtime.socket()),
        "failSwapOn": false,
        // Upstream has no default limit, which lets a fork bomb in a pod take down the machine.
        "podPidsLimit": 4096,
        "resolvConf": "/run/resolv.conf",
        // Without a seccomp profile, a container can use every system call.
        "seccompDefault": true,
        "tlsCertFile": format!("{PKI}/kubelet.crt"),
        "tlsPrivateKeyFile": format!("{PKI}/kubelet.key"),
    });
    // The system's services never swap, so with upstream's default, `NoSwap`, nothing would use the swap area.
    if config.machine.settings.swap.is_some() {
        fields["memorySwap"] = json!({"swapBehavior": "LimitedSwap"});
    }
    if !cgroup_v2 {
        fields["failCgroupV1"] = json!(false);
        fields["enforceNodeAllocatable"] = json!([]);
    }
    overlay(&mut fields, without_nulls(json!(config.machine.kubelet.extra_config)));
    // Each value is written as one line of JSON, which is valid YAML.
    fields.as_object().into_iter().flatten().map(|(name, value)| format!("{name}: {value}\n")).collect()
}

/// Merges `overrides` into `base`, at any depth.
fn overlay(base: &mut Value, overrides: Value) {
    match overrides {
        Value::Object(fields) if base.is_object() => {
            for (name, value) in fields {
                overlay(&mut base[name], value);
            }
        }
        value => *base = value,
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{document, node};

    #[test]
    fn pods_may_swap_if_the_machine_has_swap_unless_the_kubelet_is_told_otherwise() {
        let base = document().0;
        let swap = "swap: {type: zram, size: 1Gi}";
        let no_swap = format!("{swap}, kubelet: {{extraConfig: {{memorySwap: {{swapBehavior: NoSwap}}}}}}");
        for (fields, expected) in [("swap: null", false), (swap, true), (no_swap.as_str(), false)] {
            let config = crate::config::check("c", &format!("{base}---\nmachine: {{{fields}}}\n")).unwrap();
            let cgroup_v2 = true;
            let file = super::kubelet_configuration(&config, &node(), cgroup_v2);
            assert_eq!(file.contains("LimitedSwap"), expected, "{fields}");
        }
    }
}
