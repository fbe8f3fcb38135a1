//! The BGP NOTIFICATION message, which reports an error by code and subcode and ends the session (RFC 4271, section
//! 4.5).

use std::fmt;

use super::{NOTIFICATION, frame};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    code: u8,
    subcode: u8,
    data: Vec<u8>,
}

impl Notification {
    // The codes are 1 for a header error, 2 for an OPEN error, 4 for an expired hold timer, 5 for a state machine
    // error, and 6 for a deliberate end of the session ("cease").
    pub const NOT_SYNCHRONIZED: Self = Self::new(1, 1);
    pub const BAD_LENGTH: Self = Self::new(1, 2);
    pub const BAD_TYPE: Self = Self::new(1, 3);
    pub const MALFORMED_OPEN: Self = Self::new(2, 0);
    pub const BAD_VERSION: Self = Self::new(2, 1);
    pub const BAD_PEER_AS: Self = Self::new(2, 2);
    pub const BAD_ROUTER_ID: Self = Self::new(2, 3);
    pub const BAD_PARAMETER: Self = Self::new(2, 4);
    pub const BAD_HOLD_TIME: Self = Self::new(2, 6);
    pub const HOLD_TIMER_EXPIRED: Self = Self::new(4, 0);
    pub const UNEXPECTED: Self = Self::new(5, 0);
    pub const SHUTDOWN: Self = Self::new(6, 2);
    pub const BFD_DOWN: Self = Self::new(6, 10);

    pub const fn new(code: u8, subcode: u8) -> Self {
        Notification { code, subcode, data: Vec::new() }
    }

    /// Attaches the data field, which usually repeats the offending value.
    pub fn with(self, data: &[u8]) -> Self {
        Notification { data: data.to_vec(), ..self }
    }

    pub fn encode(&self, output: &mut Vec<u8>) {
        frame(output, NOTIFICATION, &[&[self.code, self.subcode], &self.data]);
    }
}

impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match (self.code, self.subcode) {
            (1, _) => "message header error",
            (2, 1) => "unsupported version",
            (2, 2) => "bad peer AS",
            (2, 3) => "bad router ID",
            (2, 6) => "unacceptable hold time",
            (2, 7) => "unsupported capability",
            (2, 11) => "role mismatch",
            (2, _) => "OPEN message error",
            (3, 8) => "invalid next hop",
            (3, 11) => "malformed AS path",
            (3, _) => "UPDATE message error",
            (4, _) => "hold timer expired",
            (5, _) => "unexpected message",
            (6, 1) => "maximum number of prefixes reached",
            (6, 2) => "administrative shutdown",
            (6, 3) => "peer de-configured",
            (6, 4) => "administrative reset",
            (6, 5) => "connection rejected",
            (6, 6) => "configuration change",
            (6, 7) => "connection collision",
            (6, 8) => "out of resources",
            (6, 10) => "BFD down",
            (6, _) => "cease",
            (8, _) => "send hold timer expired",
            _ => "unknown error",
        };
        write!(f, "{name} ({}/{})", self.code, self.subcode)?;
        // An administrative shutdown (6/2) or reset (6/4) may carry a length byte and a message from the router's
        // operator (RFC 9003). Escape the message, so that it is safe in logs and terminals.
        if let (6, 2 | 4, [length @ 1..=255, rest @ ..]) = (self.code, self.subcode, self.data.as_slice())
            && let Some(text) = rest.get(..usize::from(*length))
        {
            write!(f, ": {:?}", String::from_utf8_lossy(text))?;
        }
        Ok(())
    }
}
