//! Domain names in two forms: as on the wire, and as text in lower case without the final dot, where the root is "".

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub const BYTES_MAX: usize = 255;
const LABEL_MAX: usize = 63;
/// The two high bits, which mark a compression pointer.
pub const POINTER: u16 = 0xc000;

/// Measures the uncompressed name at the start of `bytes`.
pub fn length(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    while at < BYTES_MAX {
        match usize::from(*bytes.get(at)?) {
            0 => return Some(at + 1),
            label @ 1..=LABEL_MAX => at += label + 1,
            _ => return None,
        }
    }
    None
}

/// Converts a valid name to text. Dots within a label and unprintable bytes become `?`, which no name of ours has.
pub fn text<'b>(wire: &[u8], buffer: &'b mut [u8; BYTES_MAX]) -> &'b str {
    let inner = wire.get(1..wire.len().saturating_sub(1)).unwrap_or_default();
    let mut dot = usize::from(wire.first().copied().unwrap_or(0));
    for (at, (byte, out)) in inner.iter().zip(buffer.iter_mut()).enumerate() {
        *out = if at == dot {
            dot += usize::from(*byte) + 1;
            b'.'
        } else if byte.is_ascii_graphic() && *byte != b'.' {
            byte.to_ascii_lowercase()
        } else {
            b'?'
        };
    }
    std::str::from_utf8(&buffer[..inner.len().min(BYTES_MAX)]).unwrap_or_default()
}

/// Appends a text whose labels are known to be valid, as a name.
pub fn put(out: &mut Vec<u8>, text: &str) {
    for label in text.split_terminator('.') {
        out.push(label.len() as u8);
        out.extend_from_slice(label.as_bytes());
    }
    out.push(0);
}

/// Converts a text to a name. `None` unless it has labels of letters, digits, `-`, `_` and `/` (RFC 2317) only.
pub fn encode(text: &str) -> Option<Vec<u8>> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/".contains(&byte);
    let is_label = |label: &str| (1..=LABEL_MAX).contains(&label.len()) && label.bytes().all(is_allowed);
    if !(text.is_empty() || text.len() + 2 <= BYTES_MAX && text.split('.').all(is_label)) {
        return None;
    }
    let mut wire = Vec::with_capacity(text.len() + 2);
    put(&mut wire, text);
    Some(wire)
}

/// Appends the name at an offset of a message without compression, and returns the offset behind it.
pub fn decompress(message: &[u8], mut at: usize, out: &mut Vec<u8>) -> Option<usize> {
    let start = out.len();
    let mut end = None;
    // Each iteration reads a label or a pointer, so this bound also ends a loop of pointers.
    for _ in 0..BYTES_MAX {
        match usize::from(*message.get(at)?) {
            0 => {
                out.push(0);
                return (out.len() - start <= BYTES_MAX).then_some(end.unwrap_or(at + 1));
            }
            label @ 1..=LABEL_MAX => {
                out.extend_from_slice(message.get(at..=at + label)?);
                at += label + 1;
            }
            _ => {
                end.get_or_insert(at + 2);
                at = usize::from(super::read_u16(message, at)?.checked_sub(POINTER)?);
            }
        }
    }
    None
}

/// Iterates over a text and all names above it, ending with the root.
pub fn ancestors(text: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(text), |name| {
        (!name.is_empty()).then(|| name.split_once('.').map_or("", |(_, parent)| parent))
    })
}

/// Returns the part of a text below a zone: "" for the apex, and `None` for a name outside the zone.
pub fn below<'a>(text: &'a str, zone: &str) -> Option<&'a str> {
    let rest = text.strip_suffix(zone)?;
    if rest.is_empty() || zone.is_empty() { Some(rest) } else { rest.strip_suffix('.') }
}

/// Parses a complete in-addr.arpa or ip6.arpa name.
pub fn reverse(text: &str) -> Option<IpAddr> {
    if let Some(octets) = text.strip_suffix(".in-addr.arpa") {
        let backwards: Ipv4Addr = octets.parse().ok()?;
        return Some(Ipv4Addr::from_bits(backwards.to_bits().swap_bytes()).into());
    }
    let nibbles = text.strip_suffix(".ip6.arpa").filter(|nibbles| nibbles.len() == 63)?;
    let nibble = |label: &str| u128::from_str_radix(label, 16).ok().filter(|_| label.len() == 1);
    let bits = nibbles.rsplit('.').try_fold(0, |bits: u128, label| Some(bits << 4 | nibble(label)?))?;
    Some(Ipv6Addr::from_bits(bits).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_lower_case_and_unambiguous() {
        for (wire, expected) in [(&b"\0"[..], ""), (b"\x01A\x02bC\0", "a.bc"), (b"\x03a.b\x02\xff \0", "a?b.??")] {
            assert_eq!((length(wire), text(wire, &mut [0; BYTES_MAX])), (Some(wire.len()), expected));
        }
    }

    #[test]
    fn only_valid_texts_are_encoded() {
        let longest = ["a".repeat(63), "b".repeat(63), "c".repeat(63), "d".repeat(61)].join(".");
        for good in ["", "a", "_http._tcp.a-b", &longest] {
            let wire = encode(good).unwrap();
            assert_eq!((length(&wire), text(&wire, &mut [0; BYTES_MAX])), (Some(wire.len()), good));
        }
        for bad in [".", "a.", "a..b", "a b", "*.a", &"a".repeat(64), &(longest.clone() + "d")] {
            assert_eq!(encode(bad), None, "{bad}");
        }
    }

    #[test]
    fn pointers_are_followed_but_not_forever() {
        let mut name = Vec::new();
        assert_eq!(decompress(b"\x01b\0\x01a\xc0\0", 3, &mut name), Some(7));
        assert_eq!(name, b"\x01a\x01b\0");
        for bad in [&b"\xc0\0"[..], b"\x01a\xc0\0", b"\x01", b"\x40\0", b"\xc0\x09"] {
            assert_eq!(decompress(bad, 0, &mut Vec::new()), None);
        }
    }

    #[test]
    fn zones_end_at_labels() {
        assert_eq!(ancestors("a.b").collect::<Vec<_>>(), ["a.b", "b", ""]);
        let found = [("a.b", "b"), ("b", "b"), ("ab", "b"), ("a.b", "")].map(|(name, zone)| below(name, zone));
        assert_eq!(found, [Some("a"), Some(""), None, Some("a.b")]);
    }
}
