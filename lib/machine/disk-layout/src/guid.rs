//! Globally unique identifiers as UEFI stores them.

use std::fmt;

/// A GUID whose hexadecimal digits are in the order of its text form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guid(pub u128);

impl Guid {
    /// Makes a version 4 GUID from random bits.
    pub fn from_random(bits: u128) -> Guid {
        Guid(bits & !(0xF << 76 | 0x3 << 62) | 0x4 << 76 | 0x2 << 62)
    }

    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Guid {
        Guid(u128::from_be_bytes(swap_fields(bytes)))
    }

    /// Returns the stored form, in which the first three fields are little-endian.
    pub fn to_bytes(self) -> [u8; 16] {
        swap_fields(self.0.to_be_bytes())
    }
}

fn swap_fields(mut bytes: [u8; 16]) -> [u8; 16] {
    for field in [0..4, 4..6, 6..8] {
        bytes[field].reverse();
    }
    bytes
}

impl fmt::Display for Guid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = format!("{:032x}", self.0);
        write!(f, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}
