//! Writes and reads LUKS2 headers, as far as Corten uses the format: key slots with PBKDF2, and tokens.
//!
//! Nothing authenticates a header, so the cipher and the place of the data are constants and never read from it.

use std::fs::File;
use std::io;
use std::num::NonZeroU32;
use std::os::unix::fs::FileExt as _;

use aws_lc_rs::cipher::{AES_256, DecryptingKey, DecryptionContext, EncryptingKey, UnboundCipherKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::pbkdf2;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use disk_layout::{Guid, LUKS_HEADER_BYTES};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

const CIPHER: &str = "aes-xts-plain64";
const SECTOR_BYTES: u64 = 4096;
const KEY_BYTES: usize = 64;

/// Size of each of the two copies of the metadata: a binary part, then JSON.
const COPY_BYTES: usize = 16384;
const BINARY_BYTES: usize = 4096;
/// Offset and magic bytes of each copy.
const COPIES: [(u64, &[u8]); 2] = [(0, b"LUKS\xba\xbe"), (COPY_BYTES as u64, b"SKUL\xba\xbe")];

// Offsets of the fields of the binary part.
const VERSION: usize = 6;
const SIZE: usize = 8;
const SEQUENCE: usize = 16;
const LABEL: usize = 24;
const CHECKSUM_NAME: usize = 72;
const SALT: usize = 104;
const UUID: usize = 168;
const OFFSET: usize = 256;
const CHECKSUM: usize = 448;

/// A slot spreads the key over this many times its size, so that erasing any part destroys it.
const STRIPES: usize = 4000;
const SLOT_BYTES: usize = (STRIPES * KEY_BYTES).next_multiple_of(4096);
/// The fewest iterations that cryptsetup accepts. A random secret needs no more.
const MIN_ITERATIONS: u32 = 1000;
/// OWASP's advice for PBKDF2 with SHA-512.
const PASSPHRASE_ITERATIONS: u32 = 210_000;

/// The key that encrypts the data.
pub(super) type VolumeKey = [u8; KEY_BYTES];

/// A secret that opens a volume.
pub(super) struct Slot {
    pub(super) secret: Vec<u8>,
    /// The record from which a random secret is recovered, with its `type`. A passphrase has none.
    pub(super) token: Option<Value>,
}

pub(super) struct Header {
    device: File,
    binary: Vec<u8>,
    json: Value,
}

/// Returns the size in units of 512 bytes and the parameters of the dm-crypt mapping of a device.
pub(super) fn mapping(device: &str, device_bytes: u64, key: &VolumeKey) -> (u64, String) {
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    let sectors = device_bytes.saturating_sub(LUKS_HEADER_BYTES) / 512;
    (sectors, format!("{CIPHER} {hex} 0 {device} {} 1 sector_size:{SECTOR_BYTES}", LUKS_HEADER_BYTES / 512))
}

/// Writes a new header, which replaces all earlier keys.
pub(super) fn format(device: File, label: &str, key: &VolumeKey, slots: &[Slot]) -> io::Result<()> {
    let mut area = vec![0; LUKS_HEADER_BYTES as usize];
    let mut json = metadata(key, slots.len());
    for (number, slot) in slots.iter().enumerate() {
        let (name, offset) = (number.to_string(), 2 * COPY_BYTES + number * SLOT_BYTES);
        let iterations = if slot.token.is_some() { MIN_ITERATIONS } else { PASSPHRASE_ITERATIONS };
        let kdf = new_kdf("sha512", iterations);
        let stripes = &mut area[offset..][..STRIPES * KEY_BYTES];
        split(key, stripes);
        let slot_key = derive(&kdf, &slot.secret).ok_or(io::ErrorKind::InvalidInput)?;
        xts(&slot_key, Direction::Encrypt, stripes).map_err(io::Error::other)?;
        json["keyslots"][&name] = json!({
            "type": "luks2", "key_size": KEY_BYTES, "kdf": kdf,
            "af": {"type": "luks1", "stripes": STRIPES, "hash": "sha256"},
            "area": {
                "type": "raw", "offset": offset.to_string(), "size": SLOT_BYTES.to_string(),
                "encryption": CIPHER, "key_size": KEY_BYTES,
            },
        });
        if let Some(token) = &slot.token {
            json["tokens"][&name] = token.clone();
            json["tokens"][&name]["keyslots"] = json!([name]);
        }
    }
    device.write_all_at(&area, 0)?;
    let mut binary = vec![0; BINARY_BYTES];
    put(&mut binary, VERSION, &2u16.to_be_bytes());
    put(&mut binary, SIZE, &(COPY_BYTES as u64).to_be_bytes());
    put(&mut binary, LABEL, label.as_bytes());
    put(&mut binary, CHECKSUM_NAME, b"sha256");
    put(&mut binary, UUID, Guid::from_random(rand::random()).to_string().as_bytes());
    Header { device, binary, json }.write()
}

/// Builds the JSON of a header, without its slots and tokens.
fn metadata(key: &VolumeKey, slots: usize) -> Value {
    let mut digest = new_kdf("sha256", MIN_ITERATIONS);
    digest["digest"] = derive::<32>(&digest, key).map(|bytes| STANDARD.encode(bytes)).into();
    digest["keyslots"] = (0..slots).map(|number| number.to_string()).collect();
    digest["segments"] = json!(["0"]);
    json!({
        "keyslots": {}, "tokens": {}, "digests": {"0": digest},
        "segments": {"0": {
            "type": "crypt", "offset": LUKS_HEADER_BYTES.to_string(), "size": "dynamic", "iv_tweak": "0",
            "encryption": CIPHER, "sector_size": SECTOR_BYTES,
        }},
        "config": {
            "json_size": (COPY_BYTES - BINARY_BYTES).to_string(),
            "keyslots_size": (LUKS_HEADER_BYTES - 2 * COPY_BYTES as u64).to_string(),
        },
    })
}

impl Header {
    /// Reads the newer of the copies that are intact.
    pub(super) fn read(device: File) -> io::Result<Header> {
        let intact = |(offset, magic): (u64, &[u8])| {
            let mut copy = vec![0; COPY_BYTES];
            device.read_exact_at(&mut copy, offset).ok()?;
            let text = copy[BINARY_BYTES..].split(|byte| *byte == 0).next()?;
            let json = serde_json::from_slice(text).ok().filter(Value::is_object)?;
            let is_intact = copy.starts_with(magic) && copy[CHECKSUM..].starts_with(&checksum(&copy));
            is_intact.then(|| (copy[..BINARY_BYTES].to_vec(), json))
        };
        let newest = COPIES.into_iter().filter_map(intact).max_by_key(|(binary, _)| sequence(binary));
        let (binary, json) = newest.ok_or_else(|| io::Error::other("both copies of the LUKS2 header are damaged"))?;
        Ok(Header { device, binary, json })
    }

    /// Writes one copy after the other, so that a power cut leaves the old or the new metadata.
    fn write(&self) -> io::Result<()> {
        for (offset, magic) in COPIES {
            let mut copy = [self.binary.clone(), self.json.to_string().into_bytes()].concat();
            if copy.len() >= COPY_BYTES {
                return Err(io::Error::other("the LUKS2 header is full"));
            }
            copy.resize(COPY_BYTES, 0);
            put(&mut copy, 0, magic);
            put(&mut copy, SEQUENCE, &sequence(&self.binary).saturating_add(1).to_be_bytes());
            put(&mut copy, SALT, &rand::random::<[u8; 64]>());
            put(&mut copy, OFFSET, &offset.to_be_bytes());
            let sum = checksum(&copy);
            put(&mut copy, CHECKSUM, &sum);
            self.device.write_all_at(&copy, offset)?;
            self.device.sync_all()?;
        }
        Ok(())
    }

    /// Returns the digest of the volume's key, which a header with another key cannot have.
    pub(super) fn identity(&self) -> String {
        self.json["digests"]["0"].to_string()
    }

    pub(super) fn token(&self, kind: &str) -> Option<&Value> {
        self.json["tokens"].as_object()?.values().find(|token| token["type"] == kind)
    }

    /// Replaces the token that has the type of `new`, and keeps its slot.
    pub(super) fn replace_token(mut self, mut new: Value) -> io::Result<()> {
        let mut tokens = self.json["tokens"].as_object_mut().into_iter().flat_map(|tokens| tokens.values_mut());
        let old = tokens.find(|token| token["type"] == new["type"]).ok_or(io::ErrorKind::NotFound)?;
        new["keyslots"] = old["keyslots"].clone();
        *old = new;
        self.write()
    }

    /// Tries `secret` on the slot of the token of this type or, without a type, on the slots of passphrases.
    pub(super) fn open(&self, kind: Option<&str>, secret: &[u8]) -> Option<VolumeKey> {
        let kind_of = |name: &str| {
            let token = self.json["tokens"].as_object()?.values().find(|token| token["keyslots"][0] == name)?;
            token["type"].as_str()
        };
        let slots = self.json["keyslots"].as_object()?.iter().filter(|(name, _)| kind_of(name) == kind);
        slots.filter_map(|(_, slot)| self.decrypt(slot, secret)).find(|key| self.is_volume_key(key))
    }

    fn decrypt(&self, slot: &Value, secret: &[u8]) -> Option<VolumeKey> {
        let mut stripes = vec![0; STRIPES * KEY_BYTES];
        self.device.read_exact_at(&mut stripes, slot["area"]["offset"].as_str()?.parse().ok()?).ok()?;
        xts(&derive(&slot["kdf"], secret)?, Direction::Decrypt, &mut stripes).ok()?;
        Some(merge(&stripes))
    }

    fn is_volume_key(&self, key: &VolumeKey) -> bool {
        let digest = &self.json["digests"]["0"];
        derive::<32>(digest, key).is_some_and(|bytes| digest["digest"] == STANDARD.encode(bytes))
    }
}

fn put(bytes: &mut [u8], offset: usize, field: &[u8]) {
    bytes[offset..][..field.len()].copy_from_slice(field);
}

fn sequence(binary: &[u8]) -> u64 {
    binary[SEQUENCE..].first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Hashes a copy of the metadata, with zeroes in place of its checksum.
fn checksum(copy: &[u8]) -> [u8; 32] {
    let hash = Sha256::new().chain_update(&copy[..CHECKSUM]).chain_update([0; 64]);
    hash.chain_update(&copy[CHECKSUM + 64..]).finalize().into()
}

fn new_kdf(hash: &str, iterations: u32) -> Value {
    let salt = STANDARD.encode(rand::random::<[u8; 32]>());
    json!({"type": "pbkdf2", "hash": hash, "iterations": iterations, "salt": salt})
}

/// Returns `None` for other functions than PBKDF2, such as the Argon2 of a slot that cryptsetup has added.
fn derive<const N: usize>(kdf: &Value, secret: &[u8]) -> Option<[u8; N]> {
    let algorithm = match kdf["hash"].as_str()? {
        "sha256" => pbkdf2::PBKDF2_HMAC_SHA256,
        "sha512" => pbkdf2::PBKDF2_HMAC_SHA512,
        _ => return None,
    };
    let iterations = NonZeroU32::new(kdf["iterations"].as_u64()?.try_into().ok()?)?;
    let mut derived = [0; N];
    pbkdf2::derive(algorithm, iterations, &STANDARD.decode(kdf["salt"].as_str()?).ok()?, secret, &mut derived);
    Some(derived)
}

fn xor(bytes: &mut [u8], other: &[u8]) {
    bytes.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
}

/// Fills `stripes` with random bytes that [`merge`] to `key`.
fn split(key: &VolumeKey, stripes: &mut [u8]) {
    rand::fill(stripes);
    let mut difference = merge(stripes);
    xor(&mut difference, key);
    xor(&mut stripes[(STRIPES - 1) * KEY_BYTES..], &difference);
}

/// Combines the stripes by XOR, hashing the sum between any two of them.
fn merge(stripes: &[u8]) -> VolumeKey {
    let mut sum = [0; KEY_BYTES];
    for (index, stripe) in stripes.chunks(KEY_BYTES).enumerate() {
        if index > 0 {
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
enum Direction {
    Encrypt,
    Decrypt,
}

/// Applies AES-XTS (IEEE 1619) to sectors of 512 bytes, numbered from zero. aws-lc-rs lacks this mode.
fn xts(key: &[u8; KEY_BYTES], direction: Direction, sectors: &mut [u8]) -> Result<(), Unspecified> {
    let data_key = UnboundCipherKey::new(&AES_256, &key[..32])?;
    let tweak_key = EncryptingKey::ecb(UnboundCipherKey::new(&AES_256, &key[32..])?)?;
    let mut mask = Vec::with_capacity(sectors.len());
    for number in 0..(sectors.len() / 512) as u128 {
        let mut first = number.to_le_bytes();
        tweak_key.encrypt(&mut first)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: VolumeKey = [7; KEY_BYTES];

    fn formatted() -> File {
        let device = tempfile::tempfile().unwrap();
        let random = Slot { secret: b"random".to_vec(), token: Some(json!({"type": "test", "blob": "old"})) };
        let slots = [random, Slot { secret: b"passphrase".to_vec(), token: None }];
        format(device.try_clone().unwrap(), "STATE", &KEY, &slots).unwrap();
        device
    }

    fn read(device: &File) -> io::Result<Header> {
        Header::read(device.try_clone().unwrap())
    }

    #[test]
    fn each_secret_opens_only_its_own_slot() {
        let header = read(&formatted()).unwrap();
        for (kind, secret, opens) in [
            (Some("test"), "random", true),
            (None, "passphrase", true),
            (None, "random", false),
            (Some("test"), "passphrase", false),
            (Some("other"), "random", false),
        ] {
            assert_eq!(header.open(kind, secret.as_bytes()), opens.then_some(KEY), "{kind:?} {secret}");
        }
    }

    #[test]
    fn a_replaced_token_survives_the_loss_of_one_copy() {
        let device = formatted();
        read(&device).unwrap().replace_token(json!({"type": "test", "blob": "new"})).unwrap();
        device.write_all_at(b"torn", LABEL as u64).unwrap();
        let header = read(&device).unwrap();
        assert_eq!(header.token("test").unwrap()["blob"], "new");
        assert_eq!(header.open(Some("test"), b"random"), Some(KEY));
        device.write_all_at(b"torn", (COPY_BYTES + LABEL) as u64).unwrap();
        assert!(read(&device).is_err());
    }

    #[test]
    fn cryptsetup_opens_our_slot_and_adds_one_that_we_open() {
        let folder = tempfile::tempdir().unwrap();
        let device = File::create_new(folder.path().join("disk")).unwrap();
        device.set_len(2 * LUKS_HEADER_BYTES).unwrap();
        let slot = Slot { secret: b"ours".to_vec(), token: Some(json!({"type": "test"})) };
        format(device.try_clone().unwrap(), "STATE", &KEY, &[slot]).unwrap();
        let script = "printf ours > old && printf theirs > new && cryptsetup luksAddKey --disable-locks \
            --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --key-file old disk new";
        crate::tests::shell(folder.path(), script);
        let header = read(&device).unwrap();
        assert_eq!([header.open(None, b"theirs"), header.open(Some("test"), b"ours")], [Some(KEY); 2]);
    }
}
