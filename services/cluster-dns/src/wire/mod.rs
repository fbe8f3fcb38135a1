//! The DNS message format (RFC 1035, RFC 6891). Pure.
//!
//! A [`Request`] is read in place and its [`Response`] is written into a reused buffer, so neither allocates. That is
//! the reason for not using a library, whose messages cost more to build than the system calls that carry them.

pub mod name;
mod reply;
mod request;
mod response;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

pub use reply::{Question, Reply};
pub use request::Request;
pub use response::{Owner, Response, Section};

pub const PORT: u16 = 53;
/// The UDP payload size that this server advertises with EDNS. It needs no fragments on any IPv6 path.
pub const EDNS_UDP_BYTES: u16 = 1232;
const HEADER_BYTES: usize = 12;
const CLASS_IN: u16 = 1;

/// The values of the field TYPE.
pub mod rtype {
    pub const A: u16 = 1;
    pub const NS: u16 = 2;
    pub const CNAME: u16 = 5;
    pub const SOA: u16 = 6;
    pub const PTR: u16 = 12;
    pub const MX: u16 = 15;
    pub const TXT: u16 = 16;
    pub const AAAA: u16 = 28;
    pub const SRV: u16 = 33;
    pub const DNAME: u16 = 39;
    pub const OPT: u16 = 41;
    pub const DS: u16 = 43;
    pub const RRSIG: u16 = 46;
    pub const NSEC: u16 = 47;
    pub const NSEC3: u16 = 50;
    pub const IXFR: u16 = 251;
    pub const AXFR: u16 = 252;
    pub const ANY: u16 = 255;
}

/// The flags and fields in the second 16 bits of a header (RFC 1035, section 4.1.1; RFC 4035 for AD and CD).
mod flag {
    pub const QR: u16 = 0x8000;
    pub const OPCODE: u16 = 0x7800;
    pub const AA: u16 = 0x0400;
    pub const TC: u16 = 0x0200;
    pub const RD: u16 = 0x0100;
    pub const RA: u16 = 0x0080;
    pub const AD: u16 = 0x0020;
    pub const CD: u16 = 0x0010;
    pub const RCODE: u16 = 0x000f;
}

/// The response codes that this server gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rcode {
    NoError = 0,
    FormErr = 1,
    ServFail = 2,
    NxDomain = 3,
    NotImp = 4,
    Refused = 5,
    BadVers = 16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// A record of class IN, without compression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// `None` stands for the name that is being resolved: the question's, or the target of the last CNAME.
    pub owner: Option<Box<[u8]>>,
    pub rtype: u16,
    pub ttl: u32,
    pub data: Box<[u8]>,
}

impl Record {
    pub fn new(rtype: u16, ttl: u32, data: impl Into<Box<[u8]>>) -> Self {
        Record { owner: None, rtype, ttl, data: data.into() }
    }

    pub fn address(address: IpAddr, ttl: u32) -> Self {
        match address {
            IpAddr::V4(v4) => Record::new(rtype::A, ttl, v4.octets()),
            IpAddr::V6(v6) => Record::new(rtype::AAAA, ttl, v6.octets()),
        }
    }
}

/// Reads the big-endian word at an offset.
pub fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Builds an OPT record without options.
fn opt(extended_rcode: u8, dnssec_ok: bool) -> [u8; 11] {
    let [high, low] = EDNS_UDP_BYTES.to_be_bytes();
    [0, 0, rtype::OPT as u8, high, low, extended_rcode, 0, u8::from(dnssec_ok) << 7, 0, 0, 0]
}
