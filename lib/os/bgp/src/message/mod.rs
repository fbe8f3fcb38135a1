//! The messages of RFC 4271.

mod notification;
mod open;
#[cfg(test)]
mod tests;
pub mod update;

pub use notification::Notification;
pub use open::Open;

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_LENGTH: usize = 19;
pub const LENGTH_MAX: usize = 4096;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;

/// The only subsequent address family in use.
const UNICAST: u8 = 1;

#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    Open(Open),
    /// Its content is never read, so no route from afar can end a session.
    Update,
    Notification(Notification),
    Keepalive,
    RouteRefresh,
}

/// Takes the first message from `input`, if it has arrived in full. The error is the answer to a malformed one.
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

fn frame(output: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let length = HEADER_LENGTH + parts.iter().map(|part| part.len()).sum::<usize>();
    output.extend(MARKER);
    output.extend((length as u16).to_be_bytes());
    output.push(kind);
    for part in parts {
        output.extend_from_slice(part);
    }
}

/// An AS number in a field of two bytes (RFC 6793).
fn short_asn(asn: u32) -> [u8; 2] {
    const AS_TRANS: u16 = 23456;
    u16::try_from(asn).unwrap_or(AS_TRANS).to_be_bytes()
}
