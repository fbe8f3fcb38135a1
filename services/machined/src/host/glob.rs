//! The patterns with which a configuration selects disks and NICs.

/// Matches a pattern in which `*` stands for any text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(text) = text.strip_prefix(prefix).and_then(|text| text.strip_suffix(suffix)) else { return false };
    // The parts between the stars must appear in order in the remaining text.
    middle.split('*').try_fold(text, |text, part| Some(text.split_once(part)?.1)).is_some()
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
