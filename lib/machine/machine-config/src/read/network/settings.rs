//! Reads the fields that interfaces and VLANs have in common.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::config::network::{Dhcp, Route, Settings};
use crate::reader::{Field, Map};
use crate::values;

/// The kernel turns IPv6 off on a link with a smaller MTU (RFC 8200, section 5).
const IPV6_MIN_MTU: u32 = 1280;

pub(super) fn read(map: &Map<'_>) -> Settings {
    let enabled = map.optional("dhcp").map_or(Some(false), |f| f.boolean());
    let dhcp = match map.optional("dhcpOptions") {
        Some(field) => dhcp_options(&field, enabled),
        None => Dhcp { ipv4: enabled == Some(true), ..Dhcp::default() },
    };
    let slaac = map.optional("slaac").and_then(|f| f.boolean());
    let addresses: Vec<IpNet> =
        map.items("addresses").iter().filter_map(|f| f.parse(values::address_with_prefix)).collect();
    let routes = map.items("routes").iter().filter_map(route).collect();
    let needs_ipv6 = dhcp.ipv6 || slaac == Some(true) || addresses.iter().any(|net| net.addr().is_ipv6());
    let mtu = map.optional("mtu").and_then(|field| {
        let mtu = field.number(576, 65535)?;
        if needs_ipv6 && mtu < IPV6_MIN_MTU {
            field.reject(format!("{mtu} is too small for IPv6, which needs {IPV6_MIN_MTU}"));
        }
        Some(mtu)
    });
    Settings { dhcp, slaac: slaac.or(enabled).unwrap_or(false), addresses, routes, mtu }
}

fn dhcp_options(field: &Field<'_>, enabled: Option<bool>) -> Dhcp {
    let map = field.map();
    let ipv4 = map.optional("ipv4").and_then(|f| f.boolean()).unwrap_or(true);
    let ipv6 = map.optional("ipv6").and_then(|f| f.boolean()).unwrap_or(false);
    let route_metric = map.optional("routeMetric").and_then(|f| f.number(0, u32::MAX));
    map.finish();
    if enabled == Some(false) {
        field.reject("has no effect without dhcp: true");
    } else if !ipv4 && !ipv6 {
        field.reject("turns off both ipv4 and ipv6");
    }
    Dhcp { ipv4, ipv6, route_metric: route_metric.unwrap_or(Dhcp::default().route_metric) }
}

fn route(field: &Field<'_>) -> Option<Route> {
    let map = field.map();
    let network = map.required("network").and_then(|f| f.parse(values::network));
    let gateway = map.optional("gateway").and_then(|f| address_for(&f, network));
    let source = map.optional("source").and_then(|f| address_for(&f, network));
    let metric = map.optional("metric").and_then(|f| f.number(0, u32::MAX)).unwrap_or(0);
    map.finish();
    Some(Route { network: network?, gateway, source, metric })
}

/// Reads an address that must be of the family of `network`.
fn address_for(field: &Field<'_>, network: Option<IpNet>) -> Option<IpAddr> {
    let address = field.parse(values::address)?;
    if let Some(network) = network.filter(|network| network.addr().is_ipv4() != address.is_ipv4()) {
        field.reject(format!("{address} and {network} have different address families"));
    }
    Some(address)
}
