//! Validates a document into a [`Config`].

mod cluster_network;
mod components;
mod devices;
mod drill;
pub(crate) mod network;

use component_flags::{API_SERVER, CONTROLLER_MANAGER, SCHEDULER, STORE};

use crate::config::{
    ApiServer, Authority, Cluster, Config, ControlPlane, ExtraArgs, Kubelet, Machine, Pool, Role, Scheduler,
};
use crate::dashboard::{self, Dashboard};
use crate::encryption;
use crate::install;
use crate::reader::{Field, Map};
use crate::settings;
use crate::snapshots;
use crate::storage;
use crate::telemetry::{self, Telemetry};
use crate::values::{self, Invalid};
use crate::virtual_ip;
use crate::volumes;
use components::extra_args;

/// The fields that only control-plane machines require.
struct Keys {
    machine_ca: Option<String>,
    cluster_ca: Option<String>,
    /// Like the next field, with the others that are accepted.
    etcd_ca: Option<Trust>,
    service_account: Option<(String, Vec<String>)>,
    api_server: ApiServer,
    store_args: ExtraArgs,
    controller_manager_args: ExtraArgs,
    scheduler: Scheduler,
}

pub(crate) fn document(root: Map<'_>) -> Option<Config> {
    let version = root
        .required("version")
        .and_then(|f| f.parse(|v| if v == "v1" { Ok(()) } else { Err("is not a supported version (v1)".into()) }));
    let machine_field = root.required("machine");
    let cluster_field = root.required("cluster");
    let machine_map = machine_field.as_ref().map(Field::map);
    let control_plane = machine_map.as_ref().and_then(|m| m.required("type")).and_then(|f| f.parse(machine_type));
    let needs_keys = control_plane == Some(true);
    let machine = machine_map.and_then(|m| machine(m, needs_keys));
    let own = machine.as_ref().map(|(own, _)| own);
    let cluster = cluster_field.as_ref().and_then(|f| cluster(f.map(), needs_keys, own));
    root.finish();
    version?;
    let (machine, machine_ca) = machine?;
    let (cluster, mut keys) = cluster?;
    let machine_field = machine_field?;
    cluster_network::check_node_ips(&machine_field, &machine.kubelet.node_ips, &cluster.pod_subnets);
    if cluster.proxy.is_none() {
        cluster_network::warn_of_firewall_without_proxy(&machine_field);
    }
    let subnets = [cluster.pod_subnets.as_slice(), &cluster.service_subnets].concat();
    devices::check_subnets(&machine_field, &machine.devices.settings.classes, &subnets);
    if cluster.drill.is_some() {
        drill::check_machine(&machine_field, &machine);
        drill::check_cluster(&cluster_field?, &cluster);
    }
    keys.machine_ca = machine_ca;
    let role = if control_plane? { Role::ControlPlane(Box::new(control_plane_role(keys)?)) } else { Role::Worker };
    Some(Config { machine, cluster, role, warnings: machine_field.map().warnings() })
}

fn control_plane_role(keys: Keys) -> Option<ControlPlane> {
    let (etcd_ca, accepted_etcd_cas) = keys.etcd_ca?;
    let (service_account_key, accepted_service_account_keys) = keys.service_account?;
    Some(ControlPlane {
        machine_ca_key: keys.machine_ca?,
        cluster_ca_key: keys.cluster_ca?,
        etcd_ca,
        accepted_etcd_cas,
        service_account_key,
        accepted_service_account_keys,
        api_server: keys.api_server,
        store_args: keys.store_args,
        controller_manager_args: keys.controller_manager_args,
        scheduler: keys.scheduler,
    })
}

fn machine_type(text: &str) -> Result<bool, Invalid> {
    match text {
        "controlplane" => Ok(true),
        "worker" => Ok(false),
        _ => Err("is not a machine type (controlplane or worker)".into()),
    }
}

fn machine(map: Map<'_>, needs_key: bool) -> Option<(Machine, Option<String>)> {
    let token = map.optional("token").and_then(|f| f.parse_secret(values::token));
    let ca = map.required("ca").and_then(|f| authority(f.map(), needs_key));
    let accepted_cas = accepted_cas(&map);
    let cert_sans = map.items("certSANs").iter().filter_map(|f| f.parse(values::certificate_name)).collect();
    let network = map.optional("network").map(|f| network::read(f.map())).unwrap_or_default();
    let kubelet = map.optional("kubelet").map(|f| kubelet(f.map())).unwrap_or_default();
    let install = map.optional("install").and_then(|f| install::read(&f));
    let encryption = map.optional("systemDiskEncryption").map(|f| encryption::read(&f));
    let volumes = volumes::read(&map.items("volumes"));
    let devices = map.optional("devices").map(|f| devices::read(f.map())).unwrap_or_default();
    let settings = settings::read(&map, needs_key);
    map.finish();
    let (ca_cert, ca_key) = ca?;
    Some((
        Machine {
            token,
            ca_cert,
            accepted_cas,
            cert_sans,
            network,
            kubelet,
            install,
            encryption,
            volumes,
            devices,
            settings,
        },
        ca_key,
    ))
}

const MANAGED: &str = "is managed by the system and cannot be set";

fn kubelet(map: Map<'_>) -> Kubelet {
    let node_ips = match map.optional("nodeIP") {
        Some(field) if !field.json()["validSubnets"].is_null() => {
            field.reject("must be an address, not validSubnets; in a cluster file, write \"${ipAddress}\"");
            Vec::new()
        }
        other => other.and_then(|f| f.parse(cluster_network::node_ips)).unwrap_or_default(),
    };
    let extra_args = components::kubelet_args(&map);
    let extra_config = map.optional("extraConfig").map(|f| components::extra_config(&f)).unwrap_or_default();
    map.finish();
    Kubelet { extra_args, extra_config, node_ips }
}

fn api_server(map: Map<'_>, runs: bool) -> ApiServer {
    let document = |name| map.optional(name).and_then(|field| field.json_mapping());
    let extra_args = extra_args(&map, API_SERVER, runs);
    let plugins = map.items("admissionControl");
    let settings = ApiServer {
        admission_control: plugins.iter().map(|field| components::admission_plugin(field, &extra_args, runs)).collect(),
        extra_args,
        denies_external_ips: map.optional("denyExternalIPs").and_then(|field| field.boolean()).unwrap_or(false),
        audit_policy: document("auditPolicy"),
        encryption_configuration: document("encryptionConfiguration"),
        authentication_config: None,
    };
    let authentication_config = map.optional("authenticationConfig").and_then(|field| {
        // The API server would refuse to start.
        let excluded = |flag: &&String| flag.starts_with("oidc-") || *flag == "authentication-config";
        if let Some(flag) = settings.extra_args.keys().find(excluded) {
            field.reject(format!("cannot be combined with the flag {flag}"));
        }
        field.json_mapping()
    });
    map.finish();
    ApiServer { authentication_config, ..settings }
}

fn controller_manager(map: Map<'_>, runs: bool) -> ExtraArgs {
    let flags = extra_args(&map, CONTROLLER_MANAGER, runs);
    map.finish();
    flags
}

/// An authority with the certificates of the others that are accepted beside it.
type Trust = (Authority, Vec<String>);

fn etcd(map: Map<'_>, runs: bool) -> (Option<Trust>, ExtraArgs) {
    let ca = map.required("ca").and_then(|f| authority(f.map(), true));
    let accepted = accepted_cas(&map);
    let flags = extra_args(&map, STORE, runs);
    map.finish();
    (ca.and_then(|(cert, key)| Some((Authority { cert, key: key? }, accepted))), flags)
}

fn scheduler(map: Map<'_>, runs: bool) -> Scheduler {
    let extra_args = extra_args(&map, SCHEDULER, runs);
    let config = map.optional("config").and_then(|field| {
        if !field.json()["clientConnection"]["kubeconfig"].is_null() {
            field.reject(format!("clientConnection.kubeconfig {MANAGED}"));
        }
        field.json_mapping()
    });
    map.finish();
    Scheduler { extra_args, config }
}

fn cluster(map: Map<'_>, needs_keys: bool, machine: Option<&Machine>) -> Option<(Cluster, Keys)> {
    let name = map.required("name").and_then(|f| f.parse(values::dns_name));
    let endpoint = map.required("endpoint").and_then(|f| f.parse(values::endpoint));
    let ca = map.required("ca").and_then(|f| authority(f.map(), needs_keys));
    let keys = control_plane_sections(&map, needs_keys);
    let accepted_cas = accepted_cas(&map);
    let network = cluster_network::network(&map);
    let proxy = cluster_network::proxy(&map);
    let dns_enabled = !cluster_network::switch(&map, "dns", "disabled");
    let spiffe_enabled = !cluster_network::switch(&map, "spiffe", "disabled");
    let creates_runtime_classes = !cluster_network::switch(&map, "runtimeClasses", "disabled");
    let (machines_enabled, netboot) = crate::machines::read(&map);
    let drill = map.optional("drill").map(|f| drill::read(f.map()));
    // The restored Services of a drill have production's addresses in their status, which nobody must announce.
    let has_load_balancer = !cluster_network::switch(&map, "loadBalancer", "disabled") && drill.is_none();
    let [gateway_enabled, gateway_host_ownership] = cluster_network::gateway(&map);
    let schedules = map.optional("allowSchedulingOnControlPlanes").and_then(|f| f.boolean());
    let load_balancer_pools = has_load_balancer.then_some(pools(&map.items("loadBalancerPools")));
    let volumes = machine.filter(|_| needs_keys).map(|own| own.volumes.as_slice());
    let virtual_ip = map.optional("virtualIP").and_then(|f| virtual_ip::read(&f, &fixed_addresses(machine)));
    let snapshots = snapshots::read(&map, volumes, needs_keys);
    let storage = map.optional("storage").map(|f| storage::read(f.map())).unwrap_or_default();
    let ships_logs = machine.is_some_and(|own| !own.settings.log_destinations.is_empty());
    let telemetry =
        map.optional("telemetry").map_or(Some(Telemetry::default()), |f| telemetry::read(f.map(), ships_logs));
    let dashboard = map.optional("dashboard").map_or(Some(Dashboard::default()), |f| dashboard::read(f.map()));
    let manifests = crate::manifests::read(&map, needs_keys);
    map.finish();
    let (ca_cert, cluster_ca) = ca?;
    let cluster_network::Network { pod_subnets, service_subnets, dns_domain, cni } = network?;
    let cluster = Cluster {
        name: name?,
        endpoint: endpoint?,
        ca_cert,
        accepted_cas,
        pod_subnets,
        service_subnets,
        dns_domain,
        cni,
        proxy,
        dns_enabled,
        spiffe_enabled,
        creates_runtime_classes,
        manifests,
        machines_enabled,
        netboot,
        gateway_enabled,
        gateway_host_ownership,
        schedule_on_control_planes: schedules.unwrap_or(false),
        load_balancer_pools,
        virtual_ip,
        snapshots,
        storage,
        telemetry,
        dashboard,
        drill,
    };
    Some((cluster, Keys { cluster_ca, ..keys }))
}

/// Reads the sections of the control plane's components. The caller adds the keys of the other two CAs.
fn control_plane_sections(map: &Map<'_>, needs_keys: bool) -> Keys {
    let (etcd_ca, store_args) = section(map, "etcd", needs_keys).map(|m| etcd(m, needs_keys)).unwrap_or_default();
    let service_account = section(map, "serviceAccount", needs_keys).and_then(service_account);
    let api_server = map.optional("apiServer").map(|field| api_server(field.map(), needs_keys)).unwrap_or_default();
    let controller_manager_args =
        map.optional("controllerManager").map(|field| controller_manager(field.map(), needs_keys)).unwrap_or_default();
    let scheduler = map.optional("scheduler").map(|field| scheduler(field.map(), needs_keys)).unwrap_or_default();
    Keys {
        machine_ca: None,
        cluster_ca: None,
        etcd_ca,
        service_account,
        api_server,
        store_args,
        controller_manager_args,
        scheduler,
    }
}

fn fixed_addresses(machine: Option<&Machine>) -> Vec<std::net::IpAddr> {
    machine.map(Machine::fixed_addresses).unwrap_or_default()
}

/// Reads the key that signs tokens, and the accepted ones.
fn service_account(map: Map<'_>) -> Option<(String, Vec<String>)> {
    let key = map.required("key").and_then(|f| f.parse_secret(values::private_key));
    let accepted = accepted(&map.items("acceptedKeys"), "key", values::private_key);
    map.finish();
    Some((key?, accepted))
}

fn pools(fields: &[Field<'_>]) -> Vec<Pool> {
    let mut pools: Vec<Pool> = Vec::new();
    for field in fields {
        let map = field.map();
        let name = map.required("name").and_then(|f| f.parse(values::dns_name));
        let addresses = map.required("addresses").map(|f| f.list()).unwrap_or_default();
        let addresses = addresses.iter().filter_map(|f| f.parse(values::address_range)).collect();
        let bgp = crate::bgp::of_pool(&map);
        map.finish();
        let Some(name) = name else { continue };
        if pools.iter().any(|pool| pool.name == name) {
            field.reject(format!("pool {name:?} is listed twice"));
        }
        pools.push(Pool { name, addresses, bgp });
    }
    pools
}

fn section<'a>(map: &Map<'a>, name: &'static str, needed: bool) -> Option<Map<'a>> {
    if needed { map.required(name) } else { map.optional(name) }.map(|f| f.map())
}

pub(crate) fn authority(map: Map<'_>, needs_key: bool) -> Option<(String, Option<String>)> {
    let cert = map.required("crt").and_then(|f| f.parse_secret(values::certificate));
    let key = if needs_key { map.required("key") } else { map.optional("key") };
    let key = key.and_then(|f| f.parse_secret(values::private_key));
    map.finish();
    Some((cert?, key))
}

fn accepted_cas(map: &Map<'_>) -> Vec<String> {
    accepted(&map.items("acceptedCAs"), "crt", values::certificate)
}

/// Reads a list whose items have a single field with PEM.
fn accepted(items: &[Field<'_>], name: &'static str, read: fn(&str) -> Result<String, Invalid>) -> Vec<String> {
    let item = |field: &Field<'_>| {
        let map = field.map();
        let pem = map.required(name).and_then(|f| f.parse_secret(read));
        map.finish();
        pem
    };
    items.iter().filter_map(item).collect()
}

pub(crate) const PODS: &str = "10.244.0.0/16";
pub(crate) const SERVICES: &str = "10.96.0.0/12";
pub(crate) const DOMAIN: &str = "cluster.local";
