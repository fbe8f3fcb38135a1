//! The backup of a cluster's machine configurations, which lies in the bucket beside the snapshots of the store.
//!
//! This crate owns the format and the names of these objects. It must never perform I/O. Start reading at [`Backup`].
//!
//! # Format
//! A backup is a JSON object with one [`Entry`] for each machine. Each entry is encrypted separately with
//! [age](https://age-encryption.org/v1), so that the control plane can keep the entry of a machine that is switched off
//! without being able to read it. Only the [`PrivateKey`] in the owner's recovery file opens an entry.
//!
//! An age file does not reveal its recipient. Workers and the bucket never learn the [`PublicKey`], so whoever controls
//! them cannot write an entry that the recovery file opens.

mod backup;
mod keys;
mod names;

pub use backup::{Backup, Entry, Error, MAX_BYTES, Machine};
pub use keys::{InvalidKey, PrivateKey, PublicKey};
pub use names::{name, snapshot_name, snapshot_times, times};
