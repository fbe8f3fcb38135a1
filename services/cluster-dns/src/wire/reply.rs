//! The exchange with an upstream server: our question, and its reply.

use super::{CLASS_IN, HEADER_BYTES, Rcode, Record, Request, flag, name, opt, read_u16, rtype};

/// Maximum length of a chain of CNAMEs.
const CNAME_CHAIN_MAX: usize = 16;
/// Maximum size of a reply without compression, which can otherwise grow it fiftyfold.
const EXPANDED_BYTES_MAX: usize = 128 << 10;
const DNSSEC_OK: u8 = 1;
const CD: u8 = 2;

/// Everything of a query that the reply depends on: the name in lower case, the type and the DNSSEC flags.
#[derive(Clone, Debug)]
pub struct Question {
    key: [u8; name::BYTES_MAX + 3],
    name_length: usize,
}

impl Question {
    /// Asks for a valid name as `request` does.
    pub fn new(name: &[u8], request: &Request<'_>) -> Self {
        let mut key = [0; name::BYTES_MAX + 3];
        // Label lengths are at most 63, so lowercasing leaves them unchanged.
        key.iter_mut().zip(name).for_each(|(out, byte)| *out = byte.to_ascii_lowercase());
        let [high, low] = request.rtype.to_be_bytes();
        let is_unchecked = request.flags & flag::CD != 0;
        let flags = u8::from(request.dnssec_ok) * DNSSEC_OK + u8::from(is_unchecked) * CD;
        key[name.len()..][..3].copy_from_slice(&[high, low, flags]);
        Question { key, name_length: name.len() }
    }

    /// The question of a health check, as in CoreDNS: the name servers of the root.
    pub fn probe() -> Self {
        Question::new(&[0], &Request { rtype: rtype::NS, ..Request::default() })
    }

    /// Returns bytes that are equal for equal questions.
    pub fn key(&self) -> &[u8] {
        &self.key[..self.name_length + 3]
    }

    pub fn name(&self) -> &[u8] {
        &self.key[..self.name_length]
    }

    fn rtype(&self) -> u16 {
        read_u16(&self.key, self.name_length).unwrap_or(0)
    }

    fn has(&self, flag: u8) -> bool {
        self.key[self.name_length + 2] & flag != 0
    }

    /// Builds the query, with an identifier of zero.
    pub fn message(&self, edns: bool) -> Vec<u8> {
        let checking = if self.has(CD) { flag::CD } else { 0 };
        let header = [0, flag::RD | flag::AD | checking, 1, 0, 0, u16::from(edns)];
        let mut message: Vec<u8> = header.into_iter().flat_map(u16::to_be_bytes).collect();
        message.extend_from_slice(&self.key[..self.name_length + 2]);
        message.extend_from_slice(&CLASS_IN.to_be_bytes());
        if edns {
            message.extend_from_slice(&opt(0, self.has(DNSSEC_OK)));
        }
        message
    }
}

/// An upstream server's answer to one question. It says nothing about other questions, so that no record in it can
/// poison another name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub rcode: Rcode,
    pub(super) authentic_data: bool,
    pub is_truncated: bool,
    /// True for NXDOMAIN and for a name without records of the type.
    pub is_denial: bool,
    /// The seconds for which the server allows caching it.
    pub ttl: u32,
    pub(super) answers: Vec<Record>,
    pub(super) authorities: Vec<Record>,
    pub(super) additionals: Vec<Record>,
}

impl Reply {
    /// Stands for a question that no server has answered.
    pub fn failure() -> Self {
        Reply {
            rcode: Rcode::ServFail,
            authentic_data: false,
            is_truncated: false,
            is_denial: true,
            ttl: 0,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
        }
    }

    /// Returns true unless the RCODE is NOERROR or NXDOMAIN.
    pub fn is_failure(&self) -> bool {
        !matches!(self.rcode, Rcode::NoError | Rcode::NxDomain)
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.answers.iter().chain(&self.authorities).chain(&self.additionals)
    }

    /// Estimates the bytes that it takes in memory.
    pub fn size(&self) -> usize {
        size_of::<Reply>() + self.records().map(size).sum::<usize>()
    }

    /// Reads a message. `None` if it is malformed or is not the response to `question`.
    pub fn parse(message: &[u8], question: &Question) -> Option<Self> {
        let flags = read_u16(message, 2).filter(|flags| flags & (flag::QR | flag::OPCODE) == flag::QR)?;
        let codes = [Rcode::NoError, Rcode::FormErr, Rcode::ServFail, Rcode::NxDomain, Rcode::NotImp, Rcode::Refused];
        let rcode = codes.get(usize::from(flags & flag::RCODE)).copied().unwrap_or(Rcode::ServFail);
        let mut reply = Reply { rcode, is_truncated: flags & flag::TC != 0, ..Reply::failure() };
        // A server that cannot read a query cannot repeat its question.
        if read_u16(message, 4)? == 0 && reply.is_failure() {
            return Some(reply);
        }
        let mut at = HEADER_BYTES + question.name_length;
        let is_same = message.get(HEADER_BYTES..at)?.eq_ignore_ascii_case(question.name())
            && [read_u16(message, 4)?, read_u16(message, at)?, read_u16(message, at + 2)?]
                == [1, question.rtype(), CLASS_IN];
        if !is_same {
            return None;
        }
        at += 4;
        let mut room = EXPANDED_BYTES_MAX;
        let answers = section(message, &mut at, read_u16(message, 6)?, &mut room);
        let (answers, mut authorities) = match answers.zip(section(message, &mut at, read_u16(message, 8)?, &mut room))
        {
            Some(sections) => sections,
            // Some servers cut a message in the middle of a record.
            None if reply.is_truncated => return Some(reply),
            None => return None,
        };
        let has = |rtype: u16| authorities.iter().any(|record| record.rtype == rtype);
        let is_referral = answers.is_empty() && has(rtype::NS) && !has(rtype::SOA) && flags & flag::AA == 0;
        // A referral from a server that does not recurse is not NODATA (RFC 2308, section 2.2).
        if rcode == Rcode::NoError && is_referral {
            return Some(Reply { rcode: Rcode::ServFail, ..reply });
        }
        // No answer depends on this section, so damage in it is no reason to fail.
        reply.additionals = section(message, &mut at, read_u16(message, 10)?, &mut room).unwrap_or_default();
        reply.additionals.shrink_to_fit();
        reply.answers = chain(answers, question.name());
        reply.answers.shrink_to_fit();
        authorities.shrink_to_fit();
        reply.authorities = authorities;
        let is_wanted = |record: &Record| question.rtype() == record.rtype || question.rtype() == rtype::ANY;
        reply.is_denial = rcode != Rcode::NoError || !reply.answers.iter().any(is_wanted);
        reply.authentic_data = flags & flag::AD != 0;
        reply.ttl = reply.lifetime();
        Some(reply)
    }

    fn lifetime(&self) -> u32 {
        let shortest = self.records().map(|record| record.ttl).min().unwrap_or(0);
        if !self.is_denial {
            return shortest;
        }
        // The negative TTL is at most the SOA's MINIMUM. Without an SOA, it is not cached (RFC 2308, section 5).
        let soa = self.authorities.iter().find(|record| record.rtype == rtype::SOA);
        soa.and_then(|soa| soa.data.last_chunk()).map_or(0, |minimum| u32::from_be_bytes(*minimum).min(shortest))
    }
}

fn owner(record: &Record) -> &[u8] {
    record.owner.as_deref().unwrap_or_default()
}

fn size(record: &Record) -> usize {
    size_of::<Record>() + owner(record).len() + record.data.len()
}

/// Returns true if a name is at or below another.
fn is_within(name: &[u8], zone: &[u8]) -> bool {
    let mut ancestors = std::iter::successors(Some(name), |name| name.get(usize::from(*name.first()?) + 1..));
    ancestors.any(|ancestor| ancestor.eq_ignore_ascii_case(zone))
}

/// Reads `count` records and keeps those of class IN, whose sizes it takes from `room`.
fn section(message: &[u8], at: &mut usize, count: u16, room: &mut usize) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    for _ in 0..count {
        let mut owner = Vec::new();
        let fields = name::decompress(message, *at, &mut owner)?;
        let rtype = read_u16(message, fields)?;
        let class = read_u16(message, fields + 2)?;
        let ttl = u32::from_be_bytes(*message.get(fields + 4..)?.first_chunk()?);
        *at = fields + 10 + usize::from(read_u16(message, fields + 8)?);
        let data = decompress_rdata(message.get(..*at)?, fields + 10, rtype)?;
        // A TTL with the highest bit counts as zero (RFC 2181).
        let ttl = if ttl >> 31 == 0 { ttl } else { 0 };
        let record = Record { owner: Some(owner.into()), rtype, ttl, data: data.into() };
        *room = room.checked_sub(size(&record))?;
        if class == CLASS_IN && rtype != rtype::OPT {
            records.push(record);
        }
    }
    Some(records)
}

/// Copies the data that ends the message, expanding the names in the types that may compress them (RFC 3597).
/// `None` if an address, or the data of such a type, has the wrong length.
fn decompress_rdata(message: &[u8], start: usize, rtype: u16) -> Option<Vec<u8>> {
    // The bytes in front of the names, the number of names, and the bytes behind them.
    let (before, names, behind) = match rtype {
        rtype::A => (4, 0, 0),
        rtype::AAAA => (16, 0, 0),
        // Also MD, MF, MB, MG and MR.
        rtype::NS..=rtype::CNAME | 7..=9 | rtype::PTR | rtype::DNAME => (0, 1, 0),
        rtype::SOA => (0, 2, 20),
        // MINFO and RP.
        14 | 17 => (0, 2, 0),
        // Also AFSDB and RT.
        rtype::MX | 18 | 21 => (2, 1, 0),
        rtype::SRV => (6, 1, 0),
        _ => return message.get(start..).map(<[u8]>::to_vec),
    };
    let mut data = message.get(start..start + before)?.to_vec();
    let mut at = start + before;
    for _ in 0..names {
        at = name::decompress(message, at, &mut data)?;
    }
    data.extend_from_slice(message.get(at..).filter(|rest| rest.len() == behind)?);
    Some(data)
}

/// Sorts answers: those for `name`, those for the CNAMEs that lead from it, and then any others.
fn chain(mut answers: Vec<Record>, name: &[u8]) -> Vec<Record> {
    let mut kept = Vec::new();
    let mut name = name.to_vec();
    for _ in 0..CNAME_CHAIN_MAX {
        let is_current = |record: &mut Record| owner(record).eq_ignore_ascii_case(&name);
        let mut own: Vec<Record> = answers.extract_if(.., is_current).collect();
        // A validating client needs the DNAME, with its signature, from which a CNAME was synthesized (RFC 6672).
        let explains = |record: &mut Record| {
            matches!(record.rtype, rtype::DNAME | rtype::RRSIG) && is_within(&name, owner(record))
        };
        kept.extend(answers.extract_if(.., explains));
        own.iter_mut().for_each(|record| record.owner = None);
        let alias = own.iter().find(|record| record.rtype == rtype::CNAME).cloned();
        // The CNAME comes last, because it changes the current name.
        kept.extend(own.into_iter().filter(|record| record.rtype != rtype::CNAME));
        let Some(alias) = alias else { break };
        name = alias.data.to_vec();
        kept.push(alias);
    }
    kept.extend(answers);
    kept
}
