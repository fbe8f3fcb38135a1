//! Incremental, encrypted backups of volume images in an S3 bucket. Start reading at [`Repository`].
//!
//! # Format
//! An image is divided into *segments* of 16 MiB, and each segment into *blocks* of 4 KiB. The bucket has these objects
//! below its prefix:
//!
//! | object | content |
//! |---|---|
//! | `packs/NODE/NAMESPACE/CLAIM/VOLUME/SEGMENT-RUN` | some blocks of one segment |
//! | `manifests/NODE/NAMESPACE/CLAIM/VOLUME/TIME` | the packs that make up one backup |
//! | `manifests/NODE/NAMESPACE/CLAIM/VOLUME/TIME.from.CLUSTER` | the backup's *origin*: its claim's template, in JSON |
//! | `manifests/NODE/NAMESPACE/CLAIM/VOLUME/TIME.pin` | nothing; the backup is not pruned while this object exists |
//!
//! SEGMENT and RUN have 8 and 16 hexadecimal digits. RUN is random for each attempt, so no name is used twice. The
//! manifest is written last, and a backup exists once its manifest does. Numbers are little-endian.
//!
//! - A **pack** has a byte for each block of its segment (0 absent, 1 data, 2 zeros), then the blocks of data in order.
//! - A **manifest** has the image's size (8 bytes) and format (1 byte: 0 ext4, 1 xfs, 2 block, 3 directory), then for
//!   each pack its segment (4 bytes), run (8 bytes) and stored size (4 bytes). The packs are ordered by segment, and
//!   then from old to new. A segment is restored by writing its packs over zeros in that order.
//! - Each object is stored as a version (1 byte, currently 1), the key's fingerprint (8 bytes), a salt (32 bytes), and
//!   one zstd frame. The frame is encrypted with AES-256-GCM, with a nonce of zeros and the 41 preceding bytes as
//!   associated data. The AES key is `HMAC(HMAC(encryption_key, "object"), salt + name)`, with SHA-256, so an
//!   object cannot be read under another name. The fingerprint is the start of `HMAC(encryption_key, "fingerprint")`.
//!   Names and sizes are not hidden.
//!
//! # Incremental backups
//! A backup reads all data of the image, and compares keyed hashes of its blocks with those in a local
//! index file, which takes 0.4 % of the data's size. The index is only a cache. An index record is used only if its
//! checksum is valid, and a pack is reused only if the bucket lists the pack with the expected size. All other data is
//! uploaded again. The same checks let a backup reuse the packs that an interrupted attempt has already uploaded.
//!
//! A segment has at most eight packs, and at least half of the blocks in each are still current. When a pack would
//! break one of these rules, its current blocks are uploaded again as part of the new pack.
//!
//! New objects are read back to verify them. Old packs are not read again, so damage that leaves their size unchanged
//! is only noticed by a restore.
//!
//! A backup needs memory for three segments, plus about 16 bytes for each pack of the volume.

mod back_up;
mod catalog;
mod error;
mod image;
mod index;
mod keys;
mod manifest;
mod pack;
mod prune;
mod repository;
mod restore;
mod retention;
mod segment;
#[cfg(test)]
mod tests;

pub use catalog::Origin;
pub use error::Error;
pub use manifest::About;
pub use repository::Repository;
pub use storage_api::catalog::Backup;
