//! The keys of encrypted disks: [`luks`] keeps a volume's key under several secrets, [`tpm`] seals a secret in a TPM,
//! and [`tang`] binds one to a key server.
//!
//! Owns these formats and protocols. Must never open a device or a connection, do curve arithmetic itself, or put key
//! material on the heap outside a [`Secret`]. Start reading at [`luks::format`]; `docs/encryption.md` has the threats.

pub mod luks;
mod secret;
pub mod tang;
#[cfg(test)]
mod testing;
pub mod tpm;

pub use secret::{Secret, wiping_stack};
