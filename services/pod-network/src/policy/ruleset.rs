//! The contents of the nftables table, and the difference between two versions. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use netlink::nftables::{self, Batch, Key, Value, Verdict};

use super::objects::Direction;
use crate::family::Family;

/// Rules and sets exist for both, whichever the cluster has.
pub const FAMILIES: [Family; 2] = [Family::Ipv4, Family::Ipv6];
/// Name of the table, which is of the family `inet`.
pub const TABLE: &str = "corten-policy";
/// The set that pairs each isolated interface with itself: a pod can always reach itself through a Service.
const HAIRPIN: &str = "hairpin";

/// Identifies a pair of sets, one for each family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetName {
    pub hash: u64,
    pub has_ports: bool,
}

impl SetName {
    pub fn name(self, family: Family) -> String {
        format!("{}-{}-{:016x}", if self.has_ports { "ports" } else { "pods" }, family.keyword(), self.hash)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub address: IpAddr,
    pub port: Option<u16>,
}

/// Everything in the table but its fixed part. Without an isolated pod there is no table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// The chain of each isolated interface.
    pub isolated: BTreeMap<(Direction, String), String>,
    /// The rules of each chain, in nft's language.
    pub chains: BTreeMap<String, Vec<String>>,
    /// The members of each set, sorted.
    pub sets: BTreeMap<SetName, Arc<[Member]>>,
    /// The policies, as `NAMESPACE/NAME`, that allow nothing because their namespace's rules are too large.
    pub over_budget: BTreeSet<String>,
}

/// An element of a set or map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Element {
    Member(SetName, Member),
    Hairpin { interface: String },
    Isolated { direction: Direction, interface: String, chain: String },
}

impl Element {
    pub fn set(&self) -> String {
        match self {
            Element::Member(set, member) => set.name(Family::of(member.address)),
            Element::Hairpin { .. } => HAIRPIN.to_owned(),
            Element::Isolated { direction, .. } => map(*direction).to_owned(),
        }
    }

    fn key(&self) -> Key {
        match self {
            Element::Member(_, Member { address, port: None }) => Key::new().address(*address),
            Element::Member(_, Member { address, port: Some(port) }) => Key::new().address(*address).port(*port),
            Element::Hairpin { interface } => Key::new().interface(interface).interface(interface),
            Element::Isolated { interface, .. } => Key::new().interface(interface),
        }
    }

    fn value(&self) -> Option<Value> {
        let Element::Isolated { chain, .. } = self else { return None };
        Some(Verdict::Jump(chain.clone()).into())
    }

    /// Writes the element in nft's language.
    pub fn text(&self) -> String {
        match self {
            Element::Member(_, Member { address, port: None }) => address.to_string(),
            Element::Member(_, Member { address, port: Some(port) }) => format!("{address} . {port}"),
            Element::Hairpin { interface } => format!("\"{interface}\" . \"{interface}\""),
            Element::Isolated { interface, chain, .. } => format!("\"{interface}\" : jump {chain}"),
        }
    }
}

fn map(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "isolated-ingress",
        Direction::Egress => "isolated-egress",
    }
}

/// Two transactions, either of which may be empty. Only one affects packets, so the update is atomic for them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// Commands of nft that add chains and empty sets to which nothing leads yet, or else replace the whole table.
    /// The fields below are the second transaction, in its order.
    pub commands: String,
    pub removed: Vec<Element>,
    pub added: Vec<Element>,
    pub unused_chains: Vec<String>,
    pub unused_sets: Vec<String>,
}

impl Update {
    /// Computes the update from `old` to `new`. `old` is `None` if the kernel's state is unknown.
    pub fn between(old: Option<&Ruleset>, new: &Ruleset) -> Update {
        match old {
            Some(old) if old.is_empty() == new.is_empty() => Update {
                commands: new.declare(old).concat(),
                removed: old.elements_not_in(new, false),
                added: new.elements_not_in(old, true),
                unused_chains: old.chains_not_in(new).map(|(chain, _)| chain.clone()).collect(),
                unused_sets: old.sets_not_in(new).map(|(set, family)| set.name(family)).collect(),
            },
            _ => Update { commands: new.replace().concat(), ..Update::default() },
        }
    }

    /// Encodes the second transaction.
    pub fn batch(&self) -> Batch {
        let mut batch = Batch::new(nftables::Family::Inet, TABLE);
        for element in &self.removed {
            batch.delete_element(&element.set(), &element.key());
        }
        for element in &self.added {
            batch.add_element(&element.set(), &element.key(), element.value().as_ref());
        }
        // The kernel keeps a chain while a rule of another one leads to it.
        self.unused_chains.iter().for_each(|chain| batch.flush_chain(chain));
        self.unused_chains.iter().for_each(|chain| batch.delete_chain(chain));
        self.unused_sets.iter().for_each(|set| batch.delete_set(set));
        batch
    }
}

fn command(verb: &str, rest: &str) -> String {
    format!("{verb} inet {TABLE} {rest}\n")
}

impl Ruleset {
    pub fn is_empty(&self) -> bool {
        self.isolated.is_empty()
    }

    fn replace(&self) -> Vec<String> {
        let mut commands = vec![command("add table", ""), command("delete table", "")];
        if self.is_empty() {
            return commands;
        }
        commands.extend(fixed_part());
        commands.extend(self.declare(&Ruleset::default()));
        let mut sets = BTreeMap::<String, Vec<String>>::new();
        for element in self.elements_not_in(&Ruleset::default(), true) {
            sets.entry(element.set()).or_default().push(element.text());
        }
        let fill = |(set, texts): (String, Vec<String>)| format!("{set} {{ {} }}", texts.join(", "));
        commands.extend(sets.into_iter().map(|set| command("add element", &fill(set))));
        commands
    }

    fn sets_not_in(&self, other: &Ruleset) -> impl Iterator<Item = (SetName, Family)> {
        let names = self.sets.keys().filter(|name| !other.sets.contains_key(name));
        names.flat_map(|name| FAMILIES.map(|family| (*name, family)))
    }

    fn chains_not_in(&self, other: &Ruleset) -> impl Iterator<Item = (&String, &Vec<String>)> {
        self.chains.iter().filter(|(name, _)| !other.chains.contains_key(*name))
    }

    /// Adds the sets and chains that `old` lacks.
    fn declare(&self, old: &Ruleset) -> Vec<String> {
        let sets = self.sets_not_in(old).map(|(set, family)| {
            let port = if set.has_ports { " . inet_service" } else { "" };
            command("add set", &format!("{} {{ type {}{port}; }}", set.name(family), family.address_type()))
        });
        let chains = self.chains_not_in(old).map(|(chain, _)| command("add chain", chain));
        let rules = self
            .chains_not_in(old)
            .flat_map(|(chain, rules)| rules.iter().map(move |rule| command("add rule", &format!("{chain} {rule}"))));
        sets.chain(chains).chain(rules).collect()
    }

    /// Lists the elements that `other` lacks; those of sets that it lacks altogether only if `whole_sets` is true.
    fn elements_not_in(&self, other: &Ruleset, whole_sets: bool) -> Vec<Element> {
        let mut elements = Vec::new();
        for (name, members) in &self.sets {
            let theirs: &[Member] = match other.sets.get(name) {
                Some(theirs) if !Arc::ptr_eq(members, theirs) => theirs,
                None if whole_sets => &[],
                _ => continue,
            };
            let lacking = members.iter().filter(|member| theirs.binary_search(member).is_err());
            elements.extend(lacking.map(|member| Element::Member(*name, *member)));
        }
        for (key, chain) in self.isolated.iter().filter(|(key, chain)| other.isolated.get(key) != Some(chain)) {
            elements.push(Element::Isolated { direction: key.0, interface: key.1.clone(), chain: chain.clone() });
        }
        let interfaces = |ruleset: &Ruleset| ruleset.isolated.keys().map(|(_, name)| name.clone()).collect();
        let [ours, theirs]: [BTreeSet<String>; 2] = [self, other].map(interfaces);
        elements.extend(ours.difference(&theirs).map(|interface| Element::Hairpin { interface: interface.clone() }));
        elements
    }
}

/// Declares the maps and the base chains.
///
/// A pod is recognized by its interface, which covers all its addresses and is never reused. Each direction has a base
/// chain of its own, because `accept` ends only one of them. Every packet is evaluated, so a connection lasts only as
/// long as a policy allows it. Nothing hooks into `output`: a node may always reach its pods.
fn fixed_part() -> Vec<String> {
    let ingress = map(Direction::Ingress);
    let egress = map(Direction::Egress);
    let mut commands = vec![command("add table", "")];
    commands.extend([ingress, egress].map(|map| command("add map", &format!("{map} {{ type ifname : verdict; }}"))));
    commands.push(command("add set", &format!("{HAIRPIN} {{ type ifname . ifname; }}")));
    let mut base_chain = |name: &str, hook: &str, rules: &[String]| {
        commands.push(command("add chain", &format!("{name} {{ type filter hook {hook} priority filter; }}")));
        // ICMP errors, on which path MTU discovery depends.
        commands.push(command("add rule", &format!("{name} ct state related accept")));
        commands.extend(rules.iter().map(|rule| command("add rule", &format!("{name} {rule}"))));
    };
    let forward = |map: &str, of_request: &str, of_reply: &str| {
        [
            format!("iifname . oifname @{HAIRPIN} accept"),
            format!("ct direction reply {of_reply} vmap @{map}"),
            "ct direction reply accept".to_owned(),
            format!("{of_request} vmap @{map}"),
        ]
    };
    base_chain("from-pods", "forward", &forward(egress, "iifname", "oifname"));
    base_chain("to-pods", "forward", &forward(ingress, "oifname", "iifname"));
    let to_node = [
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept".to_owned(),
        "ct direction reply accept".to_owned(),
        format!("iifname vmap @{egress}"),
    ];
    base_chain("to-node", "input", &to_node);
    commands
}
