//! A model of nftables that reads the commands which the real one gets, and sends packets through the result.
//!
//! Like the kernel, it refuses to add what exists, to delete what does not, and to leave a reference dangling.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::super::ruleset::{TABLE, Update};
use super::specification::Connection;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kernel {
    /// The hook of each base chain.
    hooks: BTreeMap<String, String>,
    /// The words of each rule of each chain. A list in braces is one word.
    chains: BTreeMap<String, Vec<Vec<String>>>,
    /// The keys of each set or map, with the chain to which they lead.
    sets: BTreeMap<String, BTreeMap<String, Option<String>>>,
}

#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    pub connection: Connection<'a>,
    pub input: &'a str,
    /// Empty for a packet to the node itself.
    pub output: &'a str,
    pub state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Original,
    Reply,
    /// An ICMP error about the connection.
    Related,
    /// Connection tracking does not know the packet.
    Invalid,
    NeighbourDiscovery,
}

fn words(text: &str) -> Vec<String> {
    let split = |(index, part): (usize, &str)| -> Vec<String> {
        if index % 2 == 1 { vec![part.trim().to_owned()] } else { part.split_whitespace().map(str::to_owned).collect() }
    };
    text.split(['{', '}']).enumerate().flat_map(split).collect()
}

fn element(text: &str) -> (String, Option<String>) {
    let text = text.replace('"', "");
    text.split_once(" : jump ").map_or((text.clone(), None), |(key, chain)| (key.to_owned(), Some(chain.to_owned())))
}

impl Kernel {
    /// Runs the first transaction of an update.
    pub fn run_commands(&mut self, update: &Update) {
        for line in update.commands.lines() {
            let words = words(line);
            match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
                ["add", "table", "inet", TABLE] => {}
                ["delete", "table", "inet", TABLE] => *self = Kernel::default(),
                ["add", "set" | "map", "inet", TABLE, name, _] => {
                    assert!(self.sets.insert((*name).to_owned(), BTreeMap::new()).is_none(), "{line}");
                }
                ["add", "chain", "inet", TABLE, name, base @ ..] => {
                    assert!(self.chains.insert((*name).to_owned(), Vec::new()).is_none(), "{line}");
                    let hook = base.first().and_then(|text| text.split(' ').nth(3));
                    self.hooks.extend(hook.map(|hook| ((*name).to_owned(), hook.to_owned())));
                }
                ["add", "rule", "inet", TABLE, chain, ..] => {
                    self.chains.get_mut(*chain).unwrap().push(words[5..].into())
                }
                ["add", "element", "inet", TABLE, set, list] => list.split(", ").for_each(|text| self.add(set, text)),
                _ => panic!("unknown command {line}"),
            }
        }
        self.check_references();
    }

    /// Runs the second transaction of an update.
    pub fn run_batch(&mut self, update: &Update) {
        for removed in &update.removed {
            self.sets.get_mut(&removed.set()).unwrap().remove(&element(&removed.text()).0).unwrap();
        }
        update.added.iter().for_each(|added| self.add(&added.set(), &added.text()));
        assert!(update.unused_chains.iter().all(|chain| self.chains.remove(chain).is_some()));
        assert!(update.unused_sets.iter().all(|set| self.sets.remove(set).is_some()));
        self.check_references();
    }

    fn add(&mut self, set: &str, text: &str) {
        let (key, chain) = element(text);
        assert!(self.sets.get_mut(set).unwrap().insert(key, chain).is_none(), "{text} is in {set} already");
    }

    fn check_references(&self) {
        for rule in self.chains.values().flatten() {
            assert!(rule.iter().filter_map(|word| word.strip_prefix('@')).all(|set| self.sets.contains_key(set)));
            assert!(rule[0] != "jump" || self.chains.contains_key(&rule[1]), "{rule:?}");
        }
        assert!(self.sets.values().flat_map(BTreeMap::values).flatten().all(|chain| self.chains.contains_key(chain)));
    }

    pub fn passes(&self, packet: Packet<'_>) -> bool {
        let hook = if packet.output.is_empty() { "input" } else { "forward" };
        self.hooks.iter().filter(|(_, own)| *own == hook).all(|(chain, _)| self.chain(chain, packet).unwrap_or(true))
    }

    /// Returns the verdict, if the chain has one for the packet.
    fn chain(&self, name: &str, packet: Packet<'_>) -> Option<bool> {
        self.chains[name]
            .iter()
            .find_map(|rule| self.rule(&rule.iter().map(String::as_str).collect::<Vec<_>>(), packet))
    }

    fn rule(&self, words: &[&str], packet: Packet<'_>) -> Option<bool> {
        match words {
            ["accept"] => return Some(true),
            ["counter", "drop"] => return Some(false),
            ["jump", chain, "comment", _] => return self.chain(chain, packet),
            _ => {}
        }
        let (mut key, mut rest) = load(words, packet)?;
        while let [".", next @ ..] = rest {
            let (part, after) = load(next, packet)?;
            (key, rest) = (format!("{key} . {part}"), after);
        }
        if let ["vmap", map] = rest {
            return self.chain(self.sets[&map[1..]].get(&key)?.as_ref().unwrap(), packet);
        }
        let holds = match rest[0].strip_prefix('@') {
            Some(set) => self.sets[set].contains_key(&key),
            None => rest[0].split(", ").any(|value| value == key || is_in_range(&key, value)),
        };
        if holds { self.rule(&rest[1..], packet) } else { None }
    }
}

/// Reads the field that the first words name, and returns the words after them. `None` if the packet lacks the field.
fn load<'w>(words: &'w [&'w str], packet: Packet<'_>) -> Option<(String, &'w [&'w str])> {
    let Packet { connection, input, output, state } = packet;
    let tracked = !matches!(state, State::Invalid | State::NeighbourDiscovery);
    let name = || format!("{state:?}").to_lowercase();
    let (value, rest) = match words {
        ["iifname", rest @ ..] => (Some(input.to_owned()), rest),
        ["oifname", rest @ ..] => (Some(output.to_owned()), rest),
        ["meta", "l4proto", rest @ ..] => (Some(connection.protocol.to_lowercase()), rest),
        ["icmpv6", "type", rest @ ..] => {
            ((state == State::NeighbourDiscovery).then(|| "nd-neighbor-solicit".to_owned()), rest)
        }
        ["ct", "state" | "direction", rest @ ..] => (tracked.then(name), rest),
        ["ct", "reply", "proto-src", rest @ ..] => (tracked.then(|| connection.port.to_string()), rest),
        ["ct", direction @ ("original" | "reply"), family @ ("ip" | "ip6"), "saddr", rest @ ..] => {
            let address = if *direction == "original" { connection.client } else { connection.server };
            ((tracked && address.is_ipv4() == (*family == "ip")).then(|| address.to_string()), rest)
        }
        _ => panic!("unknown expression {words:?}"),
    };
    Some((value?, rest))
}

fn is_in_range(key: &str, range: &str) -> bool {
    fn within<T: std::str::FromStr + PartialOrd>(key: &str, range: &str) -> Option<bool> {
        let (first, last) = range.split_once('-')?;
        Some((first.parse::<T>().ok()?..=last.parse().ok()?).contains(&key.parse().ok()?))
    }
    within::<u16>(key, range).or_else(|| within::<IpAddr>(key, range)).unwrap_or(false)
}
