//! Sets the `X-Forwarded-*` headers and their relatives, which tell a backend where a request comes from. They are the
//! same as in ingress-nginx's `nginx.tmpl`.
//!
//! A client can forge these headers, so the values that it sends are replaced.

use http::{HeaderMap, HeaderName, HeaderValue};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Pairs of a header that the gateway overwrites, and the header in which the client's original value is forwarded.
static ORIGINALS: [(HeaderName, HeaderName); 2] = [
    (FORWARDED_FOR, HeaderName::from_static("x-original-forwarded-for")),
    (FORWARDED_HOST, HeaderName::from_static("x-original-forwarded-host")),
];
/// The headers that [`set_forwarded`] sets. The array `values` in that function has the same order.
static FORWARDED: [HeaderName; 7] = [
    FORWARDED_FOR,
    HeaderName::from_static("x-real-ip"),
    FORWARDED_HOST,
    HeaderName::from_static("x-forwarded-port"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-forwarded-scheme"),
    HeaderName::from_static("x-scheme"),
];

/// True if a backend might assume that the gateway has set this header. Some servers read an underscore as a dash, so
/// those spellings count too.
pub fn is_forwarding_header(name: &HeaderName) -> bool {
    match name.as_str().as_bytes() {
        [b'x', b'-' | b'_', rest @ ..] => {
            rest.starts_with(b"forwarded")
                || rest.starts_with(b"original-forwarded-")
                || matches!(rest, b"real-ip" | b"real_ip" | b"scheme")
        }
        // CGI turns `Proxy` into the variable HTTP_PROXY, with which a client could redirect the backend's own
        // requests.
        other => matches!(other, b"forwarded" | b"proxy"),
    }
}

/// Replaces the client's forwarding headers with the true values, and returns the headers that were removed. The tuple
/// holds the client's address and the port that it connected to.
pub fn set_forwarded(
    headers: &mut HeaderMap,
    authority: &HeaderValue,
    (address, port): &(HeaderValue, HeaderValue),
    is_tls: bool,
) -> HeaderMap {
    let client_headers = headers.iter().filter(|(name, _)| is_forwarding_header(name));
    let client_headers: HeaderMap = client_headers.map(|(name, value)| (name.clone(), value.clone())).collect();
    for name in client_headers.keys() {
        headers.remove(name);
    }
    for (name, original) in &ORIGINALS {
        let lines: Vec<&[u8]> = client_headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        if !lines.is_empty()
            && let Ok(joined) = HeaderValue::from_bytes(&lines.join(&b", "[..]))
        {
            headers.insert(original, joined);
        }
    }
    let scheme =
        if is_tls { const { HeaderValue::from_static("https") } } else { const { HeaderValue::from_static("http") } };
    let values = [
        address,   // x-forwarded-for
        address,   // x-real-ip
        authority, // x-forwarded-host
        port,      // x-forwarded-port
        &scheme,   // x-forwarded-proto
        &scheme,   // x-forwarded-scheme
        &scheme,   // x-scheme
    ];
    for (name, value) in FORWARDED.iter().zip(values) {
        headers.insert(name, value.clone());
    }
    if headers.get(REQUEST_ID).is_none_or(HeaderValue::is_empty)
        && let Ok(id) = HeaderValue::try_from(format!("{:032x}", rand::random::<u128>()))
    {
        headers.insert(REQUEST_ID, id);
    }
    client_headers
}

/// Puts back the client's forwarding headers that ingress-nginx passes through, such as `X-Forwarded-Prefix`.
pub fn restore(headers: &mut HeaderMap, client_headers: &HeaderMap) {
    for (name, value) in client_headers {
        if name.as_str().starts_with("x-forwarded-") && !FORWARDED.contains(name) {
            headers.append(name, value.clone());
        }
    }
}
