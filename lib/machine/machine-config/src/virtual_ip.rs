//! The section `cluster.virtualIP`: an address that one control-plane machine at a time holds.

use std::net::{IpAddr, Ipv4Addr};

use crate::reader::Field;
use crate::values::{self, Invalid};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VirtualIp {
    pub address: Ipv4Addr,
    /// The virtual router identifier (VRID) in VRRP advertisements.
    pub router_id: u8,
}

/// Refuses the machine's `own` addresses.
pub(crate) fn read(field: &Field<'_>, own: &[IpAddr]) -> Option<VirtualIp> {
    let map = field.map();
    let address = map.required("address").and_then(|f| f.parse(|text| address(text, own)));
    let router_id = map.optional("routerID").and_then(|f| f.number(1, 255)).and_then(|id| u8::try_from(id).ok());
    map.finish();
    address.map(|address| VirtualIp { address, router_id: router_id.unwrap_or(address.octets()[3].max(1)) })
}

fn address(text: &str, own: &[IpAddr]) -> Result<Ipv4Addr, Invalid> {
    let IpAddr::V4(address) = values::address(text)? else {
        return Err("is not an IPv4 address (a virtual IPv6 address is not supported yet)".into());
    };
    if address.is_unspecified() || address.is_loopback() || address.is_multicast() || address.is_broadcast() {
        return Err("is not an address that a machine can have".into());
    }
    if own.contains(&address.into()) {
        return Err("is an address of this machine: choose an unused one of the same subnet".into());
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use crate::tests::documents;

    #[test]
    fn only_an_unused_ipv4_address_is_accepted() {
        let own = "{kubelet: {nodeIP: 10.0.0.4}, network: {interfaces: [{interface: eth0, addresses: [10.0.0.5/16]}]}}";
        let base = Document::read("c", &documents().controlplane).unwrap();
        for (section, expected) in [
            ("{address: 10.0.0.9}", Ok(9)),
            ("{address: 10.0.1.0}", Ok(1)),
            ("{address: 10.0.0.9, routerID: 200}", Ok(200)),
            ("{address: 10.0.0.9, routerID: 0}", Err("from 1 to 255")),
            ("{address: 'fd00::9'}", Err("IPv6 address is not supported")),
            ("{address: 224.0.0.18}", Err("that a machine can have")),
            ("{address: 10.0.0.4}", Err("of this machine")),
            ("{address: 10.0.0.5}", Err("of this machine")),
        ] {
            let patch = format!("machine: {own}\ncluster: {{virtualIP: {section}}}");
            match (crate::parse("c", base.clone().patch("p", &patch).unwrap().text()), expected) {
                (Ok(config), Ok(id)) => assert_eq!(config.cluster.virtual_ip.unwrap().router_id, id),
                (Err(problems), Err(part)) => assert!(problems.to_string().contains(part), "{problems}"),
                (found, _) => panic!("{section}: {:?}", found.err()),
            }
        }
    }
}
