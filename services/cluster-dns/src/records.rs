//! A table of fixed records and of the zones that they fill. Pure.

use std::collections::HashMap;

use crate::wire::{Record, name, rtype};

/// Upstream's default TTL for cluster names, which also applies to every denial of ours.
pub const TTL_SECONDS: u32 = 5;

/// Names are texts as in [`name`].
#[derive(Debug, Default)]
pub struct Records {
    /// The records of each name, sorted by type. Within a zone, a name above other names has an empty list.
    names: HashMap<Box<str>, Vec<Record>>,
    /// The records of `*.NAME`, by that name.
    wildcards: HashMap<Box<str>, Vec<Record>>,
    /// The SOA of each zone; `None` for a zone that other servers answer.
    zones: HashMap<Box<str>, Option<Record>>,
}

/// Builds the data of an SOA for a zone that the DNS of the cluster `domain` serves.
pub fn soa(domain: &str) -> Record {
    let mut data = Vec::new();
    name::put(&mut data, &format!("ns.dns.{domain}"));
    name::put(&mut data, &format!("hostmaster.{domain}"));
    data.extend([1, 7200, 1800, 86400, TTL_SECONDS].into_iter().flat_map(u32::to_be_bytes));
    Record::new(rtype::SOA, TTL_SECONDS, data)
}

impl Records {
    /// Adds an authoritative zone, whose names without records are NXDOMAIN. Zones must be added before records; a
    /// later call only replaces the SOA.
    pub fn add_zone(&mut self, zone: &str, soa: Record) {
        let owner = name::encode(zone).map(Vec::into_boxed_slice);
        // The negative TTL is the lesser of the SOA's MINIMUM and its TTL (RFC 2308, section 5).
        let ttl = soa.data.last_chunk().map_or(0, |minimum| u32::from_be_bytes(*minimum)).min(soa.ttl);
        self.zones.insert(zone.into(), Some(Record { owner, ttl, ..soa.clone() }));
        self.names.entry(zone.into()).or_default().retain(|record| record.rtype != rtype::SOA);
        self.add(zone, soa);
    }

    /// Marks a zone as served by other servers. Returns false if it is known already.
    pub fn delegate(&mut self, zone: &str) -> bool {
        !self.zones.contains_key(zone) && self.zones.insert(zone.into(), None).is_none()
    }

    /// Adds a record of a name or wildcard. Returns false if a CNAME would stand beside other records.
    pub fn add(&mut self, owner: &str, record: Record) -> bool {
        for above in name::ancestors(owner).skip(1) {
            if self.soa(above).is_none() {
                break;
            }
            self.names.entry(above.into()).or_default();
        }
        let records = match owner.strip_prefix("*.") {
            Some(parent) => self.wildcards.entry(parent.into()).or_default(),
            None => self.names.entry(owner.into()).or_default(),
        };
        if records.iter().any(|other| (other.rtype, &other.data) == (record.rtype, &record.data)) {
            return true;
        }
        if records.first().is_some_and(|other| [other.rtype, record.rtype].contains(&rtype::CNAME)) {
            return false;
        }
        records.insert(records.partition_point(|other| other.rtype <= record.rtype), record);
        true
    }

    /// Returns the records of a name, or those of the wildcard below its closest existing ancestor (RFC 4592).
    pub fn get(&self, text: &str) -> Option<&[Record]> {
        if let Some(records) = self.names.get(text) {
            return Some(records);
        }
        if self.wildcards.is_empty() {
            return None;
        }
        let exists = |name: &&str| {
            self.wildcards.contains_key(*name) || self.names.contains_key(*name) || self.zones.contains_key(*name)
        };
        let closest = name::ancestors(text).find(exists).filter(|closest| *closest != text)?;
        self.wildcards.get(closest).map(Vec::as_slice)
    }

    /// Returns the SOA of the closest zone around a name, if this table answers for it.
    pub fn soa(&self, text: &str) -> Option<&Record> {
        name::ancestors(text).find_map(|zone| self.zones.get(zone))?.as_ref()
    }
}
