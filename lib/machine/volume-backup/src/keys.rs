//! Compresses and encrypts the objects of a backup, and computes keyed hashes.
//!
//! A stored object consists of a header (format version, fingerprint of the key, random salt) and a zstd frame that is
//! encrypted with AES-256-GCM. The crate's documentation specifies the format.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use s3::Payload;

use crate::error::Error;

const VERSION: u8 = 1;
const FINGERPRINT_BYTES: usize = 8;
/// The salt follows the version byte and the fingerprint.
const SALT_OFFSET: usize = 1 + FINGERPRINT_BYTES;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = SALT_OFFSET + SALT_BYTES;
const COMPRESSION_LEVEL: i32 = 3;
pub(crate) const HASH_BYTES: usize = 16;

pub(crate) type Hash = [u8; HASH_BYTES];

/// The keys that are derived from `encryption_key`, one for each use.
pub(crate) struct Keys {
    fingerprint: [u8; FINGERPRINT_BYTES],
    object: hmac::Key,
    block: hmac::Key,
    index: hmac::Key,
    /// The keys from earlier encryption keys, which are used only to decrypt objects.
    previous: Vec<Keys>,
}

impl Keys {
    pub(crate) fn new(encryption_key: &[u8; 32]) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, encryption_key);
        let derive = |purpose: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, &sign::<32>(&root, &[purpose]));
        let fingerprint = sign(&root, &[b"fingerprint"]);
        Keys {
            fingerprint,
            object: derive(b"object"),
            block: derive(b"block"),
            index: derive(b"index"),
            previous: Vec::new(),
        }
    }

    pub(crate) fn with_previous(self, encryption_keys: &[[u8; 32]]) -> Self {
        Keys { previous: encryption_keys.iter().map(Keys::new).collect(), ..self }
    }

    /// Hashes a block of the image. The hash is keyed, so that a tenant cannot construct two blocks with the same hash.
    pub(crate) fn hash(&self, block: &[u8]) -> Hash {
        sign(&self.block, &[block])
    }

    /// Authenticates a record of the index, a local file with the block hashes of each segment (16 MiB) of a volume.
    /// The checksum is valid only for this segment of this volume.
    pub(crate) fn checksum(&self, volume_path: &str, segment: u32, record: &[u8]) -> Hash {
        sign(&self.index, &[&[VERSION], &segment.to_le_bytes(), record, volume_path.as_bytes()])
    }

    /// Compresses and encrypts the content of the object `name`.
    pub(crate) fn seal(&self, name: &str, content: &[u8]) -> Result<Payload, Error> {
        let seal = || {
            let capacity = zstd::zstd_safe::compress_bound(content.len()) + AES_256_GCM.tag_len();
            let mut object = vec![0; HEADER_BYTES + capacity];
            let (header, body) = object.split_at_mut(HEADER_BYTES);
            header[0] = VERSION;
            header[1..SALT_OFFSET].copy_from_slice(&self.fingerprint);
            aws_lc_rs::rand::fill(&mut header[SALT_OFFSET..]).ok()?;
            let bytes = zstd::bulk::compress_to_buffer(content, body, COMPRESSION_LEVEL).ok()?;
            let key = self.object_key(name, header)?;
            let tag = key.seal_in_place_separate_tag(nonce(), Aad::from(header), &mut body[..bytes]).ok()?;
            object.truncate(HEADER_BYTES + bytes);
            object.extend_from_slice(tag.as_ref());
            Some(Payload::new(object))
        };
        seal().ok_or_else(|| Error::Seal(name.to_owned()))
    }

    /// Decrypts and decompresses an object. Fails unless `name` is the name that the object was sealed with.
    pub(crate) fn open(&self, name: &str, mut object: Vec<u8>) -> Result<Vec<u8>, Error> {
        let damaged = || Error::Damaged(name.to_owned());
        let (header, body) = object.split_at_mut_checked(HEADER_BYTES).ok_or_else(damaged)?;
        if header[0] != VERSION {
            return Err(Error::Version(name.to_owned()));
        }
        let mut known = std::iter::once(self).chain(&self.previous);
        let Some(keys) = known.find(|keys| header[1..SALT_OFFSET] == keys.fingerprint) else {
            return Err(Error::WrongKey(name.to_owned()));
        };
        let mut open = || {
            let frame = keys.object_key(name, header)?.open_in_place(nonce(), Aad::from(&*header), body).ok()?;
            let bytes = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
            zstd::bulk::decompress(frame, bytes.try_into().ok()?).ok()
        };
        open().ok_or_else(damaged)
    }

    fn object_key(&self, name: &str, header: &[u8]) -> Option<LessSafeKey> {
        let key: [u8; 32] = sign(&self.object, &[&header[SALT_OFFSET..], name.as_bytes()]);
        UnboundKey::new(&AES_256_GCM, &key).ok().map(LessSafeKey::new)
    }
}

/// A constant nonce is safe here, because the random salt gives each object its own key.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

/// Computes the HMAC of the concatenated `parts`, truncated to `BYTES` bytes.
fn sign<const BYTES: usize>(key: &hmac::Key, parts: &[&[u8]]) -> [u8; BYTES] {
    let mut context = hmac::Context::with_key(key);
    for part in parts {
        context.update(part);
    }
    let mut first = [0; BYTES];
    first.copy_from_slice(&context.sign().as_ref()[..BYTES]);
    first
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// Backups must stay readable by later releases. This object was built independently from the format in the crate's
    /// documentation, with Python and the `zstd` program.
    #[test]
    fn the_documented_format_is_read() {
        let object =
            "AdCy+GhHDjoxAgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgJp9uqFnLtK2TlcX052XSqEkfg1UqdDnxK1Rp4jmQ9NaA==";
        assert_eq!(Keys::new(&[1; 32]).open("a", STANDARD.decode(object).unwrap()).unwrap(), b"content");
    }

    #[test]
    fn an_object_opens_only_unchanged_under_its_name_and_key() {
        let keys = Keys::new(&[1; 32]);
        let object = keys.seal("a", b"content").unwrap().bytes().to_vec();
        assert_ne!(keys.seal("a", b"content").unwrap().bytes(), object);
        assert_eq!(keys.open("a", object.clone()).unwrap(), b"content");
        assert!(matches!(keys.open("b", object.clone()), Err(Error::Damaged(_))));
        assert!(matches!(Keys::new(&[2; 32]).open("a", object.clone()), Err(Error::WrongKey(_))));
        for at in 0..object.len() {
            let mut changed = object.clone();
            changed[at] ^= 1;
            assert!(keys.open("a", changed).is_err() && keys.open("a", object[..at].to_vec()).is_err(), "{at}");
        }
    }
}
