//! The regular expressions in Ingress paths and annotations. Users write them for nginx's PCRE, but the gateway matches
//! in linear time, so look-around and backreferences are not supported.

mod compiled;
mod throttle;

pub use compiled::{Pattern, PatternError, Patterns};
pub use throttle::Overloaded;

/// The characters that make a path a pattern. The dot is a metacharacter too, but is left out because it is common in
/// plain paths.
pub const METACHARACTERS: [char; 11] = ['(', ')', '[', '{', '*', '+', '?', '^', '$', '|', '\\'];

/// Returns a literal text with which every match of a regular expression or a glob starts.
pub fn literal_prefix(pattern: &str) -> &str {
    // The Kong Ingress controller marks a regular expression with the prefix `/~`.
    let pattern = pattern.strip_prefix("/~").unwrap_or(pattern);
    if has_outer_alternative(pattern) {
        return "";
    }
    let end = pattern.find(|c| c == '.' || METACHARACTERS.contains(&c)).unwrap_or(pattern.len());
    let (literal, rest) = pattern.split_at(end);
    if rest.starts_with(['*', '?', '{']) {
        // The quantifier can make the last character optional.
        let mut characters = literal.chars();
        characters.next_back();
        return characters.as_str();
    }
    literal
}

/// Looks for a `|` outside of all groups.
fn has_outer_alternative(pattern: &str) -> bool {
    let mut depth = 0;
    let mut is_in_class = false;
    let mut bytes = pattern.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            // Skip the escaped character.
            b'\\' => _ = bytes.next(),
            b'[' => is_in_class = true,
            b']' => is_in_class = false,
            b'(' if !is_in_class => depth += 1,
            b')' if !is_in_class => depth -= 1,
            b'|' if depth <= 0 => return true,
            _ => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_match_starts_with_the_literal_prefix() {
        for (pattern, start) in [
            ("/wp-(admin|login)", "/wp-"),
            ("/metrics.*", "/metrics"),
            ("/users?/x", "/user"),
            ("/admin/*", "/admin"),
            ("/~/admin/\\d+", "/admin/"),
            ("/a|/b", ""),
            // Neither a parenthesis in a class nor an escaped one opens a group.
            ("/a[(]\\(|/b", ""),
        ] {
            assert_eq!(super::literal_prefix(pattern), start, "{pattern}");
        }
    }
}
