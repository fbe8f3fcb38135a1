//! The UUID and MAC addresses that a BMC reports for its server. Callers compare them with a machine's, to make sure
//! that they control the right server.

use uuid::Uuid;

/// The values that firmware reports if the manufacturer has set no UUID. The last value is the default of AMI's
/// firmware.
const PLACEHOLDERS: [u128; 3] = [0, u128::MAX, 0x0300_0200_0400_0500_0006_0007_0008_0009];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The system's UUID in lower case, once in each byte order that BMCs use. Empty if the UUID is missing or a
    /// placeholder.
    pub uuids: Vec<String>,
    /// The MAC addresses of the server's NICs, in lower case with colons. Redfish may list only some, and IPMI lists
    /// none.
    pub macs: Vec<String>,
}

/// Formats a UUID in the byte orders of RFC 9562, SMBIOS and IPMI, because a BMC's response does not say which one it
/// uses. Returns nothing for a placeholder.
pub fn byte_orders(bytes: [u8; 16]) -> Vec<String> {
    let orders = [Uuid::from_bytes(bytes), Uuid::from_bytes_le(bytes), Uuid::from_u128(u128::from_le_bytes(bytes))];
    if orders.iter().any(|uuid| PLACEHOLDERS.contains(&uuid.as_u128())) {
        return Vec::new();
    }
    orders.iter().map(Uuid::to_string).collect()
}

/// Parses a MAC address with colons, dashes or no separators. The placeholders of all zeros and all ones give `None`.
pub fn mac(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    hex::decode_to_slice(hex_digits(text, 12)?, &mut mac).ok()?;
    (mac != [0; 6] && mac != [0xff; 6]).then_some(mac)
}

/// Removes separators and converts to lower case. Returns `None` unless exactly `count` hexadecimal digits remain.
pub fn hex_digits(text: &str, count: usize) -> Option<String> {
    let digits = text.replace([':', '-'], "").to_ascii_lowercase();
    (digits.len() == count && digits.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(digits)
}
