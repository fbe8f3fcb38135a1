//! The section `cluster.machines`.

use std::net::Ipv4Addr;

use crate::reader::{Field, Map};
use crate::settings::distinct;
use crate::values;

/// Network boot, served by the control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Netboot {
    /// Also boots servers that have no Machine.
    pub discovery: bool,
    /// `None` for the link of the node IP.
    pub link: Option<String>,
    /// The source addresses of the DHCP relays that are answered.
    pub relays: Vec<Ipv4Addr>,
}

/// Returns `enabled` and `netboot`.
pub(crate) fn read(cluster: &Map<'_>) -> (bool, Option<Netboot>) {
    let Some(section) = cluster.optional("machines") else { return (false, None) };
    let map = section.map();
    let enabled = is_on(&map, "enabled");
    let netboot = map.optional("netboot").and_then(|field| netboot(&field, enabled));
    map.finish();
    (enabled, netboot)
}

fn netboot(field: &Field<'_>, has_machines: bool) -> Option<Netboot> {
    let map = field.map();
    let (enabled, discovery) = (is_on(&map, "enabled"), is_on(&map, "discovery"));
    let link = map.optional("link").and_then(|f| f.parse(values::interface));
    let relays = distinct(&map.items("relays"), relay);
    map.finish();
    if enabled && !has_machines {
        field.reject("needs cluster.machines.enabled");
    }
    enabled.then_some(Netboot { discovery, link, relays })
}

fn is_on(map: &Map<'_>, name: &'static str) -> bool {
    map.optional(name).and_then(|f| f.boolean()) == Some(true)
}

fn relay(field: &Field<'_>) -> Option<Ipv4Addr> {
    field.parse(|text| text.parse().map_err(|_| "is not an IPv4 address".into()))
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use crate::tests::documents;

    #[test]
    fn wrong_values_name_their_field() {
        let base = Document::read("c", &documents().controlplane).unwrap();
        for (fields, expected) in [
            ("enabled: true", "machines.netboot: needs cluster.machines.enabled"),
            ("link: a/b", "netboot.link: \"a/b\" is not an interface name"),
            ("relays: ['fd00::1']", "netboot.relays[0]: \"fd00::1\" is not an IPv4 address"),
        ] {
            let patch = format!("cluster: {{machines: {{netboot: {{{fields}}}}}}}");
            let found = base.clone().patch("p", &patch).unwrap().check().unwrap_err().to_string();
            assert!(found.contains(expected), "{fields}: {found}");
        }
    }
}
