//! The cryptography of a LUKS2 key slot. A slot stores the volume key expanded into many "stripes" (the anti-forensic
//! splitter of LUKS1), and encrypted with AES-XTS under a key that PBKDF2 derives from the slot's secret.

use std::num::NonZeroU32;

use aws_lc_rs::cipher::{AES_256, DecryptingKey, DecryptionContext, EncryptingKey, UnboundCipherKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::pbkdf2;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::{KEY_BYTES, MAX_ITERATIONS, STRIPES, VolumeKey};
use crate::Secret;

/// Returns the parameters of a key derivation function (KDF) with a new random salt, in the JSON format of LUKS2.
pub(super) fn new_kdf(hash: &str, iterations: u32) -> Value {
    let salt = STANDARD.encode(rand::random::<[u8; 32]>());
    json!({"type": "pbkdf2", "hash": hash, "iterations": iterations, "salt": salt})
}

/// Derives `length` bytes from a secret with the parameters in `kdf`. Returns `None` for any function but PBKDF2, such
/// as the Argon2 of a slot that cryptsetup has added, and for more than [`MAX_ITERATIONS`].
pub(super) fn derive(kdf: &Value, secret: &[u8], length: usize) -> Option<Secret> {
    let algorithm = match kdf["hash"].as_str()? {
        "sha256" => pbkdf2::PBKDF2_HMAC_SHA256,
        "sha512" => pbkdf2::PBKDF2_HMAC_SHA512,
        _ => return None,
    };
    let iterations = NonZeroU32::new(kdf["iterations"].as_u64()?.try_into().ok()?)?;
    if iterations.get() > MAX_ITERATIONS {
        return None;
    }
    let mut derived = Secret::zeroed(length);
    pbkdf2::derive(algorithm, iterations, &STANDARD.decode(kdf["salt"].as_str()?).ok()?, secret, &mut derived);
    Some(derived)
}

fn xor(bytes: &mut [u8], other: &[u8]) {
    for (byte, other) in bytes.iter_mut().zip(other) {
        *byte ^= other;
    }
}

/// Fills `stripes` with random bytes that [`merge`] to `key`.
pub(super) fn split(key: &VolumeKey, stripes: &mut [u8]) {
    rand::fill(stripes);
    // `merge` XORs the last stripe into its result without hashing afterwards. XORing that stripe with the difference
    // between the result and `key` therefore makes the stripes merge to `key`.
    let mut difference = merge(stripes);
    xor(&mut difference, key);
    xor(&mut stripes[(STRIPES - 1) * KEY_BYTES..], &difference);
}

/// Recovers the key by XORing the stripes into a sum. The sum is hashed before each stripe but the first.
pub(super) fn merge(stripes: &[u8]) -> VolumeKey {
    let mut sum = Secret::zeroed(KEY_BYTES);
    for (index, stripe) in stripes.chunks(KEY_BYTES).enumerate() {
        if index > 0 {
            // Replace each 32-byte half of the sum with the SHA-256 of its index and content.
            for (number, half) in (0u32..).zip(sum.chunks_mut(32)) {
                let hash = Sha256::new().chain_update(number.to_be_bytes()).chain_update(&*half).finalize();
                half.copy_from_slice(&hash);
            }
        }
        xor(&mut sum, stripe);
    }
    sum
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Encrypt,
    Decrypt,
}

/// Applies AES-XTS (IEEE 1619) to sectors of 512 bytes, numbered from zero. aws-lc-rs lacks this mode.
pub(super) fn xts(key: &Secret, direction: Direction, sectors: &mut [u8]) -> Result<(), Unspecified> {
    // XTS is ECB with a mask XORed in before and after. The mask of each 16-byte block is called its tweak.
    // The first half of `key` encrypts the data, and the second half encrypts the tweaks.
    let data_key = UnboundCipherKey::new(&AES_256, &key[..32])?;
    let tweak_key = EncryptingKey::ecb(UnboundCipherKey::new(&AES_256, &key[32..])?)?;
    let mut mask = Zeroizing::new(Vec::with_capacity(sectors.len()));
    for number in 0..(sectors.len() / 512) as u128 {
        // The tweak of a sector's first block is the encrypted sector number.
        let mut first = number.to_le_bytes();
        tweak_key.encrypt(&mut first)?;
        // Each block's tweak is the previous tweak times 2 in GF(2^128), whose reduction polynomial is 0x87.
        let double = |tweak: &u128| Some((tweak << 1) ^ ((tweak >> 127) * 0x87));
        let tweaks = std::iter::successors(Some(u128::from_le_bytes(first)), double);
        mask.extend(tweaks.take(512 / 16).flat_map(u128::to_le_bytes));
    }
    xor(sectors, &mask);
    match direction {
        Direction::Encrypt => EncryptingKey::ecb(data_key)?.encrypt(sectors).map(drop)?,
        Direction::Decrypt => DecryptingKey::ecb(data_key)?.decrypt(sectors, DecryptionContext::None).map(drop)?,
    }
    xor(sectors, &mask);
    Ok(())
}
