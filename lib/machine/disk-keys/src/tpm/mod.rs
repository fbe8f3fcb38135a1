//! Seals a secret in a TPM 2.0 (TPM 2.0 Library, parts 2 and 3). Nothing is stored in the TPM.
//!
//! The TPM releases the secret only while two of its platform configuration registers (PCRs) have the values that they
//! had at sealing. PCR 7 records the state of Secure Boot and the key that signed the image, so it survives upgrades.
//! PCR 15 must still be zero, and [`Tpm::lock`] changes (extends) PCR 15 before a machine acts on any configuration.
//! Without this lock, a thief could boot the owner's image with the thief's own disk and configuration, and unseal the
//! secret from a pod.

mod session;
#[cfg(test)]
mod tests;
mod wire;

use std::io::{self, Read, Write};

use sha2::{Digest as _, Sha256};

use crate::Secret;
use session::{Kind, Session};
use wire::{
    AES_128_CFB, CREATE, CREATE_PRIMARY, EMPTY, FLUSH_CONTEXT, Handle, LOAD, NO_ALGORITHM, OWNER, PASSWORD, PCR_EXTEND,
    PCR_READ, POLICY_GET_DIGEST, POLICY_PCR, Reader, SHA256, UNSEAL, sized,
};

/// The type of the LUKS2 token.
pub const TOKEN: &str = "corten-tpm2";

/// The handle of PCR 15.
const LOCK_PCR: Handle = [0, 0, 0, 15];
/// Removes the bits of a response code that say which handle, session or parameter is at fault.
const ERROR_MASK: u32 = 0xBF;
/// The response code TPM_RC_HASH, after applying [`ERROR_MASK`].
const UNKNOWN_HASH: u32 = 0x83;
/// A list with one selection: the SHA-256 bank, and three bytes with the bits of PCRs 7 and 15.
const PCRS: &[u8] = &[0, 0, 0, 1, 0, 0x0B, 3, 0x80, 0x80, 0];
/// The last parameters of TPM2_Create and TPM2_CreatePrimary: no outside information, and no PCRs to record.
const NO_CREATION_DATA: &[u8] = &[0; 6];

/// The usual template of a storage primary key, from which a TPM derives the same key until it is cleared. This
/// constant omits the last field, the public point.
const STORAGE_KEY: &[&[u8]] = &[
    &[0, 0x23], // ECC
    SHA256,
    &[0, 0x03, 0x04, 0x72], // fixedTPM, fixedParent, sensitiveDataOrigin, userWithAuth, noDA, restricted, decrypt
    EMPTY,
    AES_128_CFB,
    NO_ALGORITHM,
    &[0, 0x03], // P-256
    NO_ALGORITHM,
];
/// The object type TPM_ALG_KEYEDHASH, which is used for sealed data.
const KEYED_HASH: &[u8] = &[0, 0x08];
/// fixedTPM, fixedParent, adminWithPolicy and noDA. Without userWithAuth, only the policy gives access.
const SEALED_ATTRIBUTES: &[u8] = &[0, 0, 0x04, 0x92];

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the TPM refuses {0} with code {1:#x}{hint}", hint = hint(*.1))]
    Refused(&'static str, u32),
    #[error("the TPM's response is too short")]
    Truncated,
    #[error("the TPM has no SHA-256 bank of PCRs; enable it in the firmware")]
    NoBank,
    #[error("PCR 15 of the TPM has been extended already; reboot the machine")]
    Locked,
    #[error("the TPM's response was altered on its way")]
    Altered,
    #[error("the TPM's storage key cannot be used for an encrypted session")]
    Session(#[from] aws_lc_rs::error::Unspecified),
    #[error("the TPM: {0}")]
    Io(#[from] io::Error),
}

/// Explains the response codes that an owner can expect to see.
fn hint(code: u32) -> &'static str {
    match code & ERROR_MASK {
        // TPM_RC_POLICY_FAIL
        0x9D => ": the state or the keys of Secure Boot have changed",
        // TPM_RC_INTEGRITY
        0x9F => ": it has been cleared or replaced",
        // TPM_RC_AUTH_FAIL or TPM_RC_BAD_AUTH
        0x8E | 0xA2 => ": it has an owner password; clear it in the firmware",
        _ => "",
    }
}

/// Returns the secret to seal for a volume. It is derived from the volume key, so that sealing it again does not
/// require changing a key slot.
pub fn secret_for(volume_key: &Secret) -> Secret {
    Sha256::new().chain_update(TOKEN).chain_update(&**volume_key).finalize().to_vec().into()
}

/// A key or a sealed secret that the TPM has loaded.
struct Object {
    handle: Handle,
    /// The hash of the object's public area. HMACs cover this name instead of the handle.
    name: Vec<u8>,
}

/// The storage primary key, with its public point.
struct StorageKey {
    object: Object,
    x: Vec<u8>,
    y: Vec<u8>,
}

/// A connection through the kernel's resource manager, which frees all objects and sessions when the connection is
/// closed.
pub struct Tpm<T>(pub T);

impl<T: Read + Write> Tpm<T> {
    /// Returns a blob from which only this TPM, with the present PCR values, can recover `secret`. The blob is a
    /// TPM2B_PRIVATE followed by a TPM2B_PUBLIC.
    ///
    /// # Errors
    /// The TPM is locked, lacks a SHA-256 bank or has an owner password.
    pub fn seal(mut self, secret: &[u8]) -> Result<Vec<u8>, Error> {
        // A policy would silently omit the PCRs of a missing bank, so check that the TPM's response repeats our
        // selection of PCRs. In the response, the selection follows a 4-byte counter.
        let read = self.call(PCR_READ, &[], None, &[PCRS])?;
        if read.get(4..4 + PCRS.len()) != Some(PCRS) {
            return Err(Error::NoBank);
        }
        // The response ends with the 32 bytes of PCR 15, which are zero until the TPM is locked.
        if !read.ends_with(&[0; 32]) {
            return Err(Error::Locked);
        }
        let parent = self.storage_key()?;
        let session = self.policy_session(&parent)?.handle;
        let policy = self.call(POLICY_GET_DIGEST, &[session], None, &[])?;
        self.call(FLUSH_CONTEXT, &[session], None, &[])?;
        // The sensitive area holds an empty password, and the secret with its length.
        let sensitive = Secret::from([EMPTY, &(secret.len() as u16).to_be_bytes(), secret].concat());
        // The public area holds the type, name algorithm, attributes and policy, with no scheme and no unique value.
        let public = sized(&[KEYED_HASH, SHA256, SEALED_ATTRIBUTES, &policy, NO_ALGORITHM, EMPTY]);
        let session = self.start_session(Kind::Hmac, &parent)?;
        let rest = [&public, NO_CREATION_DATA].concat();
        let created = self.send_secret(CREATE, &parent.object, session, sensitive, &rest)?;
        let mut created = Reader(&created);
        let sealed_private = created.sized()?;
        let sealed_public = created.sized()?;
        Ok([sized(&[sealed_private]), sized(&[sealed_public])].concat())
    }

    /// Recovers the secret from the result of [`Tpm::seal`].
    ///
    /// # Errors
    /// Another TPM sealed the blob, the PCRs have changed, or the response is not authentic.
    pub fn unseal(mut self, blob: &[u8]) -> Result<Secret, Error> {
        let parent = self.storage_key()?;
        let session = self.policy_session(&parent)?;
        let loaded = self.call(LOAD, &[parent.object.handle], Some(PASSWORD), &[blob])?;
        let mut loaded = Reader(&loaded);
        let object = Object { handle: loaded.array()?, name: loaded.parameters()?.sized()?.to_vec() };
        self.receive_secret(UNSEAL, &object, session)
    }

    /// Makes the TPM refuse to unseal until the next boot.
    ///
    /// # Errors
    /// The command has failed, so the TPM may still unseal.
    pub fn lock(mut self) -> Result<(), Error> {
        // A list with one SHA-256 digest. Any value will do, since the PCR only has to change.
        let one_digest = [&1u32.to_be_bytes(), SHA256, &[0xFF; 32]];
        match self.call(PCR_EXTEND, &[LOCK_PCR], Some(PASSWORD), &one_digest) {
            // A TPM without SHA-256 cannot have sealed a secret, so it needs no lock.
            Err(Error::Refused(_, code)) if code & ERROR_MASK == UNKNOWN_HASH => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    fn storage_key(&mut self) -> Result<StorageKey, Error> {
        let template = STORAGE_KEY.concat();
        // The sensitive part (no password and no data), the template with an empty point, and the creation data.
        let parameters: [&[u8]; 3] = [&sized(&[EMPTY, EMPTY]), &sized(&[&template, EMPTY, EMPTY]), NO_CREATION_DATA];
        let created = self.call(CREATE_PRIMARY, &[OWNER], Some(PASSWORD), &parameters)?;
        let mut created = Reader(&created);
        let handle = created.array()?;
        let mut public = Reader(created.parameters()?.sized()?);
        let name = [SHA256, &Sha256::digest(public.0)[..]].concat();
        // The public area repeats the template, followed by the point.
        public.take(template.len())?;
        Ok(StorageKey { object: Object { handle, name }, x: public.sized()?.to_vec(), y: public.sized()?.to_vec() })
    }

    /// Starts a session whose policy is that the PCRs have their present values.
    fn policy_session(&mut self, parent: &StorageKey) -> Result<Session, Error> {
        let session = self.start_session(Kind::Policy, parent)?;
        // The first parameter is the expected digest of the PCRs. If it is empty, the TPM uses their present values.
        self.call(POLICY_PCR, &[session.handle], None, &[EMPTY, PCRS])?;
        Ok(session)
    }
}
