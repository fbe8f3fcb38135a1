//! One record in the syntax of a zone file: `NAME [TTL] [IN] TYPE DATA`.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use super::{Problem, absolute};
use crate::wire::{Record, kind, name};

const DEFAULT_TTL: u32 = 30;

#[derive(Clone, Copy)]
enum Field {
    Ipv4,
    Ipv6,
    Number,
    Name,
    /// All remaining words, at least one.
    Texts,
}

const TYPES: &[(&str, u16, &[Field])] = &[
    ("A", kind::A, &[Field::Ipv4]),
    ("AAAA", kind::AAAA, &[Field::Ipv6]),
    ("CNAME", kind::CNAME, &[Field::Name]),
    ("MX", kind::MX, &[Field::Number, Field::Name]),
    ("NS", kind::NS, &[Field::Name]),
    ("PTR", kind::PTR, &[Field::Name]),
    ("SRV", kind::SRV, &[Field::Number, Field::Number, Field::Number, Field::Name]),
    ("TXT", kind::TXT, &[Field::Texts]),
];

/// Returns the owner, which may begin with `*.`, and the record.
pub fn parse(words: &[String], zone: &str) -> Result<(String, Record), Problem> {
    let mut words = words.iter().map(String::as_str).peekable();
    let owner = match words.next().unwrap_or_default() {
        "*" => format!("*.{}", absolute("@", zone)?),
        word => match word.strip_prefix("*.") {
            Some(parent) => format!("*.{}", absolute(parent, zone)?),
            None => absolute(word, zone)?,
        },
    };
    if name::below(&owner, zone).is_none() {
        return Err(Problem::OutsideZone(owner));
    }
    let ttl = match words.next_if(|word| word.starts_with(|first: char| first.is_ascii_digit())) {
        Some(word) => value::<i32>(Some(word), "a TTL in seconds")?.unsigned_abs(),
        None => DEFAULT_TTL,
    };
    words.next_if(|word| word.eq_ignore_ascii_case("IN"));
    let word = words.next().ok_or(Problem::Missing("a type after the name"))?;
    let known = TYPES.iter().find(|(name, ..)| name.eq_ignore_ascii_case(word));
    let unknown = || Problem::Invalid(word.to_owned(), "one of the types A, AAAA, CNAME, MX, NS, PTR, SRV and TXT");
    let (_, kind, fields) = known.ok_or_else(unknown)?;
    let mut data = Vec::new();
    for field in *fields {
        let word = words.next();
        match field {
            Field::Ipv4 => data.extend(value::<Ipv4Addr>(word, "an IPv4 address")?.octets()),
            Field::Ipv6 => data.extend(value::<Ipv6Addr>(word, "an IPv6 address")?.octets()),
            Field::Number => data.extend(value::<u16>(word, "a number up to 65535")?.to_be_bytes()),
            Field::Name => name::put(&mut data, &absolute(word.ok_or(Problem::Missing("a DNS name"))?, zone)?),
            Field::Texts => {
                let first = word.ok_or(Problem::Missing("a text"))?;
                std::iter::once(first).chain(&mut words).for_each(|text| put_text(&mut data, text));
            }
        }
    }
    match words.next() {
        Some(more) => Err(Problem::Invalid(more.to_owned(), "part of this record")),
        None => Ok((owner, Record::new(*kind, ttl, data))),
    }
}

fn value<T: FromStr>(word: Option<&str>, expected: &'static str) -> Result<T, Problem> {
    let word = word.ok_or(Problem::Missing(expected))?;
    word.parse().map_err(|_| Problem::Invalid(word.to_owned(), expected))
}

/// Appends a text as strings of at most 255 bytes, which readers join again.
fn put_text(data: &mut Vec<u8>, text: &str) {
    if text.is_empty() {
        data.push(0);
    }
    for part in text.as_bytes().chunks(255) {
        data.push(part.len() as u8);
        data.extend_from_slice(part);
    }
}
