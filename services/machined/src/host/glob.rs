//! The patterns with which a configuration selects disks and NICs.

/// Matches a pattern in which `*` stands for any text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(text) = text.strip_prefix(prefix) else { return false };
    let Some(mut remaining) = text.strip_suffix(suffix) else { return false };
    // The parts between the stars must appear in order in the remaining text.
    for part in middle.split('*') {
        let Some((_, after_part)) = remaining.split_once(part) else { return false };
        remaining = after_part;
    }
    true
}

#[cfg(test)]
mod tests {
    #[test]
    fn stars_match_any_text() {
        for (pattern, text, expected) in [
            ("igb", "igb", true),
            ("igb", "igbvf", false),
            ("*", "", true),
            ("mlx*_core", "mlx5_core", true),
            ("ab*ba", "aba", false),
            ("*:03:*.1", "0000:03:00.1", true),
            ("*:03:*.1", "0000:04:00.1", false),
            ("*b*a*", "ab", false),
        ] {
            assert_eq!(super::matches(pattern, text), expected, "{pattern} {text}");
        }
    }
}
