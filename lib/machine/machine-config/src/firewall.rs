//! The section `machine.network.firewall`: who, besides the cluster, may connect to the machine.

use std::ops::RangeInclusive;

use ipnet::IpNet;

use crate::reader::Field;
use crate::values::{self, Invalid};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Firewall {
    /// Closes the ports that no rule names.
    pub drops_by_default: bool,
    pub rules: Vec<FirewallRule>,
}

/// Opens ports to some sources. A port that any rule names is closed to all that no rule admits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallRule {
    /// Never empty.
    pub ports: Vec<RangeInclusive<u16>>,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: &'static str,
    pub from: Vec<IpNet>,
}

pub(crate) fn read(field: &Field<'_>) -> Option<Firewall> {
    let map = field.map();
    let default = map.required("default").and_then(|f| one_of(&f, &["accept", "drop"]));
    let rules = map.items("rules").iter().filter_map(rule).collect();
    map.finish();
    Some(Firewall { drops_by_default: default? == "drop", rules })
}

fn rule(field: &Field<'_>) -> Option<FirewallRule> {
    let map = field.map();
    let ports = map.required("ports").map(|f| {
        if f.json().as_array().is_some_and(Vec::is_empty) {
            f.reject("must not be empty");
        }
        f.list().iter().filter_map(ports).collect()
    });
    let protocol = map.optional("protocol").map_or(Some("tcp"), |f| one_of(&f, &["tcp", "udp", "sctp"]));
    // Without a default, since forgetting it must not open a port to everyone.
    let from = map.required("from").map(|f| f.list().iter().filter_map(|f| f.parse(source)).collect());
    map.finish();
    Some(FirewallRule { ports: ports?, protocol: protocol?, from: from? })
}

fn one_of(field: &Field<'_>, words: &[&'static str]) -> Option<&'static str> {
    let invalid = || Invalid::from(format!("is not one of {}", words.join(", ")));
    field.parse(|text| words.iter().copied().find(|word| *word == text).ok_or_else(invalid))
}

fn ports(field: &Field<'_>) -> Option<RangeInclusive<u16>> {
    let text = field.scalar()?;
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first @ 1..), Ok(last)) if first <= last => Some(first..=last),
        _ => {
            field.reject(format!("{text:?} is not a port from 1 to 65535, or a range first-last"));
            None
        }
    }
}

fn source(text: &str) -> Result<IpNet, Invalid> {
    if text.contains('/') { values::network(text) } else { values::address(text).map(IpNet::from) }
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use crate::tests::documents;

    #[test]
    fn a_wrong_firewall_is_refused_with_its_field() {
        let base = Document::read("c", &documents().worker).unwrap();
        let rule = |fields: &str| format!("{{default: drop, rules: [{{{fields}}}]}}");
        for (section, expected) in [
            (rule("ports: [1, '2', 3-65535], protocol: sctp, from: [10.0.0.1, '::/0']"), ""),
            (rule("ports: [80], from: []"), ""),
            ("{rules: []}".to_owned(), "firewall.default"),
            ("{default: block}".to_owned(), "is not one of accept, drop"),
            (rule("ports: [80]"), "rules[0].from"),
            (rule("ports: [], from: []"), "rules[0].ports"),
            (rule("ports: [0], from: []"), "rules[0].ports[0]"),
            (rule("ports: [80, 65536], from: []"), "rules[0].ports[1]"),
            (rule("ports: [90-80], from: []"), "rules[0].ports[0]"),
            (rule("ports: [80], protocol: icmp, from: []"), "rules[0].protocol"),
            (rule("ports: [80], from: [10.0.0.1/8]"), "host bits"),
            (rule("ports: [80], from: [office.example]"), "rules[0].from[0]"),
        ] {
            let patched = base.clone().patch("p", &format!("machine: {{network: {{firewall: {section}}}}}")).unwrap();
            let found = crate::parse("c", patched.text()).err().map(|all| all.to_string()).unwrap_or_default();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{section}: {found}");
        }
    }
}
