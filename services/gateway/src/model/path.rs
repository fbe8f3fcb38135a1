//! Normalizes URL paths before they are compared with routes, so that `/open/../closed` does not match `/open`.

use std::borrow::Cow;

use http::Uri;
use percent_encoding::percent_decode_str;

/// Decodes the characters that need no escape, resolves `.` and `..` and merges slashes (RFC 3986, section 6.2.2).
pub fn normalize(path: &str) -> Cow<'_, str> {
    if is_plain(path) {
        return Cow::Borrowed(path);
    }
    Cow::Owned(String::from_utf8_lossy(&remove_dot_segments(decode_unreserved(path).as_bytes())).into_owned())
}

/// Like [`normalize`], but decodes all escapes, even that of a slash. This is nginx's `$uri`.
pub fn decode(path: &str) -> Cow<'_, [u8]> {
    if is_plain(path) {
        return Cow::Borrowed(path.as_bytes());
    }
    Cow::Owned(remove_dot_segments(&percent_decode_str(path).collect::<Vec<u8>>()))
}

/// Returns a decoded path as it is seen by servers that drop `;parameters` or treat a backslash as a slash. Returns
/// `None` if the path contains neither character.
pub fn alternate_interpretation(path: &str) -> Option<String> {
    if !path.contains(';') && !path.contains('\\') {
        return None;
    }
    let segments: Vec<&str> = path.split(['/', '\\']).filter_map(|segment| segment.split(';').next()).collect();
    String::from_utf8(remove_dot_segments(segments.join("/").as_bytes())).ok()
}

/// True if a path has no escape, no `//` and no `/.`, and so needs no normalization.
fn is_plain(path: &str) -> bool {
    path.as_bytes().windows(2).all(|pair| !matches!(pair, [b'%', _] | [b'/', b'/' | b'.']))
}

/// Resolves `.` and `..`, and merges repeated slashes.
fn remove_dot_segments(path: &[u8]) -> Vec<u8> {
    let split = || path.split(|byte| *byte == b'/');
    let mut segments = Vec::new();
    for segment in split() {
        match segment {
            b"" | b"." => {}
            b".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    // Keep the trailing slash of a path that ends in a directory.
    if matches!(split().next_back(), Some(b"" | b"." | b"..")) {
        segments.push(b"");
    }
    [b"/", &segments.join(&b'/')[..]].concat()
}

/// True if some server would find a `..` segment. Some servers treat `%2F` or a backslash as a slash, and some end a
/// segment at a semicolon.
pub fn has_dot_segments(path: &str) -> bool {
    if !path.bytes().any(|byte| matches!(byte, b'.' | b'%')) {
        return false;
    }
    let decoded: Cow<'_, [u8]> = percent_decode_str(path).into();
    let mut segments = decoded.split(|byte| matches!(byte, b'/' | b'\\'));
    segments.any(|segment| matches!(segment, [b'.', b'.'] | [b'.', b'.', b';', ..]))
}

/// Returns a request's target with its path normalized, or `None` if the normalized path still [`has_dot_segments`].
pub fn resolve(target: &Uri) -> Option<Uri> {
    let normal = normalize(target.path());
    if has_dot_segments(&normal) {
        return None;
    }
    let (mark, query) = target.query().map_or(("", ""), |query| ("?", query));
    Uri::try_from(format!("{normal}{mark}{query}")).ok()
}

/// Decodes the escapes of letters, digits and `-._~`, and converts all other escapes to upper case.
fn decode_unreserved(path: &str) -> String {
    let mut pieces = path.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let digits = digits.unwrap_or_default();
        match u8::from_str_radix(digits, 16) {
            Ok(byte) if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => decoded.push(char::from(byte)),
            Ok(_) => decoded.extend(["%", &digits.to_ascii_uppercase()]),
            // A stray percent sign must not form a new escape with the decoded characters after it.
            Err(_) => decoded.push_str("%25"),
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
            // A percent sign that starts no valid escape is itself escaped.
            ("/100%/%+1/%é", "/100%25/%25+1/%25é"),
            // `%34%31` decodes to `41`, which must not join the first percent sign to form the escape `%41`.
            ("/%%34%31", "/%2541"),
            ("/.well-known/x", "/.well-known/x"),
        ] {
            assert_eq!(super::normalize(path), normal, "{path}");
        }
    }

    #[test]
    fn every_spelling_of_the_parent_is_found() {
        for path in ["/a/..", "/a/%2e./b", "/a/..%2Fb", "/a%5C..%5Cb", "/a/..;v/b"] {
            assert!(super::has_dot_segments(path), "{path}");
        }
        for path in ["/", "/a..b", "/a/.../b", "/a%2Fb", "/a/./b;v"] {
            assert!(!super::has_dot_segments(path), "{path}");
        }
    }

    #[test]
    fn fuzz_path_normalization() {
        // The closure runs on two seeds and 5000 mutations of them. It returns whether the input was accepted. The
        // seeds must be accepted, but their mutations need not be.
        fuzzing::check_text(5000, &["a/./b/../%7ec//d%2Fe;v=1/", "a/%2e%2E/b%5Cc"], |rest| {
            let path = format!("/{rest}");
            let normal = super::normalize(&path);
            assert!(normal.split('/').all(|segment| segment != ".."));
            assert!(super::decode(&path).split(|byte| *byte == b'/').all(|segment| segment != b".."));
            path.parse().is_ok_and(|target| super::resolve(&target).is_some())
        });
    }
}
