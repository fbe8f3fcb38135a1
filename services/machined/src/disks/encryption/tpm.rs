//! Seals a secret in a TPM 2.0 (TPM 2.0 Library, parts 2 and 3). Nothing is stored in the TPM.
//!
//! The policy names two PCRs. PCR 7 records the state of Secure Boot and the key that signed the image, so it survives
//! upgrades. PCR 15 must be untouched, and [`Tpm::lock`] extends it before a machine acts on any configuration.
//! Otherwise a thief could boot the owner's image with a disk of his own, and have a pod unseal the secret.

use std::io::{self, Read, Write};

/// The name and code of a command.
type Command = (&'static str, u32);
const CREATE_PRIMARY: Command = ("CreatePrimary", 0x131);
const CREATE: Command = ("Create", 0x153);
const LOAD: Command = ("Load", 0x157);
const UNSEAL: Command = ("Unseal", 0x15E);
const FLUSH_CONTEXT: Command = ("FlushContext", 0x165);
const START_AUTH_SESSION: Command = ("StartAuthSession", 0x176);
const PCR_READ: Command = ("PCR_Read", 0x17E);
const POLICY_PCR: Command = ("PolicyPCR", 0x17F);
const PCR_EXTEND: Command = ("PCR_Extend", 0x182);
const POLICY_GET_DIGEST: Command = ("PolicyGetDigest", 0x189);

type Handle = [u8; 4];
const OWNER: Handle = [0x40, 0, 0, 1];
const NO_HANDLE: Handle = [0x40, 0, 0, 7];
/// The session that authorizes with a password, which is always empty here.
const PASSWORD: Handle = [0x40, 0, 0, 9];
const LOCK_PCR: Handle = [0, 0, 0, 15];

const SHA256: &[u8] = &[0, 0x0B];
const NO_ALGORITHM: &[u8] = &[0, 0x10];
/// TPM_RC_HASH, without the bits that name the parameter.
const UNKNOWN_HASH: u32 = 0x83;
/// A sized buffer without contents.
const EMPTY: &[u8] = &[0, 0];
/// A list with one selection: the SHA-256 bank, and three bytes with the bits of PCRs 7 and 15.
const PCRS: &[u8] = &[0, 0, 0, 1, 0, 0x0B, 3, 0x80, 0x80, 0];
/// The last parameters of both creating commands: no outside information, and no PCRs to record.
const NO_CREATION_DATA: &[u8] = &[0; 6];

/// The usual template of a storage primary key, from which a TPM derives the same key until it is cleared.
const STORAGE_KEY: &[&[u8]] = &[
    &[0, 0x23], // ECC
    SHA256,
    &[0, 0x03, 0x04, 0x72], // fixedTPM, fixedParent, sensitiveDataOrigin, userWithAuth, noDA, restricted, decrypt
    EMPTY,
    &[0, 0x06, 0, 0x80, 0, 0x43], // AES, 128 bits, CFB
    NO_ALGORITHM,
    &[0, 0x03], // P-256
    NO_ALGORITHM,
    EMPTY,
    EMPTY,
];
const KEYED_HASH: &[u8] = &[0, 0x08];
/// fixedTPM, fixedParent, adminWithPolicy and noDA. Without userWithAuth, only the policy gives access.
const SEALED_ATTRIBUTES: &[u8] = &[0, 0, 0x04, 0x92];

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the TPM refuses {0} with code {1:#x}{hint}", hint = hint(*.1))]
    Refused(&'static str, u32),
    #[error("the TPM's response is too short")]
    Truncated,
    #[error("the TPM has no SHA-256 bank of PCRs; enable it in the firmware")]
    NoBank,
    #[error("PCR 15 of the TPM has been extended already; reboot the machine")]
    Locked,
    #[error("the TPM: {0}")]
    Io(#[from] io::Error),
}

/// Explains the response codes that an owner can expect to see.
fn hint(code: u32) -> &'static str {
    // The other bits say which handle, session or parameter is at fault.
    match code & 0xBF {
        0x9D => ": the state or the keys of Secure Boot have changed",
        0x9F => ": it has been cleared or replaced",
        0x8E | 0xA2 => ": it has an owner password; clear it in the firmware",
        _ => "",
    }
}

/// A connection through the kernel's resource manager, which forgets its objects and sessions when it is closed.
pub(super) struct Tpm<T>(pub(super) T);

impl<T: Read + Write> Tpm<T> {
    /// Returns a blob from which only this TPM, with the present PCRs, recovers `secret`.
    pub(super) fn seal(mut self, secret: &[u8]) -> Result<Vec<u8>, Error> {
        // A policy silently leaves out the PCRs of a missing bank.
        let read = self.call(PCR_READ, &[], None, &[PCRS])?;
        if read.get(4..4 + PCRS.len()) != Some(PCRS) {
            return Err(Error::NoBank);
        }
        if !read.ends_with(&[0; 32]) {
            return Err(Error::Locked);
        }
        let session = self.policy_session()?;
        let policy = self.call(POLICY_GET_DIGEST, &[session], None, &[])?;
        self.call(FLUSH_CONTEXT, &[session], None, &[])?;
        let parent = self.storage_key()?;
        let sensitive = sized(&[EMPTY, &sized(&[secret])]);
        let public = sized(&[KEYED_HASH, SHA256, SEALED_ATTRIBUTES, &policy, NO_ALGORITHM, EMPTY]);
        let created = self.call(CREATE, &[parent], Some(PASSWORD), &[&sensitive, &public, NO_CREATION_DATA])?;
        let (private, rest) = split_sized(parameters(&created))?;
        Ok([sized(&[private]), sized(&[split_sized(rest)?.0])].concat())
    }

    pub(super) fn unseal(mut self, blob: &[u8]) -> Result<Vec<u8>, Error> {
        let parent = self.storage_key()?;
        let object = handle(&self.call(LOAD, &[parent], Some(PASSWORD), &[blob])?)?;
        let session = self.policy_session()?;
        let unsealed = self.call(UNSEAL, &[object], Some(session), &[])?;
        Ok(split_sized(parameters(&unsealed))?.0.to_vec())
    }

    /// Makes the TPM refuse to unseal until the next boot.
    pub(super) fn lock(mut self) -> Result<(), Error> {
        let one_digest = [&1u32.to_be_bytes(), SHA256, &[0xFF; 32]];
        match self.call(PCR_EXTEND, &[LOCK_PCR], Some(PASSWORD), &one_digest) {
            // A TPM without SHA-256 has sealed nothing.
            Err(Error::Refused(_, code)) if code & 0xBF == UNKNOWN_HASH => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    fn storage_key(&mut self) -> Result<Handle, Error> {
        let (sensitive, public) = (sized(&[EMPTY, EMPTY]), sized(STORAGE_KEY));
        handle(&self.call(CREATE_PRIMARY, &[OWNER], Some(PASSWORD), &[&sensitive, &public, NO_CREATION_DATA])?)
    }

    /// Starts a session whose policy is that the PCRs have their present values.
    fn policy_session(&mut self) -> Result<Handle, Error> {
        const POLICY: &[u8] = &[1];
        // The session has no key, so its nonce protects nothing.
        let start = [&sized(&[&[0; 16]]), EMPTY, POLICY, NO_ALGORITHM, SHA256];
        let session = handle(&self.call(START_AUTH_SESSION, &[NO_HANDLE, NO_HANDLE], None, &start)?)?;
        self.call(POLICY_PCR, &[session], None, &[EMPTY, PCRS])?;
        Ok(session)
    }

    /// Sends a command whose first handle is authorized by `session`, and returns the response after its header.
    fn call(
        &mut self,
        (name, code): Command,
        handles: &[Handle],
        session: Option<Handle>,
        parameters: &[&[u8]],
    ) -> Result<Vec<u8>, Error> {
        // Its size, the session, no nonce, no attributes and no HMAC.
        let authorization = session.map(|session| [&9u32.to_be_bytes()[..], &session, &[0; 5]].concat());
        let tag: u16 = if session.is_some() { 0x8002 } else { 0x8001 };
        let body = [handles.concat(), authorization.unwrap_or_default(), parameters.concat()].concat();
        let size = 10 + body.len() as u32;
        self.0.write_all(&[&tag.to_be_bytes()[..], &size.to_be_bytes(), &code.to_be_bytes(), &body].concat())?;
        let mut response = [0; 4096];
        let length = self.0.read(&mut response)?;
        match response[..length].split_first_chunk::<10>().ok_or(Error::Truncated)? {
            ([.., 0, 0, 0, 0], rest) => Ok(rest.to_vec()),
            ([.., a, b, c, d], _) => Err(Error::Refused(name, u32::from_be_bytes([*a, *b, *c, *d]))),
        }
    }
}

/// Joins the parts behind their total size.
fn sized(parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    [&(contents.len() as u16).to_be_bytes()[..], &contents].concat()
}

/// Returns the contents of the sized buffer at the start, and the bytes after it.
fn split_sized(bytes: &[u8]) -> Result<(&[u8], &[u8]), Error> {
    let (size, rest) = bytes.split_first_chunk().ok_or(Error::Truncated)?;
    rest.split_at_checked(u16::from_be_bytes(*size).into()).ok_or(Error::Truncated)
}

fn handle(response: &[u8]) -> Result<Handle, Error> {
    response.first_chunk().copied().ok_or(Error::Truncated)
}

/// Skips the size that precedes the parameters in the response to a command with a session.
fn parameters(response: &[u8]) -> &[u8] {
    response.get(4..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A TPM that gives the same response to every command.
    struct Answering(Vec<u8>);

    impl Read for Answering {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.as_slice().read(buffer)
        }
    }

    impl Write for Answering {
        fn write(&mut self, command: &[u8]) -> io::Result<usize> {
            Ok(command.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn sealing_needs_both_pcrs_and_an_untouched_lock() {
        let response = |code: u32, rest: &[&[u8]]| [&[0; 6][..], &code.to_be_bytes(), &rest.concat()].concat();
        let no_pcrs = [0, 0, 0, 1, 0, 0x0B, 3, 0, 0, 0];
        for (response, reason) in [
            (response(0, &[&[0; 4], &no_pcrs, &[0; 4]]), "no SHA-256 bank"),
            (response(0, &[&[0; 4], PCRS, &[1; 72]]), "extended already"),
            (response(0x99D, &[]), "code 0x99d: the state or the keys of Secure Boot"),
            (response(0x1DF, &[]), "cleared or replaced"),
            (vec![0; 9], "too short"),
        ] {
            let error = Tpm(Answering(response)).seal(b"secret").unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn only_a_tpm_without_sha256_may_stay_unlocked() {
        for (code, is_safe) in [(0_u32, true), (0x1C3, true), (0x101, false), (0x907, false)] {
            assert_eq!(
                Tpm(Answering([&[0; 6][..], &code.to_be_bytes()].concat())).lock().is_ok(),
                is_safe,
                "{code:#x}"
            );
        }
    }
}
