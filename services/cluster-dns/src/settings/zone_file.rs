//! Reads a zone file (RFC 1035, section 5).

use domain::base::iana::Class;
use domain::base::rdata::ComposeRecordData;
use domain::base::{Name, ToName};
use domain::zonefile::inplace::{Entry, ScannedRecord, Zonefile};

use super::{Problem, dialect};
use crate::wire::{Record, name, rtype};

const DEFAULT_TTL: u32 = 30;

/// A record with its place in the file.
#[derive(Debug)]
pub struct Line {
    pub number: usize,
    /// A text as in [`name`], which may begin with `*.`.
    pub owner: String,
    pub record: Record,
}

/// Reads the file of a zone, or single records if `zone` is empty. An error comes with its line.
pub fn parse(text: &str, zone: &str) -> Result<Vec<Line>, (usize, Problem)> {
    let mut file = Zonefile::new();
    file.set_origin(zone.parse().unwrap_or_else(|_| Name::root()));
    file.set_default_class(Class::IN);
    let mut lines = Vec::new();
    let mut ttl = Some(DEFAULT_TTL);
    for entry in dialect::entries(text)? {
        let here = |problem| (entry.line, problem);
        if let Some(scanned) = scan(&mut file, &entry, ttl).map_err(here)? {
            let (owner, record) = convert(&scanned, zone).map_err(here)?;
            lines.push(Line { number: entry.line, owner, record });
        }
        // From here on the parser has a TTL to inherit. Single records inherit none from each other.
        if entry.words[0].eq_ignore_ascii_case("$TTL") || !(zone.is_empty() || lines.is_empty()) {
            ttl = None;
        }
    }
    Ok(lines)
}

/// Gives the parser its next entry. A directive yields no record.
fn scan(file: &mut Zonefile, entry: &dialect::Entry<'_>, ttl: Option<u32>) -> Result<Option<ScannedRecord>, Problem> {
    let origin = file.origin().unwrap_or_else(|_| Name::root()).fmt_with_dot().to_string();
    file.extend_from_slice(entry.to_rfc1035(&origin, ttl)?.as_bytes());
    match file.next_entry() {
        Ok(None) => Ok(None),
        Ok(Some(Entry::Record(record))) => Ok(Some(record)),
        Ok(Some(Entry::Include { .. })) => Err(Problem::Unsupported("$INCLUDE", "put the records in its place")),
        Err(error) => {
            // It begins with a position in the rewritten text.
            let reason = error.to_string().trim_start_matches(|c: char| !c.is_alphabetic()).to_owned();
            Err(Problem::Syntax(entry.words.join(" "), reason))
        }
    }
}

fn convert(scanned: &ScannedRecord, zone: &str) -> Result<(String, Record), Problem> {
    let owner = name::text(scanned.owner().to_vec().as_slice(), &mut [0; name::BYTES_MAX]).to_owned();
    let mut data = Vec::new();
    let Ok(()) = scanned.data().compose_rdata(&mut data);
    match scanned.rtype().to_int() {
        _ if matches!(owner.as_str(), "" | "*") => Err(Problem::Missing("a name below the root")),
        _ if name::below(&owner, zone).is_none() => Err(Problem::OutsideZone(owner)),
        rtype::SOA if owner != zone => Err(Problem::Invalid(owner, "the zone of this key, and cannot have an SOA")),
        rtype::CNAME if name::length(&data) != Some(data.len()) => Err(Problem::Missing("a DNS name")),
        rtype::DNAME => Err(Problem::Unsupported("DNAME", "use CNAME records")),
        rtype::RRSIG | rtype::NSEC | rtype::NSEC3 => Err(Problem::Unsupported("DNSSEC", "use the unsigned file")),
        rtype => Ok((owner, Record::new(rtype, scanned.ttl().as_secs(), data))),
    }
}
