//! The common form of all sources of an initial network, and its translation into the section `machine.network`.
//!
//! The sources describe a flat list of links that refer to each other by an *ID*. In `machine.network`, a VLAN is
//! nested in its parent, and the members of a bond have no entries of their own.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde_json::{Value, json};

use crate::config::network::{Device, Route, Selector, Settings};
use crate::read::network::master::{HASH_POLICIES, LACP_RATES, MODES};
use crate::values::{self, Invalid};

/// The ID that stands for any network card.
pub(super) const ANY_CARD: &str = "*";

#[derive(Default)]
pub(super) struct Draft {
    pub(super) links: Vec<Link>,
    pub(super) hostname: Option<String>,
    pub(super) nameservers: Vec<IpAddr>,
    pub(super) search_domains: Vec<String>,
    pub(super) warnings: Vec<String>,
}

pub(super) struct Link {
    pub(super) id: String,
    pub(super) device: Device,
    pub(super) kind: Kind,
    pub(super) settings: Settings,
}

pub(super) enum Kind {
    Card,
    /// The members are IDs. The options have the names and values of the kernel's bonding module.
    Bond {
        members: Vec<String>,
        options: Vec<(String, String)>,
    },
    /// The parent is an ID.
    Vlan {
        parent: String,
        tag: u32,
    },
}

impl Draft {
    /// Returns the link with this ID. A new link is the card that has the ID as its name or MAC address.
    pub(super) fn link(&mut self, id: &str) -> &mut Link {
        let position = self.links.iter().position(|link| link.id == id).unwrap_or(self.links.len());
        if position == self.links.len() {
            let address = id.replace('-', ":");
            let is_address = id == ANY_CARD || address.split(':').map(str::len).eq([2; 6]);
            let device = if is_address { card_with_address(&address) } else { Device::Named(id.to_owned()) };
            self.links.push(Link { id: id.to_owned(), device, kind: Kind::Card, settings: Settings::default() });
        }
        &mut self.links[position]
    }

    pub(super) fn add_bond(&mut self, id: &str, members: Vec<String>, options: Vec<(String, String)>) {
        for member in &members {
            self.link(member);
        }
        self.link(id).kind = Kind::Bond { members, options };
    }

    pub(super) fn add_vlan(&mut self, id: &str, parent: &str, tag: u32) {
        self.link(parent);
        self.link(id).kind = Kind::Vlan { parent: parent.to_owned(), tag };
    }

    /// Adds a route for which the source names no link. It goes to the link whose subnet has the gateway, or else to
    /// the first link with an address.
    pub(super) fn add_route(&mut self, route: Route) -> Result<(), Invalid> {
        let has_gateway = |link: &Link| route.gateway.is_some_and(|gateway| link.settings.is_on_link(gateway));
        let addressed = self.links.iter_mut().filter(|link| has_address(&link.settings));
        let link = addressed.min_by_key(|link| !has_gateway(link)).ok_or("needs an interface with an address")?;
        link.settings.routes.push(route);
        Ok(())
    }

    /// Returns the section `machine.network`, which is not validated yet.
    pub(super) fn section(&mut self) -> Result<Value, Invalid> {
        self.replace_predictable_name()?;
        let mut warnings = Vec::new();
        let mut interfaces = Vec::new();
        for link in &self.links {
            interfaces.extend(self.interface(link, &mut warnings)?);
        }
        self.warnings.extend(warnings);
        let is_reachable = self.links.iter().any(|link| has_address(&link.settings) && !self.is_member(&link.id));
        if !interfaces.is_empty() && !is_reachable {
            return Err("no interface gets an address".into());
        }
        self.drop_invalid_names();
        Ok(json!({
            "hostname": self.hostname,
            "nameservers": unique(&self.nameservers),
            "searchDomains": unique(&self.search_domains),
            "interfaces": interfaces,
        }))
    }

    /// A machine is reachable without a host name or search domains, so an invalid one must not cost it its address.
    fn drop_invalid_names(&mut self) {
        if let Some(Err(error)) = self.hostname.as_deref().map(|name| parse(name, values::host_and_domain)) {
            self.warnings.push(format!("the host name is ignored: {error}"));
            self.hostname = None;
        }
        for given in std::mem::take(&mut self.search_domains) {
            match parse(&given.trim_end_matches('.').to_ascii_lowercase(), values::dns_name) {
                Ok(domain) => self.search_domains.push(domain),
                Err(error) => self.warnings.push(format!("a search domain is ignored: {error}")),
            }
        }
    }

    /// Settings that were written for another distribution name cards as systemd does, such as `ens3`. No card has
    /// such a name here. If it is the only card in the settings, it stands for any card.
    fn replace_predictable_name(&mut self) -> Result<(), Invalid> {
        let is_card = |link: &Link| matches!(link.kind, Kind::Card);
        let is_predictable = |link: &Link| is_card(link) && link.device.name().is_some_and(|n| n.starts_with("en"));
        let Some(position) = self.links.iter().position(is_predictable) else { return Ok(()) };
        let name = self.links[position].device.name().unwrap_or_default().to_owned();
        if self.links.iter().filter(|link| is_card(link)).count() > 1 || self.is_member(&self.links[position].id) {
            return Err(format!("no NIC is named {name}: use its MAC address, or a name such as eth0").into());
        }
        self.warnings.push(format!("no NIC is named {name}, so any NIC is used"));
        self.links[position].device = card_with_address(ANY_CARD);
        Ok(())
    }

    fn is_member(&self, id: &str) -> bool {
        let is_in = |members: &[String]| members.iter().any(|member| member == id);
        self.links.iter().any(|link| matches!(&link.kind, Kind::Bond { members, .. } if is_in(members)))
    }

    fn device(&self, id: &str) -> Option<&Device> {
        self.links.iter().find(|link| link.id == id).map(|link| &link.device)
    }

    /// Returns the item of `interfaces` for a link, or `None` if the link needs no item of its own.
    fn interface(&self, link: &Link, warnings: &mut Vec<String>) -> Result<Option<Value>, Invalid> {
        let mut vlans = Vec::new();
        for other in &self.links {
            if let Kind::Vlan { parent, tag } = &other.kind
                && *parent == link.id
            {
                let mut vlan = settings(&other.settings);
                vlan["vlanId"] = json!(tag);
                vlans.push(vlan);
            }
        }
        let is_member = self.is_member(&link.id);
        if is_member && !matches!(link.kind, Kind::Card) {
            return Err(format!("{} is not a NIC, and cannot be a member of a bond", link.id).into());
        }
        if is_member || matches!(link.kind, Kind::Vlan { .. }) {
            if !vlans.is_empty() {
                return Err(format!("{} is a VLAN or a member of a bond, and cannot have VLANs", link.id).into());
            }
            if is_member && has_address(&link.settings) {
                warnings.push(format!("the addresses of {} are ignored, because it is a member of a bond", link.id));
            }
            return Ok(None);
        }
        let mut interface = settings(&link.settings);
        if let Kind::Bond { members, options } = &link.kind {
            interface["bond"] = self.bond(members, options, warnings);
        } else if vlans.is_empty() && !has_address(&link.settings) {
            return Ok(None);
        }
        match &link.device {
            Device::Named(name) => interface["interface"] = json!(name),
            Device::Selected(selected) => interface["deviceSelector"] = selector(selected),
        }
        interface["vlans"] = Value::Array(vlans);
        Ok(Some(interface))
    }

    /// Returns the field `bond`. Options that the mode does not use are left out, as the kernel would ignore them.
    fn bond(&self, members: &[String], options: &[(String, String)], warnings: &mut Vec<String>) -> Value {
        let mut names = Vec::new();
        let mut selectors = Vec::new();
        for device in members.iter().filter_map(|id| self.device(id)) {
            match device {
                Device::Named(name) => names.push(name.as_str()),
                Device::Selected(selected) => selectors.push(selector(selected)),
            }
        }
        let given_mode = options.iter().rev().find(|(name, _)| name == "mode");
        let mode = given_mode.map_or("balance-rr", |(_, value)| by_name(value, MODES));
        let is_hashing = matches!(mode, "802.3ad" | "balance-xor" | "balance-tlb" | "balance-alb");
        let has_primary = matches!(mode, "active-backup" | "balance-tlb" | "balance-alb");
        let mut bond = json!({"mode": mode, "interfaces": names, "deviceSelectors": selectors});
        for (name, value) in options {
            let milliseconds = value.parse::<u32>().ok().filter(|number| *number > 0);
            let member = self.device(value).and_then(Device::name);
            match name.as_str() {
                "mode" => {}
                "miimon" if milliseconds.is_some() => bond["miimon"] = json!(milliseconds),
                "lacp_rate" if mode == "802.3ad" => bond["lacpRate"] = json!(by_name(value, LACP_RATES)),
                "xmit_hash_policy" if is_hashing => bond["xmitHashPolicy"] = json!(by_name(value, HASH_POLICIES)),
                "primary" if has_primary && member.is_some() => bond["primary"] = json!(member),
                _ => warnings.push(format!("the bond option {name}={value} is ignored")),
            }
        }
        bond
    }
}

/// Replaces the kernel's number for a value of a bond option by its name.
fn by_name<'a>(value: &'a str, names: &[&'a str]) -> &'a str {
    value.parse::<usize>().ok().and_then(|number| names.get(number).copied()).unwrap_or(value)
}

fn unique<T: PartialEq>(items: &[T]) -> Vec<&T> {
    items.iter().enumerate().filter(|(index, item)| !items[..*index].contains(item)).map(|(_, item)| item).collect()
}

fn has_address(settings: &Settings) -> bool {
    settings.dhcp.ipv4 || settings.dhcp.ipv6 || settings.slaac || !settings.addresses.is_empty()
}

fn selector(selector: &Selector) -> Value {
    json!({"hardwareAddr": selector.hardware_address, "driver": selector.driver})
}

/// Returns the fields that interfaces and VLANs have in common. A gateway outside the link's subnets gets an on-link
/// route, because most sources have no other way to describe it.
fn settings(given: &Settings) -> Value {
    let mut link = given.clone();
    for gateway in given.routes.iter().filter_map(Route::next_hop) {
        if !link.is_on_link(gateway) {
            link.routes.push(Route { network: gateway.into(), gateway: None, source: None, metric: 0 });
        }
    }
    let route = |r: &Route| json!({"network": r.network.to_string(), "gateway": r.gateway, "metric": r.metric});
    let routes: Vec<Value> = link.routes.iter().map(route).collect();
    let addresses: Vec<String> = unique(&link.addresses).into_iter().map(ToString::to_string).collect();
    let uses_dhcp = link.dhcp.ipv4 || link.dhcp.ipv6;
    let options = uses_dhcp.then(|| json!({"ipv4": link.dhcp.ipv4, "ipv6": link.dhcp.ipv6}));
    json!({
        "dhcp": uses_dhcp,
        "dhcpOptions": options,
        "slaac": link.slaac,
        "addresses": addresses,
        "routes": routes,
        "mtu": link.mtu,
    })
}

pub(super) fn card_with_address(address: &str) -> Device {
    Device::Selected(Selector { hardware_address: Some(address.to_owned()), ..Selector::default() })
}

pub(super) fn default_route(gateway: IpAddr) -> Route {
    let any: IpAddr = if gateway.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    Route { network: IpNet::new_assert(any, 0), gateway: Some(gateway), source: None, metric: 0 }
}

/// Parses an address that has either a prefix length of its own or a `netmask`, which is a mask or a prefix length.
pub(super) fn with_netmask(address: &str, netmask: &str) -> Result<IpNet, Invalid> {
    if address.contains('/') {
        return values::address_with_prefix(address);
    }
    let ip = values::address(address)?;
    let length = match netmask.parse::<IpAddr>() {
        Ok(mask) => ipnet::ip_mask_to_prefix(mask).ok(),
        Err(_) => netmask.parse::<u8>().ok(),
    };
    length.and_then(|length| IpNet::new(ip, length).ok()).ok_or_else(|| "lacks a valid netmask or prefix length".into())
}

/// Runs `check`, and puts the quoted text before its error.
pub(super) fn parse<T>(text: &str, check: impl Fn(&str) -> Result<T, Invalid>) -> Result<T, Invalid> {
    check(text).map_err(|phrase| format!("{text:?} {phrase}").into())
}

pub(super) fn number(text: &str) -> Result<u32, Invalid> {
    text.parse().map_err(|_| "is not a number".into())
}
