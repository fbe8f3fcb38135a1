//! The wire format of TPM 2.0 commands and responses. Secrets are encrypted by the session layer before they get here,
//! so these buffers need not be wiped.

use std::io::{Read, Write};

use super::{Error, Tpm};

/// The header of a command or response: a tag (2 bytes), the total size (4), and the command or response code (4).
const HEADER_BYTES: usize = 10;
/// The tag of a command without an authorization.
const TAG_NO_SESSIONS: u16 = 0x8001;
/// The tag of a command with an authorization.
const TAG_SESSIONS: u16 = 0x8002;

/// The name and code of a command.
pub(super) type Command = (&'static str, u32);
pub(super) const CREATE_PRIMARY: Command = ("CreatePrimary", 0x131);
pub(super) const CREATE: Command = ("Create", 0x153);
pub(super) const LOAD: Command = ("Load", 0x157);
pub(super) const UNSEAL: Command = ("Unseal", 0x15E);
pub(super) const FLUSH_CONTEXT: Command = ("FlushContext", 0x165);
pub(super) const START_AUTH_SESSION: Command = ("StartAuthSession", 0x176);
pub(super) const PCR_READ: Command = ("PCR_Read", 0x17E);
pub(super) const POLICY_PCR: Command = ("PolicyPCR", 0x17F);
pub(super) const PCR_EXTEND: Command = ("PCR_Extend", 0x182);
pub(super) const POLICY_GET_DIGEST: Command = ("PolicyGetDigest", 0x189);

pub(super) type Handle = [u8; 4];
/// TPM_RH_OWNER, the owner hierarchy.
pub(super) const OWNER: Handle = [0x40, 0, 0, 1];
/// TPM_RH_NULL.
pub(super) const NO_HANDLE: Handle = [0x40, 0, 0, 7];
/// The authorization with an empty password: TPM_RS_PW, no nonce, no attributes and no HMAC.
pub(super) const PASSWORD: &[u8] = &[0x40, 0, 0, 9, 0, 0, 0, 0, 0];

// Algorithm identifiers (TPM_ALG_ID). `AES_128_CFB` consists of the algorithm, the key's bits and the mode.
pub(super) const SHA256: &[u8] = &[0, 0x0B];
pub(super) const NO_ALGORITHM: &[u8] = &[0, 0x10];
pub(super) const AES_128_CFB: &[u8] = &[0, 0x06, 0, 0x80, 0, 0x43];
/// A sized buffer without contents.
pub(super) const EMPTY: &[u8] = &[0, 0];

impl<T: Read + Write> Tpm<T> {
    /// Sends a command with the `authorization` of its first handle, and returns the response after its header.
    pub(super) fn call(
        &mut self,
        (name, code): Command,
        handles: &[Handle],
        authorization: Option<&[u8]>,
        parameters: &[&[u8]],
    ) -> Result<Vec<u8>, Error> {
        // The authorization area is preceded by its length.
        let authorization = authorization.map(|area| [&(area.len() as u32).to_be_bytes()[..], area].concat());
        let tag = if authorization.is_some() { TAG_SESSIONS } else { TAG_NO_SESSIONS };
        let body = [handles.concat(), authorization.unwrap_or_default(), parameters.concat()].concat();
        let size = (HEADER_BYTES + body.len()) as u32;
        self.0.write_all(&[&tag.to_be_bytes()[..], &size.to_be_bytes(), &code.to_be_bytes(), &body].concat())?;
        let mut response = [0; 4096];
        let length = self.0.read(&mut response)?;
        // The header ends with the response code, which is zero for success.
        match response[..length].split_first_chunk::<HEADER_BYTES>().ok_or(Error::Truncated)? {
            ([.., 0, 0, 0, 0], rest) => Ok(rest.to_vec()),
            ([.., a, b, c, d], _) => Err(Error::Refused(name, u32::from_be_bytes([*a, *b, *c, *d]))),
        }
    }
}

/// Encodes a sized buffer (TPM2B): the total length of the parts in two bytes, followed by the parts.
pub(super) fn sized(parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    [&(contents.len() as u16).to_be_bytes()[..], &contents].concat()
}

/// The unread part of a response.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], Error> {
        self.0.split_off(..count).ok_or(Error::Truncated)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.take(N)?.try_into().map_err(|_| Error::Truncated)
    }

    /// Reads the contents of a sized buffer (TPM2B).
    pub(super) fn sized(&mut self) -> Result<&'a [u8], Error> {
        let size = u16::from_be_bytes(self.array()?);
        self.take(size.into())
    }

    /// Reads all parameters of the response to an authorized command.
    pub(super) fn parameters(&mut self) -> Result<Reader<'a>, Error> {
        let size = u32::from_be_bytes(self.array()?);
        self.take(size as usize).map(Reader)
    }
}
