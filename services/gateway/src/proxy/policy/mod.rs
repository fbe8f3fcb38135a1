//! Applies the annotations of an Ingress to a request, in the order of nginx's phases: redirects, limits, access, and
//! then the backend.

mod access;
mod balance;
mod basic_auth;
mod external_auth;
mod limits;
mod lru;
mod rewrite;
mod variables;

use std::time::Instant;

use bytes::Bytes;
use http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, LOCATION, ORIGIN, SET_COOKIE, STRICT_TRANSPORT_SECURITY, VARY};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};

pub use self::limits::Permit;
use self::variables::Request;
use super::backend::{BodySource, Call};
use super::forward::{self, Rejection};
use super::state::Client;
use crate::model::{Policy, Route};

/// The `Strict-Transport-Security` header that ingress-nginx sends by default. Its `max-age` is one year.
const HSTS: &str = "max-age=31536000; includeSubDomains";

/// The policy state that outlives requests and routing tables. Its size is bounded, and all threads share it.
#[derive(Default)]
pub struct State {
    limiter: limits::Limiter,
    verifier: basic_auth::Verifier,
    resolver: external_auth::Resolver,
}

/// The headers that a policy adds to the response, whether that comes from the backend or from the gateway. An empty
/// value removes the header.
#[derive(Default)]
pub struct ResponseHeaders(HeaderMap);

impl ResponseHeaders {
    pub fn add_to(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.0 {
            if value.is_empty() {
                headers.remove(name);
            } else if name == SET_COOKIE || name == VARY {
                headers.append(name, value.clone());
            } else {
                headers.insert(name, value.clone());
            }
        }
    }
}

/// Answers a request whose rule has a policy, which is the parsed annotations of an Ingress. Headers for the response
/// are collected in the last argument, `added`, so that the caller has them even if the request is rejected.
///
/// # Errors
/// A limit or an access rule rejects the request, or the backend fails.
pub async fn proxy(
    client: &Client,
    route: &Route,
    policy: &Policy,
    call: Call<'_>,
    ResponseHeaders(added): &mut ResponseHeaders,
) -> Result<Response<BodySource>, Rejection> {
    let annotations = &policy.annotations;
    let request = Request {
        head: call.head,
        client: client.address,
        is_tls: client.bound.port().is_tls,
        route,
        groups: Default::default(),
    };
    if request.is_tls && annotations.has_nginx_class {
        added.insert(STRICT_TRANSPORT_SECURITY, HeaderValue::from_static(HSTS));
    }
    added.extend(policy.referents.custom_headers.clone());
    if add_cors(&request, policy, added) && request.head.method == Method::OPTIONS {
        // The gateway answers CORS preflight requests itself.
        return Ok(empty(StatusCode::NO_CONTENT));
    }
    if let Some((status, location)) = rewrite::redirect(&request, policy) {
        added.insert(LOCATION, variables::header_value(location)?);
        return Ok(empty(status));
    }
    if let Some(limits) = &annotations.limits {
        let permit = client.shared.policies.limiter.admit(&route.rule.source, client.address, limits, Instant::now());
        call.upload.permit = Some(permit.ok_or((StatusCode::SERVICE_UNAVAILABLE, "too many requests".into()))?);
    }
    // `auth_headers` holds the response headers of the `auth-url` server, some of which are passed to the backend.
    let auth_headers = access::check(client, &request, policy, added).await?;
    let upstream = route.rule.backends.first().and_then(|backend| backend.upstream.as_deref());
    // Choose between the main backend and a canary. The choice may also name the endpoint to try first.
    let choice = upstream.map(|main| balance::choose(&request, policy, main, added));
    // `proxy-redirect-from` and `-to` replace a prefix of the response's Location. Their variables are expanded
    // now, because `rewrite::Changes` below modifies the request.
    let location_rewrite =
        annotations.routing.proxy_redirect.as_ref().map(|(from, to)| [from, to].map(|t| request.render(t)));
    // Count the memory that is held while the backend is awaited.
    let rewrite_bytes = location_rewrite.as_ref().map_or(0, |[from, to]| from.len() + to.len());
    call.upload.charge.add(rewrite_bytes + super::headers::size(added));
    rewrite::Changes::of(&request, policy)?.apply(call.head);
    access::set_backend_headers(&mut call.head.headers, policy, auth_headers);
    let (upstream, first_endpoint) = choice.ok_or(forward::NO_BACKEND)?;
    let mut response = forward::send(client, upstream, first_endpoint, call).await?;
    if let Some([from, to]) = location_rewrite
        && let Some(old_location) = response.headers().get(LOCATION).and_then(|value| value.to_str().ok())
        && let Some(rest) = old_location.strip_prefix(&from)
    {
        let location = variables::header_value(to + rest)?;
        response.headers_mut().insert(LOCATION, location);
    }
    Ok(response)
}

/// Adds the headers of CORS, and tells whether the request's origin is allowed.
fn add_cors(request: &Request<'_>, policy: &Policy, added: &mut HeaderMap) -> bool {
    let Some(cors) = &policy.annotations.cors else { return false };
    let allowed = cors.allow_origin(request.head.headers.get(ORIGIN));
    // Unless every origin is allowed, the response depends on the request's origin, and caches must know that.
    if allowed.as_ref().is_none_or(|origin| origin != "*") {
        added.append(VARY, HeaderValue::from_static("Origin"));
    }
    let Some(origin) = allowed else { return false };
    added.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    added.extend(cors.headers.clone());
    true
}

fn empty(status: StatusCode) -> Response<BodySource> {
    let mut response = Response::new(BodySource::Whole(Bytes::new()));
    *response.status_mut() = status;
    response
}
