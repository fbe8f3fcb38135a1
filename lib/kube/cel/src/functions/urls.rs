//! URLs, parsed as Go's `net/url` does: an absolute URL or an absolute path, without any normalization.
//!
//! Mirrors `URLs` in `k8s.io/apiserver/pkg/cel/library`.

use std::collections::BTreeMap;
use std::fmt::Write;

use apimachinery::strconv::quote;

use super::CostClass::{Transform, Unit};
use super::{EvalResult, Row, fail, no_such_overload, owned};
use crate::error::RunError;
use crate::value::{Map, Opaque, Url, Value};

pub const ROWS: &[Row] = &[
    ("url(string): URL", Transform, |v| {
        let text = v[0].text()?;
        let (head, fragment) = text.split_once('#').unwrap_or((text, ""));
        match parse_request_uri(text).and_then(|_| parse_request_uri(head)) {
            Ok(url) => Ok(Opaque::Url(Url { fragment: fragment.to_owned(), ..url }).into()),
            Err(error) => fail(format!("URL parse error during conversion from string: {error}")),
        }
    }),
    ("isURL(string): bool", Unit, |v| Ok(parse_request_uri(v[0].text()?).is_ok().into())),
    ("URL.getScheme(): string", Unit, |v| Ok(owned(&url(v)?.scheme))),
    ("URL.getHost(): string", Unit, |v| Ok(owned(&url(v)?.host))),
    ("URL.getHostname(): string", Unit, |v| {
        let name = split_port(&url(v)?.host).0;
        Ok(owned(name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name)))
    }),
    ("URL.getPort(): string", Unit, |v| Ok(owned(split_port(&url(v)?.host).1))),
    ("URL.getEscapedPath(): string", Unit, |v| Ok(owned(&url(v)?.escaped_path))),
    ("URL.getQuery(): map<string, list<string>>", Unit, query),
];

fn url<'v>(v: &'v [Value<'_>]) -> Result<&'v Url, RunError> {
    if let Some(Opaque::Url(url)) = v[0].opaque() { Ok(url) } else { no_such_overload() }
}

fn split_port(host: &str) -> (&str, &str) {
    host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|b| b.is_ascii_digit())).unwrap_or((host, ""))
}

fn query<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let decode = |text: &str| Some(String::from_utf8_lossy(&unescape(&text.replace('+', " ")).ok()?).into_owned());
    let mut values: BTreeMap<String, Vec<Value<'a>>> = BTreeMap::new();
    for pair in url(v)?.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if let Some((key, value)) = decode(key).zip(decode(value)) {
            values.entry(key).or_default().push(value.into());
        }
    }
    Ok(Value::Map(Map::new(values.into_iter().map(|(key, list)| (key.into(), list.into())).collect(), None, None)))
}

pub fn parse_request_uri(text: &str) -> Result<Url, RunError> {
    parse(text).or_else(|error| fail(format!("parse {}: {error}", quote(text))))
}

fn parse(text: &str) -> Result<Url, RunError> {
    if text.bytes().any(|b| b.is_ascii_control()) {
        return fail("net/url: invalid control character in URL");
    }
    let is_scheme = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.bytes().all(|b| is_alphanumeric_or(b, b"+-."))
    };
    let (scheme, rest) = match text.split_once(':') {
        _ if text.is_empty() => return fail("empty url"),
        _ if text == "*" => return Ok(Url { escaped_path: text.to_owned(), ..Url::default() }),
        Some(("", _)) => return fail("missing protocol scheme"),
        Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
        _ => ("", text),
    };
    let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut url = Url { scheme: scheme.to_ascii_lowercase(), query: query.to_owned(), ..Url::default() };
    if !path.starts_with('/') {
        return if scheme.is_empty() {
            fail("invalid URI for request")
        } else {
            Ok(Url { user: path.to_owned(), ..url })
        };
    }
    if let Some(rest) = path.strip_prefix("//").filter(|_| !scheme.is_empty()) {
        let authority;
        (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (user, name) = authority.rsplit_once('@').unwrap_or(("", authority));
        url.host = host(name)?;
        if !user.bytes().all(|b| is_alphanumeric_or(b, b"-._:~!$&'()*+,;=%@")) {
            return fail("net/url: invalid userinfo");
        }
        url.user = String::from_utf8_lossy(&unescape(user)?).into_owned();
    }
    let decoded = unescape(path)?;
    let is_encoded = path.bytes().all(|b| is_alphanumeric_or(b, b"-_.~$&+,/:;=@!'()*[]%"));
    url.escaped_path = if is_encoded { path.to_owned() } else { escape(&decoded) };
    Ok(url)
}

fn host(text: &str) -> Result<String, RunError> {
    let port = match text.rfind(']') {
        Some(end) if text.starts_with('[') => &text[end + 1..],
        None if text.starts_with('[') => return fail("missing ']' in host"),
        _ => text.rfind(':').map_or("", |colon| &text[colon..]),
    };
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(|port| port.bytes().all(|b| b.is_ascii_digit())) {
        return fail(format!("invalid port {} after host", quote(port)));
    }
    if let Some(wrong) = text.bytes().find(|b| b.is_ascii() && !is_alphanumeric_or(*b, b"-_.~!$&'()*+,;=:[]<>\"%")) {
        return fail(format!("invalid character {} in host name", quote(&char::from(wrong).to_string())));
    }
    let decoded = unescape(text)?;
    // Only bytes beyond ASCII, and the percent sign of a zone, may be escaped.
    let mut escapes = text.match_indices('%').filter_map(|(at, _)| text.get(at..at + 3));
    match escapes.find(|escape| *escape < "%8" && *escape != "%25") {
        Some(escape) => fail(format!("invalid URL escape {}", quote(escape))),
        None => Ok(String::from_utf8_lossy(&decoded).into_owned()),
    }
}

/// Returns whether a byte is a letter, a digit or one of `others`.
fn is_alphanumeric_or(byte: u8, others: &[u8]) -> bool {
    byte.is_ascii_alphanumeric() || others.contains(&byte)
}

fn unescape(text: &str) -> Result<Vec<u8>, RunError> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find('%') {
        let escape = &rest[at..rest.floor_char_boundary(at + 3)];
        match u8::from_str_radix(&escape[1..], 16) {
            Ok(byte) if escape.len() == 3 && !escape.contains('+') => out.extend(rest[..at].bytes().chain([byte])),
            _ => return fail(format!("invalid URL escape {}", quote(escape))),
        }
        rest = &rest[at + 3..];
    }
    out.extend(rest.bytes());
    Ok(out)
}

fn escape(path: &[u8]) -> String {
    let mut out = String::new();
    for &byte in path {
        let _ = if is_alphanumeric_or(byte, b"-_.~$&+,/:;=@") {
            out.write_char(byte.into())
        } else {
            write!(out, "%{byte:02X}")
        };
    }
    out
}
