//! Turns the `path` of an `httpGet` into the target of a request, as upstream does with Go's `net/url`. A browser's
//! rules would differ: they resolve dots and backslashes, and escape other characters.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

/// A path without these characters is sent as it is.
const INVALID: &str = " \"#<>?\\^`{|}";
/// Any other is decoded and then encoded with this set.
const ESCAPED: &AsciiSet = &UNSENDABLE
    .add(b'!')
    .add(b'#')
    .add(b'%')
    .add(b'\'')
    .add(b'(')
    .add(b')')
    .add(b'*')
    .add(b'?')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
/// Upstream sends a query verbatim, even where that makes the request invalid.
const UNSENDABLE: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');

pub fn of(text: &str) -> String {
    let reference = text.split('#').next().unwrap_or_default();
    let (path, query) = reference.split_at(reference.find('?').unwrap_or(reference.len()));
    let path = without_origin(path);
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let query = percent_encode(query.as_bytes(), UNSENDABLE);
    let target = if text.contains(|c: char| c.is_ascii_control()) || !path.split('%').skip(1).all(is_escape) {
        // What is no URL is taken as a path from beginning to end.
        percent_encode(text.as_bytes(), ESCAPED).to_string()
    } else if path.is_ascii() && !path.contains(|c| INVALID.contains(c)) {
        format!("{path}{query}")
    } else {
        format!("{}{query}", percent_encode(&percent_decode_str(path).collect::<Vec<_>>(), ESCAPED))
    };
    if target.starts_with('/') { target } else { format!("/{target}") }
}

/// Drops a scheme and a host, for which the action has fields of their own.
fn without_origin(reference: &str) -> &str {
    let authority = match reference.split_once("//") {
        Some(("", rest)) if !rest.starts_with('/') => rest,
        Some((scheme, rest)) if scheme.ends_with(':') && !scheme.contains('/') => rest,
        _ => return reference,
    };
    authority.find('/').map_or("", |start| &authority[start..])
}

#[cfg(test)]
mod tests {
    #[test]
    fn targets_are_upstreams() {
        for (path, expected) in [
            ("", "/"),
            ("ready?a=b", "/ready?a=b"),
            ("?only=query", "/?only=query"),
            ("/dots/../a/./b//c", "/dots/../a/./b//c"),
            ("/query?a='b'&c=%20+|[]#fragment", "/query?a='b'&c=%20+|[]"),
            ("/query?a b", "/query?a%20b"),
            ("/a%2Fb/(c)*[d]!'", "/a%2Fb/(c)*[d]!'"),
            ("/a%2Fb/(c) |\\ä", "/a/b/%28c%29%20%7C%5C%C3%A4"),
            ("/100%?a", "/100%25%3Fa"),
            ("/a\r\nb", "/a%0D%0Ab"),
            ("http://example.com/absolute", "/absolute"),
            ("//host/relative", "/relative"),
            ("///three", "///three"),
            ("/go/http://there", "/go/http://there"),
        ] {
            assert_eq!(super::of(path), expected, "{path}");
        }
    }
}
