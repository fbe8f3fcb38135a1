//! The shell-style patterns of module aliases, such as `pci:v00008086d000010D3sv*sd*bc*sc*i*`. Pure.

/// Matches a whole text against a pattern with `*`, `?` and `[0-9A]`. As in module names, `-` equals `_`.
pub fn matches(pattern: &str, text: &str) -> bool {
    let mut pattern = pattern.as_bytes();
    let mut text = text.as_bytes();
    // The pattern after the last `*`, and the text that this `*` has not consumed.
    let mut retry: Option<(&[u8], &[u8])> = None;
    while let [byte, rest @ ..] = text {
        if let [b'*', after @ ..] = pattern {
            pattern = after;
            retry = Some((pattern, text));
        } else if let Some(after) = consume(pattern, *byte) {
            (pattern, text) = (after, rest);
        } else if let Some((after, [_, shorter @ ..])) = retry {
            (pattern, text) = (after, shorter);
            retry = Some((pattern, text));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// Returns the rest of the pattern if its first element matches `byte`.
fn consume(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [b'[', rest @ ..] => {
            let end = rest.iter().position(|b| *b == b']')?;
            is_in_class(&rest[..end], byte).then_some(&rest[end + 1..])
        }
        [b'-' | b'_', rest @ ..] if matches!(byte, b'-' | b'_') => Some(rest),
        [first, rest @ ..] if *first == byte || *first == b'?' => Some(rest),
        _ => None,
    }
}

fn is_in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [low, b'-', high, rest @ ..] => (*low..=*high).contains(&byte) || is_in_class(rest, byte),
        [one, rest @ ..] => *one == byte || is_in_class(rest, byte),
        [] => false,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn aliases_match_as_in_the_shell() {
        let sata = "pci:v00008086d00002922sv00001AF4sd00001100bc01sc06i01";
        for (pattern, text, expected) in [
            ("pci:v*d*sv*sd*bc01sc06i01*", sata, true),
            ("pci:v*d*sv*sd*bc01sc08i02*", sata, false),
            ("acpi*:QEMU0002:*", "acpi:QEMU0002:", true),
            ("fs-nfs", "fs-nfs4", false),
            ("fs-nfs4", "fs-nfs", false),
            ("net-pf-10-proto-132", "net_pf_10_proto_132", true),
            ("mdio:0000??01", "mdio:00001001", true),
            ("usb:v0BDAd01[0-2A]*", "usb:v0BDAd01A9", true),
            ("usb:v0BDAd01[0-2A]*", "usb:v0BDAd0119", true),
            ("usb:v0BDAd01[0-2A]*", "usb:v0BDAd0139", false),
            ("a[bc", "ab", false),
            ("*", "", true),
        ] {
            assert_eq!(super::matches(pattern, text), expected, "{pattern} against {text}");
        }
    }
}
