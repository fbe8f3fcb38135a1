//! The layout of all data on disk: column families, keys and values. Only [`crate::wal`] has another byte layout.
//!
//! A value is `crc32 (4 bytes, little endian) ++ payload`. The checksum also covers family and key, so that a value
//! under a wrong key is detected like a flipped bit. The key index is not stored: opening the store verifies every
//! revision anyway, and rebuilds the index in the same pass.

use bytes::Bytes;
use prost::Message;
use store_api::mvccpb::KeyValue;

/// Raft entries. This is not a column family but the name that checksums in [`crate::wal`] are computed with. Key:
/// index (8 bytes, big endian); value: [`LogRecord`].
pub(crate) const RAFT_LOG: &str = "raft_log";
/// Key-value records; key: [`Revision`]; value: [`encode_record`].
pub const MVCC: &str = "mvcc";
/// Granted leases; key: lease id (8 bytes, big endian); value: TTL in seconds (8 bytes, big endian).
pub(crate) const LEASE: &str = "lease";
/// Remaining state of the state machine; keys: [`state`].
pub(crate) const STATE: &str = "state";

/// All column families in the order in which they are opened and verified.
pub const FAMILIES: [&str; 3] = [MVCC, LEASE, STATE];

/// Keys in the column family [`STATE`].
pub(crate) mod state {
    /// Version of the layout, one byte.
    pub const FORMAT: &[u8] = b"format";
    /// Cluster id, member id and incarnation, 8 bytes each, and one byte that marks an initial member.
    pub const IDENTITY: &[u8] = b"identity";
    /// [`super::Applied`], written in one batch with the changes that it covers.
    pub const APPLIED: &[u8] = b"applied";
    /// The last applied membership as JSON.
    pub const MEMBERSHIP: &[u8] = b"membership";
    /// Revision that was last requested to be compacted, 8 bytes.
    pub const SCHEDULED_COMPACT: &[u8] = b"compact_wanted";
    /// Revision up to which compaction has finished, 8 bytes.
    pub const FINISHED_COMPACT: &[u8] = b"compact_done";
    /// Active alarms as encoded `AlarmResponse`.
    pub const ALARMS: &[u8] = b"alarms";
    /// Users and roles as encoded [`crate::auth::AuthStore`].
    pub const AUTH: &[u8] = b"auth";
    /// Ids of removed members as JSON. They are never used again.
    pub const REMOVED: &[u8] = b"removed";
    /// Directory of a received snapshot that is being installed.
    pub const INSTALLING: &[u8] = b"installing";
}

/// Version of the layout that this code reads and writes.
pub(crate) const FORMAT: u8 = 2;

/// A record that is corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("corrupt record in column family {family}, key {}: {reason}", printable(.key))]
pub struct Corruption {
    pub family: &'static str,
    pub key: Vec<u8>,
    pub reason: String,
}

impl Corruption {
    pub(crate) fn new(family: &'static str, key: &[u8], reason: impl ToString) -> Self {
        Corruption { family, key: key.to_vec(), reason: reason.to_string() }
    }
}

fn printable(key: &[u8]) -> String {
    let readable = !key.is_empty() && key.iter().all(|b| b.is_ascii_graphic());
    if readable { String::from_utf8_lossy(key).into_owned() } else { format!("0x{}", hex::encode(key)) }
}

fn checksum(family: &str, key: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(family.as_bytes());
    hasher.update(key);
    hasher.update(payload);
    hasher.finalize()
}

/// Prepends the checksum to a payload.
pub(crate) fn seal(family: &str, key: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(4 + payload.len());
    value.extend_from_slice(&checksum(family, key, payload).to_le_bytes());
    value.extend_from_slice(payload);
    value
}

/// Verifies the checksum and returns the payload.
///
/// # Errors
/// The value is too short or its checksum is wrong.
pub(crate) fn unseal<'v>(family: &'static str, key: &[u8], value: &'v [u8]) -> Result<&'v [u8], Corruption> {
    let Some((stored, payload)) = value.split_first_chunk::<4>() else {
        return Err(Corruption::new(family, key, format!("{} bytes are too few", value.len())));
    };
    let stored = u32::from_le_bytes(*stored);
    let actual = checksum(family, key, payload);
    if stored == actual {
        Ok(payload)
    } else {
        Err(Corruption::new(family, key, format!("checksum is {actual:08x} where {stored:08x} was written")))
    }
}

/// Position of a change in the history: a transaction and the change's place in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// Revision of the store after the transaction.
    pub main: i64,
    /// Number of earlier changes in the transaction.
    pub sub: u32,
}

impl Revision {
    /// Returns the position of the first change of a transaction.
    pub(crate) fn first(main: i64) -> Self {
        Revision { main, sub: 0 }
    }

    /// Encodes the revision as a record key. Keys sort like revisions.
    pub(crate) fn key(self) -> [u8; 12] {
        let mut key = [0; 12];
        key[..8].copy_from_slice(&self.main.to_be_bytes());
        key[8..].copy_from_slice(&self.sub.to_be_bytes());
        key
    }

    /// Decodes the key of a record.
    ///
    /// # Errors
    /// The key has the wrong length.
    pub fn from_key(key: &[u8]) -> Result<Self, Corruption> {
        let bad = || Corruption::new(MVCC, key, "not a revision");
        let (main, sub) = key.split_first_chunk::<8>().ok_or_else(bad)?;
        let sub: [u8; 4] = sub.try_into().map_err(|_| bad())?;
        Ok(Revision { main: i64::from_be_bytes(*main), sub: u32::from_be_bytes(sub) })
    }
}

const PUT: u8 = 0;
const TOMBSTONE: u8 = 1;

/// Encodes a record with its checksum: one byte for the kind, then the key-value. A tombstone has only key and
/// revision.
pub fn encode_record(revision: Revision, tombstone: bool, kv: &KeyValue) -> Vec<u8> {
    let mut payload = Vec::with_capacity(1 + kv.encoded_len());
    payload.push(if tombstone { TOMBSTONE } else { PUT });
    payload.extend_from_slice(&kv.encode_to_vec());
    seal(MVCC, &revision.key(), &payload)
}

/// Decodes a record and tells whether it is a tombstone.
///
/// # Errors
/// The record is corrupt.
pub fn decode_record(revision: Revision, value: Vec<u8>) -> Result<(bool, KeyValue), Corruption> {
    let key = revision.key();
    let bad = |reason: &str| Corruption::new(MVCC, &key, reason);
    unseal(MVCC, &key, &value)?;
    // Decoding from `Bytes` avoids copies of key and value.
    let payload = Bytes::from(value).slice(4..);
    let tombstone = match payload.first() {
        Some(&PUT) => false,
        Some(&TOMBSTONE) => true,
        _ => return Err(bad("unknown kind")),
    };
    let kv = KeyValue::decode(payload.slice(1..)).map_err(|e| bad(&e.to_string()))?;
    if kv.mod_revision != revision.main {
        return Err(bad("holds another revision"));
    }
    Ok((tombstone, kv))
}

/// Progress of the state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Applied {
    /// Term and index of the last applied entry; `None` before the first.
    pub log: Option<(u64, u64)>,
    /// Revision of the store after that entry.
    pub revision: i64,
}

impl Applied {
    /// Encodes the payload of [`state::APPLIED`].
    pub fn encode(self) -> Vec<u8> {
        let mut out = self.revision.to_be_bytes().to_vec();
        if let Some((term, index)) = self.log {
            out.extend_from_slice(&term.to_be_bytes());
            out.extend_from_slice(&index.to_be_bytes());
        }
        out
    }

    /// Decodes the payload; `None` if it is invalid.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (revision, log) = payload.split_first_chunk::<8>()?;
        let log = match log.split_first_chunk::<8>() {
            None if log.is_empty() => None,
            None => return None,
            Some((term, index)) => Some((u64::from_be_bytes(*term), u64::from_be_bytes(index.try_into().ok()?))),
        };
        Some(Applied { log, revision: i64::from_be_bytes(*revision) })
    }
}

/// Content of a Raft entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogKind {
    /// Empty; the first entry of a new leader.
    Blank = 0,
    Proposal = 1,
    /// A membership as JSON.
    Membership = 2,
}

/// A Raft entry on disk without its index, which is the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogRecord<'a> {
    pub term: u64,
    pub kind: LogKind,
    pub body: &'a [u8],
}

impl<'a> LogRecord<'a> {
    /// Encodes the record of `index` with its checksum.
    pub fn encode(&self, index: u64) -> Vec<u8> {
        let mut payload = Vec::with_capacity(9 + self.body.len());
        payload.extend_from_slice(&self.term.to_be_bytes());
        payload.push(self.kind as u8);
        payload.extend_from_slice(self.body);
        seal(RAFT_LOG, &index.to_be_bytes(), &payload)
    }

    /// Decodes the record of `index`.
    ///
    /// # Errors
    /// The record is corrupt.
    pub fn decode(index: u64, value: &'a [u8]) -> Result<Self, Corruption> {
        let key = index.to_be_bytes();
        let payload = unseal(RAFT_LOG, &key, value)?;
        let bad = || Corruption::new(RAFT_LOG, &key, "not a log record");
        let (term, rest) = payload.split_first_chunk::<8>().ok_or_else(bad)?;
        let (kind, body) = rest.split_first().ok_or_else(bad)?;
        let kind = match kind {
            0 => LogKind::Blank,
            1 => LogKind::Proposal,
            2 => LogKind::Membership,
            _ => return Err(bad()),
        };
        Ok(LogRecord { term: u64::from_be_bytes(*term), kind, body })
    }
}

/// Decodes an 8-byte big-endian number.
///
/// # Errors
/// The payload has another length.
pub(crate) fn decode_i64(family: &'static str, key: &[u8], payload: &[u8]) -> Result<i64, Corruption> {
    let bytes: [u8; 8] = payload.try_into().map_err(|_| Corruption::new(family, key, "not an 8-byte number"))?;
    Ok(i64::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flips_and_misplaced_values_are_reported() {
        let kv = KeyValue { key: "a".into(), value: "b".into(), mod_revision: 7, ..Default::default() };
        let revision = Revision { main: 7, sub: 1 };
        let value = encode_record(revision, false, &kv);
        assert_eq!(decode_record(revision, value.clone()), Ok((false, kv)));
        for place in 0..value.len() {
            let mut flipped = value.clone();
            flipped[place] ^= 1;
            assert!(decode_record(revision, flipped).is_err(), "byte {place}");
        }
        let error = decode_record(Revision { main: 8, sub: 1 }, value).unwrap_err();
        assert!(error.to_string().starts_with("corrupt record in column family mvcc, key 0x0000"), "{error}");
    }

    #[test]
    fn keys_sort_as_revisions() {
        let revisions = [(1, 9), (2, 0), (2, 1), (255, 0), (256, 0)].map(|(main, sub)| Revision { main, sub });
        let keys = revisions.map(Revision::key);
        assert!(keys.is_sorted());
        assert_eq!(keys.map(|k| Revision::from_key(&k).unwrap()), revisions);
        assert!(Revision::from_key(b"short").is_err());
    }

    #[test]
    fn applied_and_log_records_round_trip() {
        for applied in [Applied { log: None, revision: 1 }, Applied { log: Some((3, 9)), revision: 12 }] {
            assert_eq!(Applied::decode(&applied.encode()), Some(applied));
        }
        assert_eq!(Applied::decode(b"123456789"), None);
        let record = LogRecord { term: 4, kind: LogKind::Membership, body: b"{}" };
        assert_eq!(LogRecord::decode(11, &record.encode(11)), Ok(record));
        assert!(LogRecord::decode(12, &record.encode(11)).is_err());
    }
}
