//! The keys of encrypted disks: [`luks`] stores a volume's key so that any one of several secrets can unlock it,
//! [`tpm`] seals a secret in a TPM, and [`tang`] binds a secret to a key server.
//!
//! This crate owns these formats and protocols. It must never open a device or a connection, do curve arithmetic
//! itself, or put key material on the heap outside a [`Secret`]. Start reading at [`luks::format`];
//! `docs/security/disk-encryption.md` describes the threat model.

pub mod luks;
mod secret;
pub mod tang;
#[cfg(test)]
mod testing;
pub mod tpm;

pub use secret::{Secret, wiping_stack};
