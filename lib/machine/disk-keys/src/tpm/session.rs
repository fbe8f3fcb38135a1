//! A salted session, which authorizes one command and encrypts its secret (TPM 2.0 Library, part 1: "Authorizations
//! and Acknowledgments", "Session-based encryption" and the annex on ECC).
//!
//! The salt comes from ECDH with the TPM's storage key (the parent of the sealed objects), so a listener on the bus
//! cannot derive the session's key. The specification appends an object's password to the session's key. This code
//! skips that step, because no object here has a password.
//!
//! [`sized`] encodes a TPM2B, which is a buffer that is preceded by its length.

use std::io::{Read, Write};

use aws_lc_rs::agreement::{self, ECDH_P256, PrivateKey, UnparsedPublicKey};
use aws_lc_rs::cipher::{
    AES_128, DecryptingKey, DecryptionContext, EncryptingKey, EncryptionContext, UnboundCipherKey,
};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hmac;
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::kdf::{self, KbkdfCtrHmacAlgorithmId, SskdfDigestAlgorithmId};
use sha2::{Digest as _, Sha256};

use super::wire::{AES_128_CFB, Command, Handle, NO_HANDLE, Reader, SHA256, START_AUTH_SESSION, sized};
use super::{Error, Object, StorageKey, Tpm};
use crate::Secret;

/// The size of nonces, keys and coordinates.
const BYTES: usize = 32;

/// The type of a session (TPM_SE).
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Hmac = 0,
    Policy = 1,
}

/// The session attribute (TPMA_SESSION) that tells the TPM to decrypt the first parameter of the command.
const DECRYPT: u8 = 0x20;
/// The session attribute that tells the TPM to encrypt the first parameter of the response.
const ENCRYPT: u8 = 0x40;

pub(super) struct Session {
    pub(super) handle: Handle,
    key: Secret,
    nonce_tpm: Vec<u8>,
    /// Our nonce for the command that the session is going to authorize.
    nonce_caller: [u8; BYTES],
}

impl<T: Read + Write> Tpm<T> {
    pub(super) fn start_session(&mut self, kind: Kind, parent: &StorageKey) -> Result<Session, Error> {
        let (salt, our_point) = salt(parent)?;
        let nonce: [u8; BYTES] = rand::random();
        // The parameters are nonceCaller, encryptedSalt, sessionType, symmetric and authHash.
        let parameters: [&[u8]; 5] = [&sized(&[&nonce]), &our_point, &[kind as u8], AES_128_CFB, SHA256];
        let response = self.call(START_AUTH_SESSION, &[parent.object.handle, NO_HANDLE], None, &parameters)?;
        let mut response = Reader(&response);
        let handle = response.array()?;
        let nonce_tpm = response.sized()?.to_vec();
        Ok(Session {
            handle,
            // "ATH" is the label that the specification prescribes for a session key.
            key: kdf_a(&salt, b"ATH\0", &nonce_tpm, &nonce)?,
            nonce_tpm,
            nonce_caller: rand::random(),
        })
    }

    /// Sends a command whose first parameter is `secret`, and returns the parameters of the response.
    pub(super) fn send_secret(
        &mut self,
        command: Command,
        object: &Object,
        session: Session,
        mut secret: Secret,
        rest: &[u8],
    ) -> Result<Vec<u8>, Error> {
        let (key, iv) = session.cipher(&session.nonce_caller, &session.nonce_tpm)?;
        EncryptingKey::cfb128(key)?.less_safe_encrypt(&mut secret, EncryptionContext::Iv128(iv))?;
        let parameters = [&sized(&[&secret]), rest].concat();
        let (response, _nonce_tpm) = self.call_in_session(command, object, &session, DECRYPT, &parameters)?;
        Ok(response)
    }

    /// Sends a command without parameters, and returns the decrypted first parameter of the response.
    pub(super) fn receive_secret(
        &mut self,
        command: Command,
        object: &Object,
        session: Session,
    ) -> Result<Secret, Error> {
        let (parameters, nonce_tpm) = self.call_in_session(command, object, &session, ENCRYPT, &[])?;
        let mut secret = Secret::from(Reader(&parameters).sized()?.to_vec());
        let (key, iv) = session.cipher(&nonce_tpm, &session.nonce_caller)?;
        DecryptingKey::cfb128(key)?.decrypt(&mut secret, DecryptionContext::Iv128(iv))?;
        Ok(secret)
    }

    /// Sends a command, verifies the HMAC of the response, and returns the response's parameters and nonce. The TPM
    /// then ends the session, because `attributes` never includes continueSession.
    fn call_in_session(
        &mut self,
        command: Command,
        object: &Object,
        session: &Session,
        attributes: u8,
        parameters: &[u8],
    ) -> Result<(Vec<u8>, Vec<u8>), Error> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &session.key);
        let (_, code) = command;
        let code = code.to_be_bytes();
        let command_hash = Sha256::digest([&code[..], &object.name, parameters].concat());
        let tag =
            hmac::sign(&key, &[&command_hash[..], &session.nonce_caller, &session.nonce_tpm, &[attributes]].concat());
        let authorization =
            [&session.handle[..], &sized(&[&session.nonce_caller]), &[attributes], &sized(&[tag.as_ref()])].concat();
        let response = self.call(command, &[object.handle], Some(&authorization), &[parameters])?;

        let mut response = Reader(&response);
        let Reader(parameters) = response.parameters()?;
        let nonce_tpm = response.sized()?;
        // The four zero bytes are the response code for success. `take(1)` below reads the session attributes.
        let response_hash = Sha256::digest([&[0; 4][..], &code, parameters].concat());
        let signed = [&response_hash[..], nonce_tpm, &session.nonce_caller, response.take(1)?].concat();
        hmac::verify(&key, &signed, response.sized()?).map_err(|_| Error::Altered)?;
        Ok((parameters.to_vec(), nonce_tpm.to_vec()))
    }
}

impl Session {
    /// Derives the key and the IV for one parameter, from the nonces of its sender and its receiver.
    fn cipher(&self, sender: &[u8], receiver: &[u8]) -> Result<(UnboundCipherKey, FixedLength<16>), Unspecified> {
        let derived = kdf_a(&self.key, b"CFB\0", sender, receiver)?;
        // An AES-128 key and its IV have 16 bytes each.
        let (key, iv) = derived.split_at(16);
        Ok((UnboundCipherKey::new(&AES_128, key)?, iv.try_into()?))
    }
}

/// Returns a new salt, and the point from which the TPM derives the same salt (TPM2B_ENCRYPTED_SECRET).
fn salt(parent: &StorageKey) -> Result<(Secret, Vec<u8>), Unspecified> {
    let private = PrivateKey::generate(&ECDH_P256)?;
    let public = private.compute_public_key()?;
    // An uncompressed point (SEC 1) is the byte 4, followed by x and y.
    let (x, y) = public.as_ref()[1..].split_at(BYTES);
    // Pads a coordinate with leading zeros to its full length.
    let padded = |number: &[u8]| [&[0; BYTES][number.len().min(BYTES)..], number].concat();
    let theirs = UnparsedPublicKey::new(&ECDH_P256, [vec![4], padded(&parent.x), padded(&parent.y)].concat());
    // The TPM's KDFe is the one-step function of NIST SP 800-56C.
    let algorithm = kdf::get_sskdf_digest_algorithm(SskdfDigestAlgorithmId::Sha256).ok_or(Unspecified)?;
    let info = [&b"SECRET\0"[..], x, &parent.x].concat();
    let mut salt = Secret::zeroed(BYTES);
    agreement::agree(&private, theirs, Unspecified, |shared| kdf::sskdf_digest(algorithm, shared, &info, &mut salt))?;
    Ok((salt, sized(&[&sized(&[x]), &sized(&[y])])))
}

/// Derives 256 bits with KDFa, the counter mode of NIST SP 800-108.
fn kdf_a(key: &[u8], label: &[u8], context_u: &[u8], context_v: &[u8]) -> Result<Secret, Unspecified> {
    let algorithm = kdf::get_kbkdf_ctr_hmac_algorithm(KbkdfCtrHmacAlgorithmId::Sha256).ok_or(Unspecified)?;
    let mut derived = Secret::zeroed(BYTES);
    kdf::kbkdf_ctr_hmac(algorithm, key, &[label, context_u, context_v, &256u32.to_be_bytes()].concat(), &mut derived)?;
    Ok(derived)
}
