//! Validates and rewrites the headers that a proxy must not forward unchanged, such as `Host`, the hop-by-hop headers
//! and the body's framing. The *head* of a message is its start line and its headers. Nothing here does I/O.

use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version};

use super::origin;

/// The maximum size of the head of a request or a response, in bytes.
pub const MAX_HEAD_BYTES: usize = 64 << 10;
/// The maximum number of header lines in a head.
pub const MAX_HEADER_LINES: usize = 256;

/// Estimates the bytes that headers take in memory.
pub fn size(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| size_of::<(HeaderName, HeaderValue)>() + name.as_str().len() + value.len()).sum()
}

/// Estimates the bytes that the whole head of a request takes in memory.
pub fn head_size(head: &Parts) -> usize {
    size(&head.headers) + head.uri.path_and_query().map_or(0, |target| target.as_str().len())
}

/// Checks a request's head, and returns its *authority*: the host and optional port (RFC 9112, section 3.2).
///
/// # Errors
/// The status and text for CONNECT, a target without a path, or a Host that is missing, repeated or malformed.
pub fn authority(head: &Parts) -> Result<HeaderValue, (StatusCode, &'static str)> {
    let bad = |text| (StatusCode::BAD_REQUEST, text);
    if head.method == Method::CONNECT {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported"));
    }
    if !head.uri.path().starts_with('/') {
        return Err(bad("the request has no path"));
    }
    let mut hosts = head.headers.get_all(HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() || (host.is_none() && head.version == Version::HTTP_11) {
        return Err(bad("the request must have exactly one Host header"));
    }
    // The authority of HTTP/2, or of an absolute target, takes precedence over the header.
    let from_uri = head.uri.authority().and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
    match from_uri.or_else(|| host.cloned()) {
        Some(authority) if is_authority(authority.as_bytes()) => Ok(authority),
        // HTTP/1.0 health checks often name no host. Like ingress-nginx, send `_`, the name of nginx's default server.
        None if head.version == Version::HTTP_10 => Ok(HeaderValue::from_static("_")),
        _ => Err(bad("the request has no valid host")),
    }
}

/// Accepts `NAME` or `[IPV6_ADDRESS]`, each with an optional port. Anything else is refused, because a backend might
/// parse a different host from it than the gateway does.
fn is_authority(text: &[u8]) -> bool {
    let (host, port) = split_port(text);
    let is_host = match host {
        [b'[', address @ .., b']'] => address.iter().all(|byte| byte.is_ascii_hexdigit() || b":.".contains(byte)),
        [] | [b'.', ..] => false,
        name => name.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')),
    };
    // DNS limits a name to 255 bytes. The first byte of `port` is the colon.
    is_host && host.len() <= 255 && port.iter().skip(1).all(u8::is_ascii_digit)
}

/// Splits an authority into the host and `:PORT`. The second part is empty if there is no port.
fn split_port(authority: &[u8]) -> (&[u8], &[u8]) {
    // If a `]` follows the last colon, that colon is part of an IPv6 address.
    let host_length = match authority.iter().rposition(|byte| matches!(byte, b':' | b']')) {
        Some(at) if authority[at] == b':' => at,
        _ => authority.len(),
    };
    authority.split_at(host_length)
}

/// Returns the host of a checked authority, without port and final dot.
pub fn host(authority: &HeaderValue) -> &str {
    std::str::from_utf8(split_port(authority.as_bytes()).0).unwrap_or_default().trim_end_matches('.')
}

/// Iterates over the elements of a header that is a list.
pub fn elements<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let values = headers.get_all(name).into_iter();
    values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// Returns whether the comma-separated header `name` contains `element`, ignoring case.
pub fn lists(headers: &HeaderMap, name: &HeaderName, element: &str) -> bool {
    elements(headers, name).any(|listed| listed.eq_ignore_ascii_case(element.as_bytes()))
}

pub fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(name.as_str(), "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade")
}

/// Removes the headers that apply to a single connection, including the headers that `Connection` lists.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named = elements(headers, &CONNECTION).filter_map(|name| HeaderName::from_bytes(name).ok());
    // `Connection` must not be able to remove the length, which would change the message's framing.
    let named = named.filter(|name| *name != CONTENT_LENGTH);
    let to_remove: Vec<HeaderName> = headers.keys().filter(|name| is_hop_by_hop(name)).cloned().chain(named).collect();
    for name in to_remove {
        headers.remove(name);
    }
}

fn remove_where(headers: &mut HeaderMap, should_remove: impl Fn(&HeaderName) -> bool) {
    let to_remove: Vec<HeaderName> = headers.keys().filter(|name| should_remove(name)).cloned().collect();
    for name in to_remove {
        headers.remove(name);
    }
}

/// Removes the request headers that nginx considers invalid: those whose name has anything but letters, digits and
/// dashes. A CGI backend could not tell `Remote_User` from `Remote-User`.
pub fn remove_invalid(headers: &mut HeaderMap) {
    remove_where(headers, |name| !name.as_str().bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'));
}

/// Removes the headers of a response that nginx keeps from clients (`proxy_hide_header`).
pub fn remove_hidden(headers: &mut HeaderMap) {
    remove_where(headers, |name| matches!(name.as_str(), "server" | "x-pad") || name.as_str().starts_with("x-accel-"));
}

/// Removes those trailers of a request that would be harmful if the backend merged them into the headers.
pub fn clean_trailers(trailers: &mut HeaderMap) {
    remove_where(trailers, |name| {
        is_hop_by_hop(name) || origin::is_forwarding_header(name) || matches!(name.as_str(), "content-length" | "host")
    });
}

/// Rewrites a client's request headers for the connection to a backend.
pub fn prepare(head: &mut Parts, authority: &HeaderValue) -> Result<(), (StatusCode, &'static str)> {
    let headers = &mut head.headers;
    if headers.keys().any(is_hop_by_hop) {
        if elements(headers, &TRANSFER_ENCODING).any(|coding| !coding.eq_ignore_ascii_case(b"chunked")) {
            return Err((StatusCode::NOT_IMPLEMENTED, "the only supported transfer coding is chunked"));
        }
        // Transfer-Encoding overrides Content-Length (RFC 9112, section 6.3).
        if headers.contains_key(TRANSFER_ENCODING) {
            headers.remove(CONTENT_LENGTH);
        }
        // `Upgrade` and `TE: trailers` are hop-by-hop, but the backend needs them, so they are set again below.
        let protocols = if head.version == Version::HTTP_11 { upgrade(headers) } else { None };
        let takes_trailers = lists(headers, &TE, "trailers");
        remove_hop_by_hop(headers);
        if takes_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }
        set_upgrade(headers, protocols);
    }
    // HTTP/2 may split the cookies into several headers, but HTTP/1.1 allows only one (RFC 9113, section 8.2.3).
    if head.version == Version::HTTP_2 && headers.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..])) {
            headers.insert(COOKIE, joined);
        }
    }
    if headers.get(HOST) != Some(authority) {
        headers.insert(HOST, authority.clone());
    }
    Ok(())
}

/// Returns the protocols in `Upgrade` that may be forwarded. Protocols that carry HTTP, such as h2c, are dropped,
/// because the requests inside them would bypass the gateway's routes.
pub fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let is_allowed = |protocol: &&[u8]| {
        let lower = protocol.to_ascii_lowercase();
        let mut words = lower.split(|byte| !byte.is_ascii_alphanumeric());
        !lower.is_empty() && !words.any(|word| matches!(word, b"h2c" | b"h2" | b"http" | b"tls"))
    };
    let protocols: Vec<&[u8]> = elements(headers, &UPGRADE).filter(is_allowed).collect();
    HeaderValue::from_bytes(&protocols.join(&b", "[..])).ok().filter(|joined| !joined.is_empty())
}

/// Adds the headers with which a request asks for another protocol, and a response grants it.
pub fn set_upgrade(headers: &mut HeaderMap, protocols: Option<HeaderValue>) {
    if let Some(protocols) = protocols {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocols);
    }
}

/// Reads Content-Length, if there is one. It must consist of digits, and repeated headers must be equal.
pub fn length(headers: &HeaderMap) -> Result<Option<u64>, InvalidLength> {
    let mut values = headers.get_all(CONTENT_LENGTH).iter();
    let Some(first) = values.next() else { return Ok(None) };
    let is_plain = first.as_bytes().iter().all(u8::is_ascii_digit) && values.all(|other| other == first);
    if !is_plain {
        return Err(InvalidLength);
    }
    let text = first.to_str().map_err(|_| InvalidLength)?;
    text.parse().map(Some).map_err(|_| InvalidLength)
}

/// A Content-Length that is malformed or ambiguous.
pub struct InvalidLength;

/// Appends header lines in the wire format of HTTP/1.1.
pub fn write(headers: &HeaderMap, output: &mut Vec<u8>) {
    for (name, value) in headers {
        output.extend_from_slice(name.as_str().as_bytes());
        output.extend_from_slice(b": ");
        output.extend_from_slice(value.as_bytes());
        output.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a head. Its first byte chooses the version, since HTTP/2 has no text form: `0` is HTTP/1.0, `1` is
    /// HTTP/1.1 and `2` is HTTP/2.
    fn parse(input: &[u8]) -> Option<Parts> {
        let (version, text) = input.split_first()?;
        let mut lines = [httparse::EMPTY_HEADER; MAX_HEADER_LINES];
        let mut request = httparse::Request::new(&mut lines);
        if !request.parse(text).ok()?.is_complete() {
            return None;
        }
        // The ASCII code of `0` is 48, a multiple of 3. The remainder also maps any mutated byte to a version.
        let version = [Version::HTTP_10, Version::HTTP_11, Version::HTTP_2][usize::from(*version % 3)];
        let mut builder = http::Request::builder().method(request.method?).uri(request.path?).version(version);
        for line in request.headers.iter() {
            builder = builder.header(line.name, line.value);
        }
        Some(builder.body(()).ok()?.into_parts().0)
    }

    #[test]
    fn fuzz_request_headers() {
        let seeds = [
            "0GET / HTTP/1.0\r\nX-Forwarded-For: a\r\nX-Forwarded-For: b\r\nX-Real-IP: c\r\nForwarded: for=d\r\n\r\n",
            "1GET / HTTP/1.1\r\nHost: a.test:80\r\nConnection: upgrade, host, x-real-ip\r\nUpgrade: h2c, ws\r\n\r\n",
            "1PUT / HTTP/1.1\r\nHost: [::1]\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\nTE: trailers\r\n\r\n",
            "2GET https://a.test/ HTTP/1.1\r\nHost: b.test\r\nCookie: a=1\r\nCookie: b=2\r\nProxy: c\r\n\r\n",
        ];
        let client_address = HeaderValue::from_static("192.0.2.1");
        let address_and_port = (client_address.clone(), HeaderValue::from_static("443"));
        // The closure returns false for an input that is rejected, and otherwise checks the forwarded headers.
        fuzzing::check(5000, &seeds, |input| {
            let Some(mut head) = parse(input) else { return false };
            let Ok(checked) = authority(&head) else { return false };
            // The authority has no delimiter with which a backend could split it differently.
            assert!(!checked.as_bytes().iter().any(|byte| b"/\\@?#, \t".contains(byte)));
            let is_chunked = head.headers.contains_key(TRANSFER_ENCODING);
            if prepare(&mut head, &checked).is_err() {
                return false;
            }
            let headers = &mut head.headers;
            let is_tls = true;
            origin::set_forwarded(headers, &checked, &address_and_port, is_tls);
            for name in ["transfer-encoding", "keep-alive", "proxy-connection", "forwarded", "proxy"] {
                assert!(!headers.contains_key(name), "{name}");
            }
            assert!(!(is_chunked && headers.contains_key(CONTENT_LENGTH)));
            assert!(!lists(headers, &UPGRADE, "h2c"));
            // Each of these headers occurs exactly once, with the gateway's value, whatever the client has sent.
            for (name, expected) in [
                ("host", &checked),
                ("x-forwarded-host", &checked),
                ("x-forwarded-for", &client_address),
                ("x-real-ip", &client_address),
            ] {
                assert_eq!(headers.get_all(name).iter().collect::<Vec<_>>(), [expected], "{name}");
            }
            true
        });
    }
}
