//! A model of the kernel, which runs the first packet of a connection through a table.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netlink::nftables::{Chain, Field, Hook, Key, Selector, Statement, Value, Verdict};

use super::world::{Fate, Packet, is_local};
use crate::rules::Object;

pub struct Kernel<'a> {
    chains: HashMap<&'a str, &'a Chain>,
    sets: HashMap<&'a str, Vec<(&'a Key, Option<&'a Value>)>>,
    /// The elements that rules have added, by set.
    pub remembered: BTreeSet<(String, IpAddr)>,
}

/// The way of one packet.
struct Trip {
    packet: Packet,
    mark: u32,
    is_translated: bool,
    is_masqueraded: bool,
    remembered: Vec<(String, IpAddr)>,
    /// Each random number with its modulus. Those beyond the ones given at the start are zero.
    dice: Vec<(u32, u32)>,
    rolled: usize,
}

/// The effect of a statement.
enum Next {
    Statement,
    Rule,
    Return,
    Accept,
    End(Fate),
}

impl<'a> Kernel<'a> {
    pub fn new(objects: &'a BTreeSet<Object>) -> Self {
        let mut kernel = Kernel { chains: HashMap::new(), sets: HashMap::new(), remembered: BTreeSet::new() };
        for object in objects {
            match object {
                Object::Set(set) => assert!(kernel.sets.insert(&set.name, Vec::new()).is_none(), "{set:?} twice"),
                Object::Chain(chain) => assert!(kernel.chains.insert(&chain.name, chain).is_none(), "{chain:?} twice"),
                Object::Element(set, key, value) => {
                    let elements = kernel.sets.get_mut(set).unwrap();
                    assert!(elements.last().is_none_or(|(last, _)| *last != key), "{object:?} twice");
                    elements.push((key, value.as_ref()));
                }
            }
        }
        kernel
    }

    /// Tries all random numbers, and returns each fate with its probability.
    pub fn fates(&self, packet: Packet) -> BTreeMap<Fate, f64> {
        let (mut fates, mut dice) = (BTreeMap::new(), Vec::new());
        loop {
            let (fate, trip) = self.trip(packet, dice);
            dice = trip.dice;
            *fates.entry(fate).or_default() += dice.iter().map(|(_, sides)| f64::from(*sides).recip()).product::<f64>();
            while dice.pop_if(|(number, sides)| *number + 1 == *sides).is_some() {}
            let Some((number, _)) = dice.last_mut() else { return fates };
            *number += 1;
        }
    }

    /// Sends a packet and keeps what the rules remember of it. `luck` is its first random number.
    pub fn send(&mut self, packet: Packet, luck: u32) -> Fate {
        let (fate, trip) = self.trip(packet, vec![(luck, 0)]);
        self.remembered.extend(trip.remembered);
        fate
    }

    fn trip(&self, packet: Packet, dice: Vec<(u32, u32)>) -> (Fate, Trip) {
        let remembered = Vec::new();
        let mut trip =
            Trip { packet, mark: 0, is_translated: false, is_masqueraded: false, remembered, dice, rolled: 0 };
        let mut hook = Some(if is_local(packet.source) { Hook::Output } else { Hook::Prerouting });
        while let Some(current) = hook {
            let is_hooked = |chain: &&Chain| chain.base.is_some_and(|base| base.hook == current);
            let mut chains: Vec<&Chain> = self.chains.values().copied().filter(is_hooked).collect();
            chains.sort_by_key(|chain| chain.base.map(|base| base.priority));
            for chain in chains {
                if let Next::End(fate) = self.chain(&chain.name, &mut trip) {
                    return (fate, trip);
                }
            }
            hook = match current {
                Hook::Prerouting if is_local(trip.packet.destination.ip()) => Some(Hook::Input),
                Hook::Prerouting => Some(Hook::Forward),
                Hook::Forward | Hook::Output => Some(Hook::Postrouting),
                Hook::Input | Hook::Postrouting => None,
            };
        }
        assert_eq!(trip.mark, 0, "a tunnel would inherit the mark of {packet:?}");
        let Trip { packet, is_translated, is_masqueraded, .. } = trip;
        (
            if is_translated || is_masqueraded {
                Fate::Sent(packet.destination, is_masqueraded)
            } else {
                Fate::Ignored
            },
            trip,
        )
    }

    fn chain(&self, name: &str, trip: &mut Trip) -> Next {
        for rule in &self.chains[name].rules {
            for statement in rule {
                match self.statement(statement, trip) {
                    Next::Statement => {}
                    Next::Rule => break,
                    last => return last,
                }
            }
        }
        Next::Return
    }

    fn statement(&self, statement: &Statement, trip: &mut Trip) -> Next {
        let matches = match statement {
            Statement::In(key, set) => {
                self.lookup(key, set, trip).is_some() || self.remembered.contains(&(set.clone(), trip.packet.source))
            }
            Statement::NotIn(key, set) => self.lookup(key, set, trip).is_none(),
            Statement::HasProtocol(protocol) => trip.packet.protocol == protocol.number(),
            Statement::HasMark(bits) => trip.mark & bits != 0,
            Statement::OneIn(count) => trip.roll(*count) == 0,
            Statement::IsNew => true,
            Statement::IsInvalid => false,
            Statement::IsTranslated => trip.is_translated,
            Statement::IsToLocal => is_local(trip.packet.destination.ip()),
            Statement::IsNotLoopback => !is_local(trip.packet.source),
            Statement::SetMark(bits) | Statement::ClearMark(bits) => {
                trip.mark =
                    if matches!(statement, Statement::SetMark(_)) { trip.mark | bits } else { trip.mark & !bits };
                true
            }
            Statement::RememberSource(set, _) => {
                trip.remembered.push((set.clone(), trip.packet.source));
                self.sets.contains_key(set.as_str())
            }
            Statement::VerdictMap(key, map) | Statement::DnatMap(key, map) => match self.lookup(key, map, trip) {
                Some((_, Some(Value::Verdict(verdict)))) => return self.verdict(verdict, trip),
                Some((_, Some(Value::Data(Key(fields))))) => {
                    let [Field::Address(address), Field::Port(port)] = fields[..] else { panic!("{fields:?}") };
                    return trip.translate(SocketAddr::new(address, port));
                }
                _ => false,
            },
            Statement::Dnat(target) => return trip.translate(*target),
            Statement::Masquerade => {
                trip.is_masqueraded = true;
                return Next::Accept;
            }
            Statement::SetSourcePort(_) | Statement::SetDestinationPort(_) => panic!("the model has no {statement:?}"),
            Statement::Reset => return Next::End(Fate::Reset),
            Statement::Reject => return Next::End(Fate::Unreachable),
            Statement::Verdict(verdict) => return self.verdict(verdict, trip),
        };
        if matches { Next::Statement } else { Next::Rule }
    }

    fn verdict(&self, verdict: &Verdict, trip: &mut Trip) -> Next {
        match verdict {
            Verdict::Accept => Next::Accept,
            Verdict::Drop => Next::End(Fate::Dropped),
            Verdict::Return => Next::Return,
            Verdict::Goto(chain) => self.chain(chain, trip),
            Verdict::Jump(chain) => match self.chain(chain, trip) {
                Next::Return => Next::Rule,
                last => last,
            },
        }
    }

    fn lookup(&self, key: &[Selector], set: &str, trip: &mut Trip) -> Option<(&'a Key, Option<&'a Value>)> {
        let load = |selector: &Selector| match selector {
            Selector::Source => Field::Address(trip.packet.source),
            Selector::SourceNetwork(length) => Field::Address(IpNet::new_assert(trip.packet.source, *length).network()),
            Selector::SourceBroadcast(length) => {
                Field::Address(IpNet::new_assert(trip.packet.source, *length).broadcast())
            }
            Selector::Destination => Field::Address(trip.packet.destination.ip()),
            Selector::Protocol => Field::Protocol(trip.packet.protocol),
            Selector::SourcePort => panic!("the model has no source ports"),
            Selector::DestinationPort => Field::Port(trip.packet.destination.port()),
            Selector::Random(count) => Field::Integer(trip.roll(*count)),
        };
        let loaded: Vec<Field> = key.iter().map(load).collect();
        let covers = |pair: (&Field, &Field)| match pair {
            (Field::Addresses(first, last), Field::Address(address)) => (first..=last).contains(&address),
            (field, value) => field == value,
        };
        let is_match = |Key(fields): &Key| fields.len() == loaded.len() && fields.iter().zip(&loaded).all(covers);
        self.sets[set].iter().find(|(key, _)| is_match(key)).copied()
    }
}

impl Trip {
    fn roll(&mut self, sides: u32) -> u32 {
        if self.rolled == self.dice.len() {
            self.dice.push((0, sides));
        }
        self.rolled += 1;
        self.dice[self.rolled - 1].0 % sides
    }

    fn translate(&mut self, target: SocketAddr) -> Next {
        (self.packet.destination, self.is_translated) = (target, true);
        Next::Accept
    }
}
