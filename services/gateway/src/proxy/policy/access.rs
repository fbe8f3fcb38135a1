//! Enforces an Ingress's access control: source ranges, basic authentication and external authentication (`auth-url`).
//! As with nginx's `satisfy`, a request must pass either all configured checks or any one.

use http::header::{AUTHORIZATION, CONTENT_LENGTH, LOCATION, SET_COOKIE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::external_auth;
use super::variables::{Request, header_value};
use crate::model::Policy;
use crate::proxy::forward::Rejection;
use crate::proxy::headers;
use crate::proxy::state::Client;

/// The outcomes of the checks so far.
#[derive(Default)]
struct CheckResults {
    satisfy_any: bool,
    /// True once any check has passed.
    has_passed: bool,
    /// The status of a failed check. 401 takes precedence over 403, since a client can retry with credentials.
    denial: Option<StatusCode>,
    /// The `WWW-Authenticate` header for a 401 response.
    challenge: Option<HeaderValue>,
}

impl CheckResults {
    /// Returns whether further checks can still change the outcome.
    fn is_undecided(&self) -> bool {
        if self.satisfy_any { !self.has_passed } else { self.denial.is_none() }
    }

    fn record(&mut self, has_passed: bool, denial: StatusCode) {
        if has_passed {
            self.has_passed = true;
        } else if self.denial != Some(StatusCode::UNAUTHORIZED) {
            self.denial = Some(denial);
        }
    }
}

/// Admits or rejects a request. Returns the response headers of the `auth-url` server, if it was asked. Headers for the
/// client's response, such as cookies or a challenge, are put into `added`.
pub async fn check(
    client: &Client,
    request: &Request<'_>,
    policy: &Policy,
    added: &mut HeaderMap,
) -> Result<HeaderMap, Rejection> {
    let access = &policy.annotations.access;
    let mut results = CheckResults { satisfy_any: access.satisfy_any, ..CheckResults::default() };
    let mut auth_headers = HeaderMap::new();
    if let Some(is_admitted) = access.admits(request.client) {
        results.record(is_admitted, StatusCode::FORBIDDEN);
    }
    if let Some(basic) = &access.basic
        && policy.authenticates
        && results.is_undecided()
    {
        let is_known = client.shared.policies.verifier.check(request, &policy.referents.users).await?;
        results.record(is_known, StatusCode::UNAUTHORIZED);
        results.challenge = if is_known { None } else { Some(basic.challenge.clone()) };
    }
    if let Some(auth) = &access.external
        && policy.authenticates
        && results.is_undecided()
    {
        let (status, answer) = Box::pin(external_auth::ask(client, request, policy, auth)).await?;
        results.record(status.is_success(), status);
        results.challenge = results.challenge.or_else(|| answer.get(WWW_AUTHENTICATE).cloned());
        // The `auth-url` server's cookies reach the client on success, if the Ingress asks to always set them, or with
        // the redirect to the sign-in page.
        if status.is_success()
            || auth.always_set_cookie
            || (status == StatusCode::UNAUTHORIZED && auth.signin.is_some())
        {
            for cookie in answer.get_all(SET_COOKIE) {
                added.append(SET_COOKIE, cookie.clone());
            }
        }
        auth_headers = answer;
    }
    if results.satisfy_any && results.has_passed {
        return Ok(auth_headers);
    }
    let signin = access.external.as_ref().and_then(|auth| auth.signin.as_ref());
    match (results.denial, signin) {
        (None, _) => Ok(auth_headers),
        (Some(StatusCode::UNAUTHORIZED), Some(signin)) => {
            added.insert(LOCATION, header_value(request.render(signin))?);
            Err((StatusCode::FOUND, "authentication is required".into()))
        }
        (Some(StatusCode::UNAUTHORIZED), None) => {
            if let Some(challenge) = results.challenge {
                added.insert(WWW_AUTHENTICATE, challenge);
            }
            Err((StatusCode::UNAUTHORIZED, "authentication is required".into()))
        }
        (Some(status), _) => Err((status, "access is denied".into())),
    }
}

/// Prepares the request's headers for the backend. Removes the password, and replaces the headers that
/// `auth-response-headers` lists with the values in `auth_headers`, which the `auth-url` server has returned.
pub fn set_backend_headers(request: &mut HeaderMap, policy: &Policy, auth_headers: HeaderMap) {
    let access = &policy.annotations.access;
    if access.basic.is_some() {
        request.remove(AUTHORIZATION);
    }
    let Some(auth) = &access.external else { return };
    // The listed headers that may be copied. Those that describe the `auth-url` server's own message are excluded.
    let trusted =
        || auth.response_headers.iter().filter(|name| *name != CONTENT_LENGTH && !headers::is_hop_by_hop(name));
    // Some backends read an underscore as a dash, so remove the client's headers in both spellings.
    let is_alike = |a: &HeaderName, b: &HeaderName| a.as_str().split(['-', '_']).eq(b.as_str().split(['-', '_']));
    let forged: Vec<HeaderName> =
        request.keys().filter(|name| trusted().any(|trusted| is_alike(name, trusted))).cloned().collect();
    for name in forged {
        request.remove(name);
    }
    for (name, value) in auth_headers.iter().filter(|(name, _)| trusted().any(|trusted| trusted == *name)) {
        request.append(name, value.clone());
    }
}
