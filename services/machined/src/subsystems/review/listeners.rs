//! Checks the addresses and ports that a proposed configuration gives to the services. A service that cannot bind its
//! socket would never start.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener};

use machine_config::{Config, ExtraArgs, Role};
use serde_json::Value;

use super::{CheckResult, refuse};
use crate::config::apply::Proposal;
use crate::subsystems::api_proxy::{self, API_PORT};

const API_SERVER: &str = "cluster.apiServer";
const CLUSTER_DNS_PORTS: [u16; 2] = [9153, 10053];
/// The client port and the peer port of the store (Corten's etcd).
const STORE_PORTS: [u16; 2] = [2379, 2380];
const DEVICE_METRICS_PORT: u16 = 9400;

/// A TCP socket on which a service listens.
#[derive(Debug, PartialEq)]
struct Listener {
    /// The service's section of the configuration, or the service's name if it has no section.
    owner: &'static str,
    /// `None` if no address is configured, or if the service listens on all addresses.
    address: Option<IpAddr>,
    port: u16,
}

impl Listener {
    /// Ignores values that do not parse, since the service's own check refuses them.
    fn new(owner: &'static str, address: Option<String>, port: Option<String>, default: u16) -> Self {
        let address = address.and_then(|text| text.trim_matches(['[', ']']).parse::<IpAddr>().ok());
        let port = port.and_then(|text| text.parse().ok()).unwrap_or(default);
        Self { owner, address: address.filter(|ip| !ip.is_unspecified()), port }
    }

    /// Like [`Self::new`], for a setting that is `host:port` or a bare address.
    fn parse(owner: &'static str, text: Option<String>, default: u16) -> Self {
        // A bare IPv6 address contains colons too, and must not be split.
        if let Some(setting) = &text
            && setting.parse::<IpAddr>().is_err()
            && let Some((host, port)) = setting.rsplit_once(':')
        {
            return Self::new(owner, Some(host.to_owned()), Some(port.to_owned()), default);
        }
        Self::new(owner, text, None, default)
    }

    /// Returns true if both would bind the same socket. A listener does not clash with itself.
    fn clashes_with(&self, other: &Self) -> bool {
        let addresses_differ = self.address.zip(other.address).is_some_and(|(own, other)| own != other);
        self.port == other.port && !addresses_differ && !std::ptr::eq(self, other)
    }
}

fn flag(args: &ExtraArgs, name: &str) -> Option<String> {
    args.get(name)?.last().cloned()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Lists the sockets that the services would listen on under a configuration. The numbers are the services' default
/// ports.
fn listeners(config: &Config) -> Vec<Listener> {
    let fixed = |owner, port| Listener { owner, address: None, port };
    let settings = &config.machine.kubelet;
    // A command-line flag of the kubelet overrides the field in its configuration file.
    let kubelet = |name: &str, field: &str| {
        flag(&settings.extra_args, name).or_else(|| settings.extra_config.get(field).map(text))
    };
    let health = kubelet("healthz-bind-address", "healthzBindAddress");
    let (_, api_proxy_port) = api_proxy::ADDRESS;
    let mut all = vec![
        fixed("the machine API", machine_api::PORT),
        fixed("the API proxy", api_proxy_port),
        fixed("machined's metrics", crate::subsystems::METRICS_PORT),
        Listener::new("machine.kubelet", kubelet("address", "address"), kubelet("port", "port"), 10250),
        Listener::new("machine.kubelet", health, kubelet("healthz-port", "healthzPort"), 10248),
    ];
    if config.cluster.dns_enabled {
        all.extend(CLUSTER_DNS_PORTS.map(|port| fixed("cluster DNS", port)));
    }
    if config.cluster.telemetry.is_some() {
        all.push(fixed("telemetry", telemetry_api::PORT));
    }
    if config.machine.devices.enabled {
        all.push(Listener::parse(
            "machine.devices",
            flag(&config.machine.devices.extra_args, "metrics-bind-address"),
            DEVICE_METRICS_PORT,
        ));
    }
    if let Some(proxy) = &config.cluster.proxy {
        for (name, default) in [("healthz", 10256), ("metrics", 10249)] {
            let field = proxy.config.as_ref().and_then(|file| file.get(format!("{name}BindAddress"))).map(text);
            // For kube-proxy, the configuration file takes precedence over the flag.
            let given = field.or_else(|| flag(&proxy.extra_args, &format!("{name}-bind-address")));
            all.push(Listener::parse("cluster.proxy", given, default));
        }
    }
    if let Role::ControlPlane(own) = &config.role {
        for (owner, args, default) in [
            (API_SERVER, &own.api_server.extra_args, API_PORT),
            ("cluster.controllerManager", &own.controller_manager_args, 10257),
            ("cluster.scheduler", &own.scheduler.extra_args, 10259),
        ] {
            all.push(Listener::new(owner, flag(args, "bind-address"), flag(args, "secure-port"), default));
        }
        if config.cluster.dashboard.is_some() {
            all.push(fixed("the dashboard", machine_api::web::PORT));
        }
        all.extend(STORE_PORTS.map(|port| fixed("the store", port)));
        all.push(fixed("local-storage's metrics", telemetry_api::metrics_port::LOCAL_STORAGE));
        all.push(fixed("metal-controller-manager's metrics", telemetry_api::metrics_port::METAL_CONTROLLER_MANAGER));
        let default = vec![crate::subsystems::services::args::STORE_METRICS.to_owned()];
        let urls =
            own.store_args.get("listen-metrics-urls").unwrap_or(&default).iter().flat_map(|list| list.split(','));
        // `host:port` follows the second slash of a URL. There is no default port, and port 0 never clashes.
        all.extend(urls.map(|url| Listener::parse("cluster.etcd", url.split('/').nth(2).map(str::to_owned), 0)));
    }
    all
}

pub(crate) fn check(proposal: &Proposal) -> CheckResult {
    evaluate(proposal, |ip, port| TcpListener::bind((ip, port)).err().map(|error| error.kind()))
}

/// Checks the listeners that are new in the proposal. `bind` returns the error with which the kernel would refuse a
/// socket now.
fn evaluate(proposal: &Proposal, bind: impl Fn(IpAddr, u16) -> Option<ErrorKind>) -> CheckResult {
    let new = &proposal.new.config;
    let before = proposal.old.as_deref().map(listeners).unwrap_or_default();
    let after = listeners(new);
    // An address is missing if the new configuration does not assign it and the machine does not have it now. Binding
    // port 0, which means any free port, fails if the machine lacks the address.
    let is_missing =
        |ip: &IpAddr| new.machine.network.static_addresses().all(|own| own != *ip) && bind(*ip, 0).is_some();
    // Listeners are counted, so that a duplicate of an existing listener also counts as new.
    let count = |all: &[Listener], listener: &Listener| all.iter().filter(|other| *other == listener).count();
    for listener in after.iter().filter(|listener| count(&after, listener) > count(&before, listener)) {
        let Listener { owner, address, port } = *listener;
        // A test bind would fail for a port that one of the running services already holds, so only ports that the old
        // configuration does not use are tested. Without an old configuration, it is unknown which ports the services
        // hold, so no port is tested.
        let is_new_port = proposal.old.is_some() && before.iter().all(|old| old.port != port);
        let reason = if let Some(ip) = address.filter(is_missing) {
            format!("cannot listen at {ip}, which is not an address of this machine")
        } else if owner == API_SERVER && (address.is_some() || port != API_PORT) {
            format!("bind-address and secure-port must keep port {API_PORT} on all addresses, where nodes look for it")
        } else if let Some(other) = after.iter().find(|other| port != 0 && listener.clashes_with(other)) {
            format!("port {port} is taken by {}", other.owner)
        } else if is_new_port
            && bind(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port) == Some(ErrorKind::AddrInUse)
        {
            format!("port {port} is in use: see `cortenctl netstat --listening`")
        } else {
            continue;
        };
        return Err(refuse(format!("{owner}: {reason}")));
    }
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subsystems::review::{assert_result, patched};

    #[test]
    fn new_listeners_that_could_not_bind_are_refused() {
        // This fake machine has only loopback addresses, and another program uses port 9100.
        let bind = |ip: IpAddr, port| match port {
            9100 => Some(ErrorKind::AddrInUse),
            _ => (!ip.is_loopback() && !ip.is_unspecified()).then_some(ErrorKind::AddrNotAvailable),
        };
        let clash = "machine: {kubelet: {extraConfig: {port: 6443}}}";
        // `expected` is a part of the error message, or empty if the patch is accepted. The first argument of `patched`
        // is a patch that the old configuration already has.
        for (patch, expected) in [
            ("cluster: {scheduler: {extraArgs: {bind-address: 0.0.0.0, secure-port: 0}}}", ""),
            ("cluster: {apiServer: {extraArgs: {bind-address: '::'}}}", ""),
            ("cluster: {apiServer: {extraArgs: {bind-address: 127.0.0.1}}}", "on all addresses"),
            ("cluster: {apiServer: {extraArgs: {secure-port: 443}}}", "must keep port 6443"),
            ("cluster: {proxy: {config: {metricsBindAddress: '[fd00::1]:1'}}}", "cannot listen at fd00::1"),
            ("cluster: {etcd: {extraArgs: {listen-metrics-urls: 'http://0.0.0.0:2379'}}}", "taken by the store"),
            (clash, "machine.kubelet: port 6443 is taken by cluster.apiServer"),
            ("machine: {kubelet: {extraArgs: {healthz-port: 10250}}}", "taken by machine.kubelet"),
            ("machine: {kubelet: {extraArgs: {healthz-port: 10276}}}", "taken by local-storage's metrics"),
            ("machine: {kubelet: {extraArgs: {port: 9100}}}", "port 9100 is in use"),
        ] {
            assert_result(evaluate(&patched("{}", patch), bind), expected);
        }
        // An unrelated change passes even if there already was a clash.
        assert_result(evaluate(&patched(clash, "machine: {token: null}"), bind), "");
    }
}
