//! Chooses between an Ingress's main backend and its canary backend, and then one of that backend's endpoints.
//!
//! Session affinity uses rendezvous hashing: a key goes to the endpoint with which it has the highest score. All
//! threads and nodes therefore agree without shared state. The cookie holds a random key and the score of its endpoint.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue};
use ingress_annotations::{Affinity, Canary, HeaderRule};

use super::variables::Request;
use crate::frontend::hash;
use crate::model::{Policy, Upstream};

/// Returns the backend and, with session affinity or `upstream-hash-by`, the index of the endpoint to try first. A new
/// affinity cookie is put into `response_headers`.
pub fn choose<'p>(
    request: &Request<'_>,
    policy: &'p Policy,
    main: &'p Upstream,
    response_headers: &mut HeaderMap,
) -> (&'p Upstream, Option<usize>) {
    let canary: Option<(&Canary, &Upstream)> = match &policy.canary {
        Some((annotations, upstream)) => annotations.canary.as_ref().map(|canary| (canary, &**upstream)),
        None => None,
    };
    let chosen_canary = canary.filter(|(canary, _)| routes_to_canary(canary, request));
    let upstream = chosen_canary.map_or(main, |(_, upstream)| upstream);
    let Some(affinity) = &policy.annotations.affinity else {
        let key = policy.annotations.upstream_hash_by.as_ref().map(|key| hash(&request.render(key)));
        return (upstream, key.and_then(|key| best(key, upstream)));
    };
    let session = request.cookie(&affinity.name).and_then(parse_cookie);
    if let Some((key, cookie_score)) = session {
        // A session can stay on the canary only if the canary is sticky, meaning that it takes part in affinity.
        let sticky_canary = canary.filter(|(canary, _)| canary.is_sticky).map(|(_, upstream)| upstream);
        // The score in the cookie identifies the session's endpoint, and so its backend. A persistent session stays on
        // that endpoint. Any other session moves if an endpoint with a higher score has appeared.
        for candidate in [main].into_iter().chain(sticky_canary) {
            if let Some(index) = candidate.endpoints.iter().position(|endpoint| score(key, endpoint) == cookie_score) {
                return (candidate, if affinity.is_persistent { Some(index) } else { best(key, candidate) });
            }
        }
    }
    // There is no session, or its endpoint is gone. Reuse an existing key, so that several Services can share one
    // cookie.
    let key = session.map_or_else(rand::random, |(key, _)| key);
    // A canary that is not sticky gets neither a preferred endpoint nor a cookie.
    let sets_cookie = chosen_canary.is_none_or(|(canary, _)| canary.is_sticky);
    let endpoint_index = if sets_cookie { best(key, upstream) } else { None };
    let value = endpoint_index.map(|index| format!("{key:x}.{:x}", score(key, &upstream.endpoints[index])));
    if let Some(cookie) = value.and_then(|value| set_cookie(&value, affinity, policy, request.is_tls)) {
        response_headers.append(SET_COOKIE, cookie);
    }
    (upstream, endpoint_index)
}

/// Decides by header, else by cookie, else by weight (`route_to_alternative_balancer` in ingress-nginx).
fn routes_to_canary(canary: &Canary, request: &Request<'_>) -> bool {
    if let Some((name, rule)) = &canary.header
        && let Some(value) = request.head.headers.get(name)
    {
        match (rule, value.as_bytes()) {
            (HeaderRule::AlwaysOrNever, b"always") => return true,
            (HeaderRule::AlwaysOrNever, b"never") => return false,
            (HeaderRule::Value(wanted), value) if value == wanted.as_bytes() => return true,
            (HeaderRule::Pattern(pattern), value) if pattern.is_match(value) == Ok(true) => return true,
            _ => {}
        }
    }
    match canary.cookie.as_ref().and_then(|name| request.cookie(name)) {
        Some("always") => true,
        Some("never") => false,
        _ => rand::random_range(0..canary.weight_total) < canary.weight,
    }
}

/// Returns the index of the endpoint with the highest score for a key.
fn best(key: u64, upstream: &Upstream) -> Option<usize> {
    (0..upstream.endpoints.len()).max_by_key(|index| score(key, &upstream.endpoints[*index]))
}

/// Mixes a key with an address by the finalizer of SplitMix64. A change here would move all sessions.
fn score(key: u64, endpoint: &SocketAddr) -> u64 {
    let address = match endpoint.ip() {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let mut bits = key;
    for word in [(address >> 64) as u64, address as u64, endpoint.port().into()] {
        bits ^= word;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^= bits >> 31;
    }
    bits
}

fn parse_cookie(value: &str) -> Option<(u64, u64)> {
    let (key, score) = value.split_once('.')?;
    u64::from_str_radix(key, 16).ok().zip(u64::from_str_radix(score, 16).ok())
}

fn set_cookie(value: &str, affinity: &Affinity, policy: &Policy, is_tls: bool) -> Option<HeaderValue> {
    let end = |seconds: u32| jiff::Timestamp::now().checked_add(Duration::from_secs(seconds.into())).ok();
    let parts = [
        Some(format!("{}={value}", affinity.name)),
        affinity.expires.and_then(end).map(|end| end.strftime("Expires=%a, %d %b %Y %H:%M:%S GMT").to_string()),
        affinity.max_age.map(|seconds| format!("Max-Age={seconds}")),
        affinity.domain.as_ref().map(|domain| format!("Domain={domain}")),
        Some(format!("Path={}", affinity.path.as_ref().unwrap_or(&policy.cookie_path))),
        (is_tls || affinity.is_secure).then(|| "Secure".to_owned()),
        Some("HttpOnly".to_owned()),
        affinity.same_site.map(|rule| format!("SameSite={rule}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ").parse().ok()
}
