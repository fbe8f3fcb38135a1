//! Parses ingress-nginx's annotations that choose among backends and endpoints: canaries and session affinity.

use std::sync::Arc;

use http::HeaderName;

use super::reader::Reader;
use crate::pattern::Pattern;

/// The settings of a canary Ingress, which takes some of the requests of a main Ingress with the same host and path.
#[derive(Debug)]
pub struct Canary {
    pub header: Option<(HeaderName, HeaderRule)>,
    /// The cookie whose value may be `always` or `never`.
    pub cookie: Option<String>,
    /// The canary's share, out of `weight_total`, of the requests that neither the header nor the cookie decides.
    pub weight: u32,
    pub weight_total: u32,
    /// True if session affinity keeps a client with the canary.
    pub is_sticky: bool,
}

/// How the value of the header in `canary-by-header` selects the canary.
#[derive(Debug)]
pub enum HeaderRule {
    AlwaysOrNever,
    Value(String),
    Pattern(Arc<Pattern>),
}

impl Canary {
    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Canary> {
        // An Ingress with an invalid value still counts as a canary, so that it cannot replace the main Ingress.
        if !reader.has("canary") || reader.flag("canary") == Some(false) {
            return None;
        }
        let header = reader.parse("canary-by-header", "a header name", |name| name.parse().ok());
        Some(Canary {
            header: header.map(|name| (name, HeaderRule::read(reader))),
            cookie: reader.text("canary-by-cookie").map(str::to_owned),
            weight: reader.number("canary-weight").unwrap_or(0),
            // As in ingress-nginx, the total is at least 100.
            weight_total: reader.number("canary-weight-total").unwrap_or(0).max(100),
            is_sticky: reader.choice("affinity-canary-behavior", &["sticky", "legacy"]) != Some("legacy"),
        })
    }
}

impl HeaderRule {
    fn read(reader: &mut Reader<'_>) -> HeaderRule {
        if let Some(value) = reader.text("canary-by-header-value") {
            return HeaderRule::Value(value.to_owned());
        }
        reader.pattern("canary-by-header-pattern").map_or(HeaderRule::AlwaysOrNever, HeaderRule::Pattern)
    }
}

/// Session affinity by a cookie.
#[derive(Debug)]
pub struct Affinity {
    pub name: String,
    /// True if sessions stay where they are when endpoints are added.
    pub is_persistent: bool,
    pub path: Option<String>,
    pub domain: Option<String>,
    pub same_site: Option<&'static str>,
    pub is_secure: bool,
    /// The lifetime in seconds, as `Max-Age`.
    pub max_age: Option<u32>,
    /// The lifetime in seconds, as `Expires`.
    pub expires: Option<u32>,
}

impl Affinity {
    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Affinity> {
        // Affinity is off unless this annotation is set, and `cookie` is its only valid value.
        reader.choice("affinity", &["cookie"])?;
        let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic() && !b";=".contains(&byte));
        let mut word = |name| reader.parse(name, "one word", |text| is_word(text).then(|| text.to_owned()));
        Some(Affinity {
            name: word("session-cookie-name").unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
            path: word("session-cookie-path"),
            domain: word("session-cookie-domain"),
            is_persistent: reader.choice("affinity-mode", &["balanced", "persistent"]) == Some("persistent"),
            same_site: reader.choice("session-cookie-samesite", &["None", "Lax", "Strict"]),
            is_secure: reader.flag("session-cookie-secure") == Some(true),
            max_age: reader.number("session-cookie-max-age"),
            expires: reader.number("session-cookie-expires"),
        })
    }
}
