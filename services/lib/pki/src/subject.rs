//! Certificate subjects with several organizations. rcgen writes only one attribute of each type, so its certificate is
//! a draft: this module replaces the subject and signs again.

use rcgen::{KeyPair, SigningKey as _};
use x509_parser::asn1_rs::Header;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::x509::AlgorithmIdentifier;

use crate::Error;

/// Tags of the DER types used here.
const BIT_STRING: u8 = 0x03;
const UTF8_STRING: u8 = 0x0c;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// DER-encoded OIDs of the subject attributes.
const COMMON_NAME: [u8; 5] = [6, 3, 0x55, 4, 3];
const ORGANIZATION: [u8; 5] = [6, 3, 0x55, 4, 10];

/// Replaces the subject of a certificate and signs it with `key`, the issuer's. Input and output are DER.
pub fn replaced(draft: &[u8], common_name: &str, organizations: &[String], key: &KeyPair) -> Result<Vec<u8>, Error> {
    let bad = |e: &dyn std::fmt::Display| Error::Certificate(e.to_string());
    let (_, certificate) = X509Certificate::from_der(draft).map_err(|e| bad(&e))?;
    let unsigned = certificate.tbs_certificate.as_ref();
    let (fields, _) = Header::from_der(unsigned).map_err(|e| bad(&e))?;
    let old = certificate.tbs_certificate.subject.as_raw();
    let (before, rest) = fields.split_at(old.as_ptr().addr() - fields.as_ptr().addr());
    let new = subject(common_name, organizations);

    let (parts, _) = Header::from_der(draft).map_err(|e| bad(&e))?;
    let after = &parts[unsigned.len()..];
    let (signature, _) = AlgorithmIdentifier::from_der(after).map_err(|e| bad(&e))?;
    let algorithm = &after[..after.len() - signature.len()];

    let unsigned = element(SEQUENCE, &[before, &new, &rest[old.len()..]]);
    let signature = element(BIT_STRING, &[&[0], &key.sign(&unsigned)?]);
    Ok(element(SEQUENCE, &[&unsigned, algorithm, &signature]))
}

fn subject(common_name: &str, organizations: &[String]) -> Vec<u8> {
    let name = |kind: &[u8], text: &str| {
        let pair = element(SEQUENCE, &[kind, &element(UTF8_STRING, &[text.as_bytes()])]);
        element(SET, &[&pair])
    };
    let mut names: Vec<u8> = organizations.iter().flat_map(|organization| name(&ORGANIZATION, organization)).collect();
    if !common_name.is_empty() {
        names.extend(name(&COMMON_NAME, common_name));
    }
    element(SEQUENCE, &[&names])
}

/// Encodes a DER element.
fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut length = content.len().to_be_bytes().to_vec();
    length.drain(..length.iter().take(length.len() - 1).take_while(|byte| **byte == 0).count());
    if content.len() >= 0x80 {
        length.insert(0, 0x80 | length.len() as u8);
    }
    [vec![tag], length, content].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn der_lengths_are_minimal() {
        for (size, head) in [
            (0, &[4, 0][..]),
            (127, &[4, 127]),
            (128, &[4, 0x81, 128]),
            (255, &[4, 0x81, 255]),
            (256, &[4, 0x82, 1, 0]),
            (70_000, &[4, 0x83, 1, 0x11, 0x70]),
        ] {
            let written = element(4, &[&vec![7; size]]);
            assert_eq!((&written[..head.len()], written.len()), (head, head.len() + size));
        }
    }
}
