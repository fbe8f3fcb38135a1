//! Writes and reads the result of ADD. Pure.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use netlink::Link;
use serde_json::{Value, json};

use super::config::Request;
use crate::family::Family;

/// Describes an attachment, after whatever earlier plugins have reported.
pub fn attached(request: &Request, host: &Link, pod: &Link, addresses: &[IpAddr]) -> Value {
    let mut result = request.network.prev_result.clone().filter(Value::is_object).unwrap_or_else(|| json!({}));
    append(&mut result, "interfaces", json!({"name": host.name, "mac": mac(&host.address)}));
    let interface = items(&result, "interfaces").len();
    let inside = json!({"name": request.interface, "mac": mac(&pod.address), "sandbox": request.namespace});
    append(&mut result, "interfaces", inside);
    for address in addresses {
        let family = Family::of(*address);
        let mut entry = ip(request, (*address).into(), interface);
        entry["gateway"] = json!(family.gateway());
        append(&mut result, "ips", entry);
        append(&mut result, "routes", json!({"dst": family.default_route(), "gw": family.gateway()}));
    }
    result
}

pub fn loopback(request: &Request) -> Value {
    json!({
        "interfaces": [{"name": "lo", "mac": "00:00:00:00:00:00", "sandbox": request.namespace}],
        "ips": [ip(request, IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8), 0)],
    })
}

/// Lists the addresses that a result gives to an interface inside the pod.
pub fn addresses(result: &Value, interface: &str) -> Vec<IpAddr> {
    let is_ours =
        |entry: &Value| entry["name"] == interface && entry["sandbox"].as_str().is_some_and(|s| !s.is_empty());
    let Some(index) = items(result, "interfaces").iter().position(is_ours) else { return Vec::new() };
    let own = items(result, "ips").iter().filter(|entry| entry["interface"] == index);
    own.filter_map(|entry| entry["address"].as_str()?.parse::<IpNet>().ok()).map(|net| net.addr()).collect()
}

/// Lists the gateways of a result's default routes.
pub fn default_gateways(result: &Value) -> Vec<IpAddr> {
    let is_default = |route: &&Value| route["dst"].as_str().is_some_and(|destination| destination.ends_with("/0"));
    items(result, "routes").iter().filter(is_default).filter_map(|route| route["gw"].as_str()?.parse().ok()).collect()
}

fn ip(request: &Request, address: IpNet, interface: usize) -> Value {
    let mut entry = json!({"address": address, "interface": interface});
    // Specification 1.0.0 dropped this field.
    if request.network.cni_version.starts_with("0.") {
        entry["version"] = if address.addr().is_ipv4() { "4" } else { "6" }.into();
    }
    entry
}

fn items<'a>(result: &'a Value, list: &str) -> &'a [Value] {
    result[list].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn append(result: &mut Value, list: &str, entry: Value) {
    result[list] = items(result, list).iter().cloned().chain([entry]).collect();
}

fn mac(address: &[u8]) -> String {
    address.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::super::config::{Command, Network};
    use super::*;

    #[test]
    fn a_result_keeps_what_earlier_plugins_reported() {
        let earlier = json!({"interfaces": [{"name": "net1", "sandbox": "/x"}], "dns": {"domain": "example"},
                             "ips": [{"address": "192.0.2.9/24", "interface": 0}]});
        let network = Network { cni_version: "0.4.0".into(), prev_result: Some(earlier), ..Network::default() };
        let container = "c".to_owned();
        let interface = "eth0".to_owned();
        let request = Request { command: Command::Add, container, namespace: "/x".into(), interface, network };
        let own = ["fd00::2", "10.244.0.2"].map(|address| address.parse().unwrap());
        let result = attached(&request, &Link::default(), &Link::default(), &own);
        assert_eq!(addresses(&result, "eth0"), own, "the primary family comes first");
        assert_eq!(addresses(&result, "net1"), [IpAddr::from([192, 0, 2, 9])]);
        assert_eq!(
            result["ips"][1],
            json!({"address": "fd00::2/128", "gateway": "fe80::1", "interface": 2, "version": "6"})
        );
        assert_eq!(default_gateways(&result), [Family::Ipv6.gateway(), Family::Ipv4.gateway()]);
        assert_eq!(result["dns"]["domain"], "example");
    }
}
