//! Parses ingress-nginx's annotations for cross-origin resource sharing (CORS), and checks origins against them.

use http::{HeaderMap, HeaderValue, header};

use super::reader::Reader;

// These three constants are ingress-nginx's defaults.
const METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const HEADERS: &str =
    "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
/// Twenty days, in seconds.
const MAX_AGE: u32 = 1_728_000;

#[derive(Debug)]
pub struct Cors {
    /// The allowed origins in lower case, where a star stands for one DNS label. `None` allows all origins.
    origins: Option<Vec<String>>,
    /// The headers that accompany `Access-Control-Allow-Origin`.
    pub headers: HeaderMap,
}

impl Cors {
    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Cors> {
        if reader.flag("enable-cors") != Some(true) {
            return None;
        }
        let mut headers = HeaderMap::new();
        for (name, annotation, default) in [
            (header::ACCESS_CONTROL_ALLOW_METHODS, "cors-allow-methods", Some(METHODS)),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, "cors-allow-headers", Some(HEADERS)),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, "cors-expose-headers", None),
        ] {
            if let Some(value) = reader.header_value(annotation).or(default.map(HeaderValue::from_static)) {
                headers.insert(name, value);
            }
        }
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, reader.number("cors-max-age").unwrap_or(MAX_AGE).into());
        if reader.flag("cors-allow-credentials") != Some(false) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
        let origin = |text: &str| (!text.contains('$')).then(|| text.to_ascii_lowercase());
        let origins = reader.list("cors-allow-origin", "a list of origins without variables", origin);
        let allows_all = origins.iter().flatten().any(|origin| origin == "*");
        Some(Cors { origins: if allows_all { None } else { origins }, headers })
    }

    /// Returns `Access-Control-Allow-Origin` for a request's `Origin`, or `None` if the origin is not allowed. This
    /// mirrors ingress-nginx's `buildCorsOriginRegex`.
    pub fn allow_origin(&self, origin: Option<&HeaderValue>) -> Option<HeaderValue> {
        let Some(origins) = &self.origins else { return Some(HeaderValue::from_static("*")) };
        let text = origin?.to_str().ok()?.to_ascii_lowercase();
        let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        let matches = |allowed: &String| match allowed.split_once('*') {
            Some((start, end)) => {
                text.strip_prefix(start).and_then(|rest| rest.strip_suffix(end)).is_some_and(is_label)
            }
            None => *allowed == text,
        };
        if origins.iter().any(matches) { origin.cloned() } else { None }
    }
}
