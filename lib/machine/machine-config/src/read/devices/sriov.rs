//! The list `machine.devices.sriov`: the virtual functions of network cards.

use std::collections::{BTreeMap, BTreeSet};

use super::{small, unique_selector};
use crate::config::{Function, SriovCard};
use crate::reader::{Field, Map};
use crate::values::{self, Invalid};

/// IEEE 802.1Q reserves 4095.
const MAX_VLAN: u16 = 4094;

pub(super) fn read(fields: &[Field<'_>]) -> Vec<SriovCard> {
    let mut cards = Vec::<SriovCard>::new();
    let mut macs = BTreeSet::new();
    for field in fields {
        let map = field.map();
        let selector = unique_selector(&map, cards.iter().map(|card| &card.selector));
        let count = map.required("count").and_then(|f| small(&f, 0, u16::MAX));
        let defaults = settings(&map);
        let functions = functions(&map.items("functions"), count, &mut macs);
        map.finish();
        cards.extend(selector.zip(count).map(|(selector, count)| SriovCard { selector, count, defaults, functions }));
    }
    cards
}

/// Reads the overrides of one card. `macs` collects the addresses of all cards.
fn functions(fields: &[Field<'_>], count: Option<u16>, macs: &mut BTreeSet<[u8; 6]>) -> BTreeMap<u16, Function> {
    let mut functions = BTreeMap::new();
    for field in fields {
        let map = field.map();
        let number = map.required("number").and_then(|f| {
            let number = small(&f, 0, u16::MAX)?;
            if let Some(count) = count.filter(|count| number >= *count) {
                f.reject(format!("{number} is not below count ({count}): functions are numbered from 0"));
            } else if functions.contains_key(&number) {
                f.reject(format!("function {number} is listed twice"));
            }
            Some(number)
        });
        let mac = map.optional("mac").and_then(|f| {
            let mac = f.parse(mac)?;
            if !macs.insert(mac) {
                f.reject("is the address of another function");
            }
            Some(mac)
        });
        let function = Function { mac, ..settings(&map) };
        map.finish();
        functions.extend(number.map(|number| (number, function)));
    }
    functions
}

/// Reads the fields that a card has for all its functions, and each function for itself.
fn settings(map: &Map<'_>) -> Function {
    Function {
        mac: None,
        vlan: map.optional("vlan").and_then(|f| small(&f, 0, MAX_VLAN)),
        trust: map.optional("trust").and_then(|f| f.boolean()),
        spoof_check: map.optional("spoofCheck").and_then(|f| f.boolean()),
        driver: map.optional("driver").and_then(|f| f.parse(driver)),
    }
}

fn mac(text: &str) -> Result<[u8; 6], Invalid> {
    let is_byte = |part: &str| part.len() == 2 && part.bytes().all(|b| b.is_ascii_hexdigit());
    let bytes = text.split(':').map(|part| u8::from_str_radix(part, 16).ok().filter(|_| is_byte(part)));
    let mac = bytes.collect::<Option<Vec<u8>>>().and_then(|bytes| <[u8; 6]>::try_from(bytes).ok());
    match mac {
        None => Err("is not a MAC address, such as 02:00:00:00:00:01".into()),
        Some(mac) if mac == [0; 6] || mac[0] & 1 == 1 => Err("is not a unicast address".into()),
        Some(mac) => Ok(mac),
    }
}

fn driver(text: &str) -> Result<String, Invalid> {
    if values::is_word(text) { Ok(text.to_owned()) } else { Err("is not the name of a driver".into()) }
}
