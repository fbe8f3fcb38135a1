//! The form of a path that routes are compared with, so that `/open/../closed` does not pass for `/open`.

use std::borrow::Cow;

/// Decodes the characters that need no escape, resolves `.` and `..` and merges slashes (RFC 3986, section 6.2.2).
pub fn normalize(path: &str) -> Cow<'_, str> {
    let is_plain = path.as_bytes().windows(2).all(|pair| !matches!(pair, [b'%', _] | [b'/', b'/' | b'.']));
    if is_plain {
        return Cow::Borrowed(path);
    }
    let decoded = decode_unreserved(path);
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        segments.push("");
    }
    Cow::Owned(format!("/{}", segments.join("/")))
}

fn decode_unreserved(path: &str) -> String {
    let mut pieces = path.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let digits = digits.unwrap_or_default();
        match u8::from_str_radix(digits, 16) {
            Ok(byte) if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => decoded.push(char::from(byte)),
            _ => decoded.extend(["%", &digits.to_ascii_uppercase()]),
        }
        decoded.push_str(&piece[digits.len()..]);
    }
    decoded
}

#[cfg(test)]
mod tests {
    #[test]
    fn equivalent_paths_get_one_form() {
        for (path, normal) in [
            ("/", "/"),
            ("/a/b/", "/a/b/"),
            ("//a///b", "/a/b"),
            ("/a/./b/../c", "/a/c"),
            ("/a/b/..", "/a/"),
            ("/../..", "/"),
            ("/a/%2e%2E/b", "/b"),
            ("/%7euser/%41", "/~user/A"),
            ("/a%2fb%20", "/a%2Fb%20"),
            ("/100%/%+1/%é", "/100%/%+1/%é"),
            ("/.well-known/x", "/.well-known/x"),
        ] {
            assert_eq!(super::normalize(path), normal, "{path}");
        }
    }
}
