//! A client's query, read in place.

use super::{CLASS_IN, Code, HEADER_BYTES, flag, kind, name, word};

#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    pub(super) id: u16,
    pub(super) flags: u16,
    /// The whole question section; empty if it is unreadable.
    pub(super) question: &'a [u8],
    /// The name in the client's spelling.
    pub name: &'a [u8],
    pub kind: u16,
    /// The client's limit for UDP, if it speaks EDNS.
    pub(super) payload: Option<u16>,
    pub dnssec_ok: bool,
}

/// The code for a query that is not resolved.
pub type Rejection = Option<Code>;

impl<'a> Request<'a> {
    /// Reads as much of a query as it can. `None` for a message that deserves no response at all.
    pub fn parse(message: &'a [u8]) -> Option<(Self, Rejection)> {
        let header = message.get(..HEADER_BYTES)?;
        let mut request = Request { id: word(header, 0)?, flags: word(header, 2)?, ..Request::default() };
        if request.flags & flag::RESPONSE != 0 {
            return None;
        }
        let rejection = match request.flags & flag::OPCODE {
            0 => request.read(message).unwrap_or(Some(Code::FormErr)),
            _ => Some(Code::NotImp),
        };
        Some((request, rejection))
    }

    fn read(&mut self, message: &'a [u8]) -> Option<Rejection> {
        if word(message, 4)? != 1 {
            return None;
        }
        let body = &message[HEADER_BYTES..];
        let length = name::length(body)?;
        let (question, rest) = body.split_at_checked(length + 4)?;
        (self.question, self.name, self.kind) = (question, &question[..length], word(question, length)?);
        // Options, such as cookies and client subnets, are ignored and never passed on.
        if word(message, 10)? > 0 && rest.starts_with(&[0, 0, kind::OPT as u8]) {
            let &[_, _, _, high, low, _, version, flags, _, _, _] = rest.first_chunk::<11>()?;
            (self.payload, self.dnssec_ok) = (Some(u16::from_be_bytes([high, low])), flags & 0x80 != 0);
            if version != 0 {
                return Some(Some(Code::BadVers));
            }
        }
        let is_served = word(question, length + 2)? == CLASS_IN && !matches!(self.kind, kind::AXFR | kind::IXFR);
        Some((!is_served).then_some(Code::Refused))
    }
}
