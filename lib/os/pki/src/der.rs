//! A minimal reader and writer of DER, for the few places where x509-parser or rcgen would lose information.

use x509_parser::asn1_rs::{Any, FromDer as _};

pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OID: u8 = 0x06;
pub const UTF8_STRING: u8 = 0x0c;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;

pub struct Element<'a> {
    pub tag: u8,
    pub content: &'a [u8],
    /// Tag, length and content together.
    pub raw: &'a [u8],
}

/// Splits bytes into elements. Returns `None` if anything is left over.
pub fn elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut found = Vec::new();
    while let Some(&tag) = bytes.first() {
        let (rest, any) = Any::from_der(bytes).ok()?;
        found.push(Element { tag, content: any.data, raw: &bytes[..bytes.len() - rest.len()] });
        bytes = rest;
    }
    Some(found)
}

/// Returns the members of a SEQUENCE, or `None` unless `bytes` is exactly one SEQUENCE.
pub fn sequence(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let [Element { tag: SEQUENCE, content, .. }] = elements(bytes)?[..] else { return None };
    elements(content)
}

/// Encodes a DER element.
pub fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut encoded = vec![tag];
    if content.len() < 0x80 {
        // The short form: a length below 128 takes one byte.
        encoded.push(content.len() as u8);
    } else {
        // The long form: one byte with the high bit set and the number of length bytes, then the length without leading
        // zeros.
        let length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
        encoded.push(0x80 | length.len() as u8);
        encoded.extend(length);
    }
    encoded.extend(content);
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn der_lengths_are_minimal() {
        // Each row has the size of the content, and the expected header: the tag 4 (OCTET STRING) and the encoded
        // length.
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
