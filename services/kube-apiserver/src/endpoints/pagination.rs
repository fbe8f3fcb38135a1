//! List pagination and continue tokens.

use api_resources::errors::ApiError;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

/// A decoded continue token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContinueToken {
    /// Version of the token format.
    v: String,
    /// Revision that all pages are read at; negative for the latest.
    pub rv: i64,
    /// The first key of the page, below the list's prefix.
    pub start: String,
    /// The number of objects from `start` on at `rv`, which saves counting them again. Upstream ignores this field.
    /// A client can forge it, so it must decide nothing but that client's `remainingItemCount`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remaining: Option<i64>,
}

const VERSION: &str = "meta.k8s.io/v1";

/// Continues at the latest revision, after the original one was compacted.
const LATEST: i64 = -1;

impl ContinueToken {
    /// Creates a token for the keys after `last`.
    pub fn after(last: &str, rv: i64, remaining: Option<i64>) -> Self {
        Self { v: VERSION.into(), rv, start: format!("{last}\0"), remaining }
    }

    pub fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default())
    }

    pub fn decode(text: &str) -> Result<Self, ApiError> {
        let bad =
            |why: String| ApiError::bad_request(format!("invalid continue token: continue key is not valid: {why}"));
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|e| bad(e.to_string()))?;
        let token: ContinueToken = serde_json::from_slice(&bytes).map_err(|e| bad(e.to_string()))?;
        let start = token.start.strip_prefix('/').unwrap_or(&token.start).to_owned();
        if token.v != VERSION {
            Err(bad(format!("server does not recognize this encoded version {}", token.v)))
        } else if token.rv == 0 {
            Err(bad(format!("incorrect encoded start resourceVersion (version {VERSION})")))
        } else if token.start.is_empty() {
            Err(bad(format!("encoded start key empty (version {VERSION})")))
        } else if !start.is_empty() && start.split('/').any(|part| matches!(part, "" | "." | "..")) {
            Err(bad(token.start))
        } else {
            Ok(Self { start, ..token })
        }
    }
}

/// Returns the 410 for a compacted revision, with a token that continues from the same key.
pub fn expired(token: &ContinueToken) -> ApiError {
    let mut error = ApiError::expired(
        "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, \
         or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an \
         inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.",
    );
    error.0.continue_token = Some(ContinueToken { rv: LATEST, remaining: None, ..token.clone() }.encode());
    error
}

/// A page being filled in key order.
#[derive(Debug)]
pub struct Page<T> {
    pub items: Vec<T>,
    limit: usize,
    /// More candidates follow this page.
    pub more: bool,
    /// The key of the last item.
    pub last: String,
}

impl<T> Page<T> {
    /// A `limit` of 0 means no limit.
    pub fn new(limit: usize) -> Self {
        Self { items: Vec::new(), limit, more: false, last: String::new() }
    }

    /// Adds the next candidate if it matches. Returns false once the page is full.
    pub fn offer(&mut self, key: impl FnOnce() -> String, item: T, matches: bool) -> bool {
        if self.limit > 0 && self.items.len() == self.limit {
            self.more = true;
            return false;
        }
        if matches {
            self.last = key();
            self.items.push(item);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_tokens_round_trip() {
        let token = ContinueToken::after("ns/name", 7, Some(3));
        assert_eq!(ContinueToken::decode(&token.encode()), Ok(token.clone()));
        for bad in ["", "x", "e30"] {
            assert!(ContinueToken::decode(bad).is_err(), "{bad}");
        }
        let fresh = expired(&token).0.continue_token.expect("a token");
        assert_eq!(ContinueToken::decode(&fresh), Ok(ContinueToken::after("ns/name", LATEST, None)));
    }

    #[test]
    fn forged_tokens_get_upstreams_errors() {
        let table = [
            ("v2", 1, "a", Err("server does not recognize this encoded version v2")),
            (VERSION, 0, "a", Err("incorrect encoded start resourceVersion (version meta.k8s.io/v1)")),
            (VERSION, 1, "", Err("encoded start key empty (version meta.k8s.io/v1)")),
            (VERSION, 1, "../a", Err("../a")),
            (VERSION, 1, "a/./b", Err("a/./b")),
            (VERSION, 1, "//a", Err("//a")),
            (VERSION, 1, "a/", Err("a/")),
            (VERSION, 1, "/a", Ok("a")),
            (VERSION, i64::MIN, "a/..b", Ok("a/..b")),
        ];
        for (v, rv, start, want) in table {
            let text = ContinueToken { v: v.into(), rv, start: start.into(), remaining: None }.encode();
            let want = want.map_err(|why| format!("invalid continue token: continue key is not valid: {why}"));
            let found = ContinueToken::decode(&text).map(|token| token.start);
            assert_eq!(found, want.map(str::to_owned).map_err(ApiError::bad_request));
        }
    }

    #[test]
    fn page_reports_remaining_items() {
        let fill = |limit: usize, candidates: &[(&str, bool)]| {
            let mut page = Page::new(limit);
            for (key, matches) in candidates {
                if !page.offer(|| key.to_string(), *key, *matches) {
                    break;
                }
            }
            (page.items.len(), page.more, page.last)
        };
        assert_eq!(fill(0, &[("a", true), ("b", true)]), (2, false, "b".into()));
        assert_eq!(fill(2, &[("a", true), ("b", true)]), (2, false, "b".into()));
        assert_eq!(fill(1, &[("a", true), ("b", true)]), (1, true, "a".into()));
        assert_eq!(fill(1, &[("a", false), ("b", true)]), (1, false, "b".into()));
    }
}
