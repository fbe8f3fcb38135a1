//! Encodes and decodes IPMI over LAN: the RMCP+ datagrams (section 13.6 of the IPMI 2.0 specification), their
//! authentication and encryption (13.28, 13.29), and the IPMI messages inside them (13.8).

use aws_lc_rs::cipher::{
    AES_128, DecryptingKey, DecryptionContext, EncryptingKey, EncryptionContext, UnboundCipherKey,
};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;

use crate::Error;

/// The RMCP header that starts every datagram: version 6, no acknowledgement, class IPMI.
pub const RMCP: &[u8] = &[6, 0, 0xff, 7];
/// The authentication type that marks a datagram as RMCP+.
const RMCP_PLUS: u8 = 6;
/// The payload type of a *sealed* message, which means one that is encrypted and authenticated.
const SEALED: u8 = 0xc0;
/// The address of the BMC in a message.
const BMC: u8 = 0x20;
/// Our address in a message. The specification calls our side the "remote console".
const CONSOLE: u8 = 0x81;

/// An IPMI command, which is identified by its network function (a group of commands) and its number in that group.
#[derive(Clone, Copy)]
pub struct Command {
    network_function: u8,
    number: u8,
}

impl Command {
    pub const GET_CHASSIS_STATUS: Self = Self { network_function: 0, number: 1 };
    pub const CHASSIS_CONTROL: Self = Self { network_function: 0, number: 2 };
    pub const SET_SYSTEM_BOOT_OPTIONS: Self = Self { network_function: 0, number: 8 };
    pub const GET_SYSTEM_GUID: Self = Self { network_function: 6, number: 0x37 };
    pub const GET_CHANNEL_AUTHENTICATION_CAPABILITIES: Self = Self { network_function: 6, number: 0x38 };
    pub const SET_SESSION_PRIVILEGE_LEVEL: Self = Self { network_function: 6, number: 0x3b };
    pub const CLOSE_SESSION: Self = Self { network_function: 6, number: 0x3c };

    /// Encodes a request. The network function and the sequence number are shifted, because the low two bits of their
    /// bytes hold a logical unit number, which is always 0 here.
    pub fn request(self, sequence: u8, data: &[u8]) -> Vec<u8> {
        let checksum = |bytes: &[u8]| [bytes.iter().fold(0_u8, |sum, byte| sum.wrapping_sub(*byte))];
        let head = [BMC, self.network_function << 2];
        let rest = [&[CONSOLE, sequence << 2, self.number], data].concat();
        [&head[..], &checksum(&head), &rest, &checksum(&rest)].concat()
    }

    /// Decodes the response to this command, or returns `None` if the message is not that response. The message's
    /// checksums are not verified, because the datagram's HMAC already covers the message.
    pub fn response(self, sequence: u8, message: &[u8]) -> Option<Response> {
        // The skipped bytes are our address, the first checksum, the BMC's address and the last checksum.
        let [_, function, _, _, their_sequence, command, code, data @ .., _] = message else { return None };
        // The network function of a response is that of the request plus one.
        if function >> 2 != self.network_function + 1 || their_sequence >> 2 != sequence || *command != self.number {
            return None;
        }
        Some(Response { code: *code, data: data.to_vec() })
    }
}

pub struct Response {
    /// The completion code; zero means success.
    pub code: u8,
    data: Vec<u8>,
}

impl Response {
    /// Returns the data, or the error for the completion code (section 5.2).
    pub fn success(self) -> Result<Vec<u8>, Error> {
        let meaning = match self.code {
            0 => return Ok(self.data),
            // These codes mean that the user lacks the required privilege level.
            0x80 | 0x81 | 0xd4 => return Err(Error::Unauthorized),
            0xc0 => "it is busy",
            0xc1 | 0xcc => "it does not support the command",
            0xd5 => "the command is not possible in the present state",
            _ => "the command failed",
        };
        Err(Error::Refused(format!("{meaning} (completion code {:#04x})", self.code)))
    }
}

/// Frames a message outside a session, in the format of IPMI 1.5.
pub fn sessionless(message: &[u8]) -> Vec<u8> {
    // The authentication type (1 byte), the sequence number (4) and the session ID (4) are all zero.
    [RMCP, &[0; 9], &[message.len() as u8], message].concat()
}

/// Frames a payload of the type `kind` as an RMCP+ datagram.
pub fn frame(kind: u8, session: [u8; 4], sequence: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u16).to_le_bytes();
    [RMCP, &[RMCP_PLUS, kind], &session, &sequence.to_le_bytes(), &length, payload].concat()
}

/// Returns the payload of an RMCP+ datagram, or `None` unless its payload type is `kind`.
pub fn payload(kind: u8, datagram: &[u8]) -> Option<&[u8]> {
    let rest = datagram.strip_prefix(RMCP)?.strip_prefix(&[RMCP_PLUS, kind])?;
    // Skip the session ID and the sequence number, of 4 bytes each.
    let (length, rest) = rest.get(8..)?.split_first_chunk()?;
    rest.get(..usize::from(u16::from_le_bytes(*length)))
}

/// The keys of one session.
pub struct Keys {
    integrity: hmac::Key,
    confidentiality: hmac::Tag,
    /// The number of bytes of the HMAC that are appended to each datagram.
    auth_code_length: usize,
}

impl Keys {
    /// Derives the keys from the session integrity key (section 13.32). The specification defines the inputs `[1; 20]`
    /// and `[2; 20]`, which are 20 bytes long even with SHA-256.
    pub fn new(session_key: &hmac::Key, auth_code_length: usize) -> Self {
        let integrity = hmac::Key::new(session_key.algorithm(), hmac::sign(session_key, &[1; 20]).as_ref());
        Self { integrity, confidentiality: hmac::sign(session_key, &[2; 20]), auth_code_length }
    }

    /// Encrypts a message, and frames and signs it as a datagram.
    pub fn seal(&self, session: [u8; 4], sequence: u32, message: &[u8]) -> Option<Vec<u8>> {
        // Pad to whole AES blocks of 16 bytes with 1, 2, 3, …, followed by one byte with the padding's length.
        let padding = 15 - (message.len() % 16) as u8;
        let mut text: Vec<u8> = message.iter().copied().chain(1..=padding).chain([padding]).collect();
        let iv: [u8; 16] = rand::random();
        let key = EncryptingKey::cbc(self.cipher()?).ok()?;
        key.less_safe_encrypt(&mut text, EncryptionContext::Iv128(iv.into())).ok()?;
        Some(self.sign(frame(SEALED, session, sequence, &[&iv[..], &text].concat())))
    }

    fn sign(&self, mut datagram: Vec<u8>) -> Vec<u8> {
        // The session trailer: two bytes of padding, the padding's length, and the "next header" value 7. The number of
        // signed bytes must be a multiple of 4. The session header has 12 bytes and the payload consists of whole AES
        // blocks, so two bytes of padding are always right.
        datagram.extend([0xff, 0xff, 2, 7]);
        let code = hmac::sign(&self.integrity, &datagram[RMCP.len()..]);
        [&datagram, &code.as_ref()[..self.auth_code_length]].concat()
    }

    /// Returns the message of a datagram that was sealed with these keys.
    pub fn unseal(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let signed_length = datagram.len().checked_sub(self.auth_code_length)?;
        let (signed, code) = datagram.split_at(signed_length);
        let expected = hmac::sign(&self.integrity, signed.strip_prefix(RMCP)?);
        verify_slices_are_equal(&expected.as_ref()[..self.auth_code_length], code).ok()?;
        let (iv, text) = payload(SEALED, signed)?.split_first_chunk::<16>()?;
        let mut text = text.to_vec();
        DecryptingKey::cbc(self.cipher()?).ok()?.decrypt(&mut text, DecryptionContext::Iv128(iv.into())).ok()?;
        let padding = text.pop()?;
        text.truncate(text.len().checked_sub(padding.into())?);
        Some(text)
    }

    /// Returns the AES key, which is the first 16 bytes of the confidentiality key.
    fn cipher(&self) -> Option<UnboundCipherKey> {
        UnboundCipherKey::new(&AES_128, &self.confidentiality.as_ref()[..16]).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response to Get Chassis Status with sequence number 2 (8 >> 2), completion code 0, and a status of "off".
    const OFF: &[u8] = &[CONSOLE, 4, 0x7b, BMC, 8, 1, 0, 0, 0, 0, 0xd7];

    #[test]
    fn only_the_answer_to_the_request_counts() {
        let status = Command::GET_CHASSIS_STATUS;
        assert_eq!(status.response(2, OFF).unwrap().success().unwrap(), [0; 3]);
        assert!(status.response(3, OFF).is_none());
        assert!(Command::CHASSIS_CONTROL.response(2, OFF).is_none());
        assert!(
            status.response(2, &status.request(2, &[0; 4])).is_none(),
            "a request must not pass as its own response"
        );
    }

    #[test]
    fn fuzz_datagrams() {
        let keys = Keys::new(&hmac::Key::new(hmac::HMAC_SHA256, b"key"), 16);
        let sealed = keys.seal([1; 4], 1, OFF).unwrap();
        // A datagram of the payload type 0 is neither encrypted nor signed, and must be rejected.
        assert_eq!(keys.unseal(&frame(0, [1; 4], 1, OFF)), None);
        fuzzing::check(10_000, &[&sealed], |input| {
            assert_eq!(keys.unseal(input).as_deref(), (input == sealed).then_some(OFF));
            Command::GET_CHASSIS_STATUS.response(2, input);
            // A hostile BMC has the keys, so also test arbitrary input with a valid signature.
            input.starts_with(RMCP) && keys.unseal(&keys.sign(input.to_vec())).is_some()
        });
    }
}
