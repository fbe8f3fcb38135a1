//! The headers that a proxy must not pass on.

use super::upgrade;
use http::HeaderMap;
use http::header::{
    AUTHORIZATION, CONNECTION, HeaderName, HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER,
    TRANSFER_ENCODING, UPGRADE,
};

pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
/// Headers that concern one connection (RFC 9110, 7.6.1).
const HOP_BY_HOP: [HeaderName; 8] =
    [CONNECTION, KEEP_ALIVE, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE];

pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let wants = |v: &HeaderValue| v.to_str().is_ok_and(|v| v.to_ascii_lowercase().contains("upgrade"));
    headers.contains_key(UPGRADE) && headers.get_all(CONNECTION).iter().any(wants)
}

pub fn strip_hop_by_hop(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Removes the client's credentials, and the hop-by-hop headers except for those that ask for an upgrade.
pub fn strip_request(headers: &mut HeaderMap, upgrades: bool) {
    let own = |name: &HeaderName| {
        let connection = HOP_BY_HOP.contains(name) && !(upgrades && [CONNECTION, UPGRADE].contains(name));
        connection || name == AUTHORIZATION || name.as_str().starts_with("impersonate-")
    };
    let gone: Vec<HeaderName> = headers.keys().filter(|name| own(name)).cloned().collect();
    for name in gone {
        headers.remove(name);
    }
    upgrade::strip_bearer_protocol(headers);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_not_forwarded() {
        let all = [
            ("authorization", "Bearer x"),
            ("impersonate-user", "x"),
            ("impersonate-extra-a", "x"),
            ("connection", "Upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.eA, chat"),
            ("x-mine", "1"),
        ];
        let headers: HeaderMap =
            all.iter().map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_static(v))).collect();
        for (upgrades, want) in [
            (false, vec!["sec-websocket-protocol", "x-mine"]),
            (true, vec!["connection", "sec-websocket-protocol", "upgrade", "x-mine"]),
        ] {
            let mut left = headers.clone();
            strip_request(&mut left, upgrades);
            let mut names: Vec<&str> = left.keys().map(HeaderName::as_str).collect();
            names.sort_unstable();
            assert_eq!(names, want);
            assert_eq!(left["sec-websocket-protocol"], "chat");
        }
    }
}
