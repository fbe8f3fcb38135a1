//! Verifies the handshake signature by which a peer proves that it holds the private key of its certificate.
//!
//! rustls has functions for this, but they cannot parse X.509 version 1 certificates.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::{DigitallySignedStruct, Error};

use crate::verify::Certificate;
use crate::verify::signature::{ALGORITHMS, check_key_size, check_with};

pub fn tls12(message: &[u8], leaf: &[u8], signed: &DigitallySignedStruct) -> Result<HandshakeSignatureValid, Error> {
    let of_scheme = ALGORITHMS.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    let algorithms = of_scheme.flat_map(|(_, algorithms)| algorithms.iter().copied());
    check_with(Certificate::parse(leaf)?.x509.public_key(), algorithms, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}

pub fn tls13(message: &[u8], leaf: &[u8], signed: &DigitallySignedStruct) -> Result<HandshakeSignatureValid, Error> {
    let leaf = Certificate::parse(leaf)?;
    let key = leaf.x509.public_key();
    check_key_size(key)?;
    verify_tls13_signature_with_raw_key(message, &key.raw.into(), signed, &ALGORITHMS)
}
