//! Encodes and decodes BGP messages (RFC 4271). This file has the common header; the submodules have the message types.

mod notification;
mod open;
#[cfg(test)]
mod tests;
pub mod update;

pub use notification::Notification;
pub use open::Open;

const MARKER: [u8; 16] = [0xff; 16];
/// The header consists of the marker, a two-byte length and a one-byte message type.
const HEADER_LENGTH: usize = 19;
pub const LENGTH_MAX: usize = 4096;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;

/// The subsequent address family identifier (SAFI) of unicast routes, the only kind that we announce.
const UNICAST: u8 = 1;

#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    Open(Open),
    /// The content of an UPDATE is never parsed, so a malformed route that the peer passes on cannot end the session.
    Update,
    Notification(Notification),
    Keepalive,
    RouteRefresh,
}

/// Removes the first message from `input` and decodes it. Returns `None` if the message is incomplete. For a
/// malformed message, the error is the notification to send to the peer.
pub fn take(input: &mut &[u8]) -> Result<Option<Message>, Notification> {
    let Some(&[marker @ .., high, low, kind]) = input.first_chunk::<HEADER_LENGTH>() else { return Ok(None) };
    if marker != MARKER {
        return Err(Notification::NOT_SYNCHRONIZED);
    }
    let length = usize::from(u16::from_be_bytes([high, low]));
    let bad_length = || Notification::BAD_LENGTH.with(&[high, low]);
    if !(HEADER_LENGTH..=LENGTH_MAX).contains(&length) {
        return Err(bad_length());
    }
    let Some(message) = input.split_off(..length) else { return Ok(None) };
    // The patterns check the minimum length of each type's body: 10 bytes for OPEN, 4 for UPDATE and ROUTE-REFRESH.
    Ok(Some(match (kind, &message[HEADER_LENGTH..]) {
        (OPEN, body) if body.len() >= 10 => Message::Open(Open::decode(body)?),
        (UPDATE, [_, _, _, _, ..]) => Message::Update,
        (NOTIFICATION, [code, subcode, data @ ..]) => {
            Message::Notification(Notification::new(*code, *subcode).with(data))
        }
        (KEEPALIVE, []) => Message::Keepalive,
        (ROUTE_REFRESH, [_, _, _, _, ..]) => Message::RouteRefresh,
        (OPEN..=ROUTE_REFRESH, _) => return Err(bad_length()),
        _ => return Err(Notification::BAD_TYPE.with(&[kind])),
    }))
}

pub fn keepalive(output: &mut Vec<u8>) {
    frame(output, KEEPALIVE, &[]);
}

/// Appends a message of the type `kind` to `output`: the header, followed by `parts` as the body.
fn frame(output: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let length = HEADER_LENGTH + parts.iter().map(|part| part.len()).sum::<usize>();
    output.extend(MARKER);
    output.extend((length as u16).to_be_bytes());
    output.push(kind);
    for part in parts {
        output.extend_from_slice(part);
    }
}

/// Encodes an AS number for a two-byte field. Larger numbers are replaced by `AS_TRANS` (RFC 6793).
fn short_asn(asn: u32) -> [u8; 2] {
    const AS_TRANS: u16 = 23456;
    u16::try_from(asn).unwrap_or(AS_TRANS).to_be_bytes()
}
