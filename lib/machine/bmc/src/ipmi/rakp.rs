//! The handshake that opens an IPMI 2.0 session (sections 13.17 to 13.24 and 13.31 of the specification).
//!
//! First, an Open Session request and its response agree on a cipher suite. Then the four messages of the Remote
//! Authenticated Key-Exchange Protocol (RAKP) prove that both sides know the password: we send RAKP 1 and 3, and the
//! BMC answers with RAKP 2 and 4. All payloads here lack their first byte, the message tag, which the caller handles.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;

use super::packet::Keys;
use crate::Error;

/// The lowest privilege level that may switch the power.
pub const OPERATOR: u8 = 3;
/// The requested role: operator, with the bit that makes the BMC look the user up by name alone.
const ROLE: u8 = 0x10 | OPERATOR;
const INVALID_INTEGRITY_CHECK: u8 = 0x0f;
/// The number of the encryption algorithm in an Open Session message.
const AES_CBC_128: u8 = 1;
const TRUNCATED: Error = Error::Malformed("is cut short");

/// A cipher suite. Both suites that we support encrypt with AES-128-CBC.
#[derive(Clone, Copy)]
pub struct Suite {
    authentication: u8,
    integrity: u8,
    hmac: &'static hmac::Algorithm,
    auth_code_length: usize,
}

pub static SUITE_17: Suite = Suite { authentication: 3, integrity: 4, hmac: &hmac::HMAC_SHA256, auth_code_length: 16 };
pub static SUITE_3: Suite =
    Suite { authentication: 1, integrity: 1, hmac: &hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, auth_code_length: 12 };

impl Suite {
    pub fn open_session_request(self, console_id: [u8; 4]) -> Vec<u8> {
        // Three records of 8 bytes propose the algorithms for authentication (0), integrity (1) and encryption (2).
        // Each record has its kind at byte 0, its length at byte 3 and the algorithm at byte 4.
        let algorithms = [(0, self.authentication), (1, self.integrity), (2, AES_CBC_128)];
        let algorithms = algorithms.map(|(kind, algorithm)| [kind, 0, 0, 8, algorithm, 0, 0, 0]);
        // The request starts with the privilege level and two reserved bytes.
        [&[OPERATOR, 0, 0][..], &console_id, algorithms.as_flattened()].concat()
    }

    /// Returns the BMC's session ID. The privilege level in the response is not checked, because some BMCs get it
    /// wrong.
    pub fn parse_open_session_response(self, response: &[u8]) -> Result<[u8; 4], Error> {
        let (id, rest) = body(response)?.split_first_chunk().ok_or(TRUNCATED)?;
        // After the BMC's session ID come three algorithm records, in the same format as in the request. Byte 4 of each
        // record has the algorithm in its low six bits.
        let chosen = [4, 12, 20].map(|at| rest.get(at).map(|algorithm| algorithm & 0x3f));
        if chosen != [Some(self.authentication), Some(self.integrity), Some(AES_CBC_128)] {
            return Err(Error::Malformed("names a cipher suite that was not offered"));
        }
        Ok(*id)
    }
}

/// Checks the status of an answer, and returns what follows our session ID.
fn body(response: &[u8]) -> Result<&[u8], Error> {
    let status = *response.first().ok_or(TRUNCATED)?;
    let meaning = match status {
        // Skip the status, two more bytes, and our session ID of 4 bytes.
        0 => return response.get(7..).ok_or(TRUNCATED),
        // An invalid role, an unauthorized role, an unknown user, or a wrong password.
        0x09 | 0x0a | 0x0d | INVALID_INTEGRITY_CHECK => return Err(Error::Unauthorized),
        0x01 | 0x0b => "it has no free session",
        0x04..=0x07 | 0x10 | 0x11 => "it supports neither cipher suite 17 nor 3",
        _ => "the login failed",
    };
    Err(Error::Refused(format!("{meaning} (RMCP+ status {status:#04x})")))
}

/// The inputs of the RAKP messages. The specification calls our side the *console*, so `console_id` is our session ID.
pub struct Handshake<'a> {
    pub suite: Suite,
    pub username: &'a [u8],
    pub password: &'a [u8],
    pub console_id: [u8; 4],
    pub bmc_id: [u8; 4],
    pub nonce: [u8; 16],
}

/// The state of the handshake after the BMC has proved in RAKP 2 that it knows the password.
pub struct VerifiedBmc {
    pub rakp3: Vec<u8>,
    /// The integrity check value that RAKP 4 must contain.
    expected: Vec<u8>,
    keys: Keys,
}

impl Handshake<'_> {
    /// Builds RAKP 1. The zero bytes are reserved.
    pub fn rakp1(&self) -> Vec<u8> {
        [&[0; 3][..], &self.bmc_id, &self.nonce, &[ROLE, 0, 0, self.username.len() as u8], self.username].concat()
    }

    /// Verifies RAKP 2. The BMC cannot report a wrong password at this step, so a wrong password shows only as a
    /// mismatch of this message's HMAC.
    pub fn rakp2(&self, response: &[u8]) -> Result<VerifiedBmc, Error> {
        // The body has the BMC's nonce and GUID, of 16 bytes each, and then the HMAC.
        let (bmc_nonce, rest) = body(response)?.split_at_checked(16).ok_or(TRUNCATED)?;
        let (guid, code) = rest.split_at_checked(16).ok_or(TRUNCATED)?;
        let user = [&[ROLE, self.username.len() as u8], self.username].concat();
        let key = hmac::Key::new(*self.suite.hmac, self.password);
        let signed = [&self.console_id[..], &self.bmc_id, &self.nonce, bmc_nonce, guid, &user].concat();
        hmac::verify(&key, &signed, code).map_err(|_| Error::Unauthorized)?;
        let proof = hmac::sign(&key, &[bmc_nonce, &self.console_id, &user].concat());
        let session_key = hmac::sign(&key, &[&self.nonce, bmc_nonce, &user].concat());
        let session_key = hmac::Key::new(*self.suite.hmac, session_key.as_ref());
        let expected = hmac::sign(&session_key, &[&self.nonce[..], &self.bmc_id, guid].concat());
        Ok(VerifiedBmc {
            // RAKP 3 starts with the status 0 (success) and two reserved bytes.
            rakp3: [&[0; 3][..], &self.bmc_id, proof.as_ref()].concat(),
            expected: expected.as_ref()[..self.suite.auth_code_length].to_vec(),
            keys: Keys::new(&session_key, self.suite.auth_code_length),
        })
    }

    /// Builds a RAKP 3 that aborts the handshake, so that the BMC frees the session.
    pub fn abort(&self) -> Vec<u8> {
        [&[INVALID_INTEGRITY_CHECK, 0, 0][..], &self.bmc_id].concat()
    }
}

impl VerifiedBmc {
    /// Verifies RAKP 4, and returns the keys of the session.
    pub fn rakp4(self, response: &[u8]) -> Result<Keys, Error> {
        let code = body(response)?.get(..self.expected.len()).ok_or(TRUNCATED)?;
        if verify_slices_are_equal(&self.expected, code).is_err() {
            return Err(Error::Malformed("uses a different session key; a BMC key (Kg) is not supported"));
        }
        Ok(self.keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_handshake() {
        let (suite, id) = (SUITE_17, [0; 4]);
        let handshake = Handshake { suite, username: b"u", password: b"p", console_id: id, bmc_id: id, nonce: [0; 16] };
        // Build a valid response for each step, with zeros for all IDs, nonces and the GUID. Each response starts with
        // a header of 7 bytes. The HMAC in RAKP 2 covers both IDs, both nonces and the GUID (56 bytes), and the user.
        let code = hmac::sign(&hmac::Key::new(*suite.hmac, b"p"), &[&[0; 56][..], &[ROLE, 1, b'u']].concat());
        // The 39 bytes are the header, the BMC's nonce and its GUID.
        let rakp2 = [&[0; 39], code.as_ref()].concat();
        let rakp4 = [vec![0; 7], handshake.rakp2(&rakp2).unwrap().expected].concat();
        // The 11 bytes are the header and the BMC's ID. The algorithm records are copied from the request.
        let opened = [&[0; 11], &suite.open_session_request(id)[7..]].concat();
        assert!(SUITE_3.parse_open_session_response(&opened).is_err());
        fuzzing::check(5_000, &[&opened, &rakp2, &rakp4], |input| {
            let is_proven = handshake.rakp2(input).is_ok();
            let is_confirmed = handshake.rakp2(&rakp2).unwrap().rakp4(input).is_ok();
            // If an input is accepted, it must match the valid response in everything after the header.
            assert!(!is_proven || input[7..] == rakp2[7..]);
            assert!(!is_confirmed || input[7..].starts_with(&rakp4[7..]));
            suite.parse_open_session_response(input).is_ok() || is_proven || is_confirmed
        });
    }
}
