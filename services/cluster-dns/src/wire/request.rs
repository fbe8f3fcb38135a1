//! A client's query, read in place.

use super::{CLASS_IN, HEADER_BYTES, Rcode, flag, name, read_u16, rtype};

#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    pub(super) id: u16,
    pub(super) flags: u16,
    /// The whole question section; empty if it is unreadable.
    pub(super) question: &'a [u8],
    /// The name in the client's spelling.
    pub name: &'a [u8],
    pub rtype: u16,
    /// The client's limit for UDP, if it speaks EDNS.
    pub(super) udp_payload_size: Option<u16>,
    pub dnssec_ok: bool,
}

/// The code for a query that is not resolved.
pub type Rejection = Option<Rcode>;

impl<'a> Request<'a> {
    /// Parses as much of a query as it can. `None` for a message that must be dropped.
    pub fn parse(message: &'a [u8]) -> Option<(Self, Rejection)> {
        let header = message.get(..HEADER_BYTES)?;
        let mut request = Request { id: read_u16(header, 0)?, flags: read_u16(header, 2)?, ..Request::default() };
        if request.flags & flag::QR != 0 {
            return None;
        }
        let rejection = match request.flags & flag::OPCODE {
            0 => request.read(message).unwrap_or(Some(Rcode::FormErr)),
            _ => Some(Rcode::NotImp),
        };
        Some((request, rejection))
    }

    fn read(&mut self, message: &'a [u8]) -> Option<Rejection> {
        if read_u16(message, 4)? != 1 {
            return None;
        }
        let body = &message[HEADER_BYTES..];
        let length = name::length(body)?;
        let (question, rest) = body.split_at_checked(length + 4)?;
        (self.question, self.name, self.rtype) = (question, &question[..length], read_u16(question, length)?);
        // Options, such as cookies and client subnets, are ignored and never passed on.
        if read_u16(message, 10)? > 0 && rest.starts_with(&[0, 0, rtype::OPT as u8]) {
            let &[_, _, _, high, low, _, version, flags, _, _, _] = rest.first_chunk::<11>()?;
            (self.udp_payload_size, self.dnssec_ok) = (Some(u16::from_be_bytes([high, low])), flags & 0x80 != 0);
            if version != 0 {
                return Some(Some(Rcode::BadVers));
            }
        }
        let is_served = read_u16(question, length + 2)? == CLASS_IN && !matches!(self.rtype, rtype::AXFR | rtype::IXFR);
        Some((!is_served).then_some(Rcode::Refused))
    }
}
