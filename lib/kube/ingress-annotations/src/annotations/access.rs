//! Parses ingress-nginx's annotations for access control: source ranges, authentication and rate limits. The gateway
//! enforces the resulting settings.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderName, HeaderValue, Method};
use ipnet::IpNet;

use super::reader::{MAX_NAME_BYTES, Reader, WITH_VARIABLES};
use crate::template::Template;

/// The maximum number of names in `auth-response-headers`. Each is compared with every header of every request.
const MAX_RESPONSE_HEADERS: usize = 64;

#[derive(Debug)]
pub struct Access {
    allowlist: Option<Vec<IpNet>>,
    denylist: Vec<IpNet>,
    pub basic: Option<BasicAuth>,
    pub external: Option<ExternalAuth>,
    /// True if a request needs to pass only one of the configured checks (source ranges, Basic authentication or
    /// external authentication) instead of all of them.
    pub satisfy_any: bool,
}

impl Access {
    pub(super) fn read(reader: &mut Reader<'_>) -> Access {
        Access {
            allowlist: reader.networks("allowlist-source-range").or_else(|| reader.networks("whitelist-source-range")),
            denylist: reader.networks("denylist-source-range").unwrap_or_default(),
            basic: BasicAuth::read(reader),
            external: ExternalAuth::read(reader),
            satisfy_any: reader.choice("satisfy", &["all", "any"]) == Some("any"),
        }
    }

    pub fn is_restricted(&self) -> bool {
        self.allowlist.is_some() || !self.denylist.is_empty() || self.basic.is_some() || self.external.is_some()
    }

    /// Checks a client's address against the source ranges. Returns `Some(false)` if the client is on the denylist or
    /// missing from the allowlist, `Some(true)` if it is on the allowlist, and `None` if the ranges do not decide.
    pub fn admits(&self, client: IpAddr) -> Option<bool> {
        let covers = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&client));
        if covers(&self.denylist) { Some(false) } else { self.allowlist.as_deref().map(covers) }
    }
}

/// HTTP Basic authentication against the users in a Secret.
#[derive(Debug)]
pub struct BasicAuth {
    pub secret: String,
    /// True if the Secret has a key for each user, rather than an htpasswd file under the key `auth`.
    pub is_map: bool,
    /// The value of `WWW-Authenticate`.
    pub challenge: HeaderValue,
}

impl BasicAuth {
    fn read(reader: &mut Reader<'_>) -> Option<BasicAuth> {
        match (reader.has("auth-type"), reader.has("auth-secret")) {
            (false, false) => return None,
            (true, false) => reader.reject("auth-secret", "set together with auth-type"),
            (false, true) => reader.reject("auth-type", "set together with auth-secret"),
            (true, true) => {}
        }
        // This call only validates the annotation: it reports any type other than `basic` as invalid.
        reader.choice("auth-type", &["basic"]);
        let challenge = reader.parse("auth-realm", "one line", |realm| format!("Basic realm={realm:?}").parse().ok());
        Some(BasicAuth {
            is_map: reader.choice("auth-secret-type", &["auth-file", "auth-map"]) == Some("auth-map"),
            secret: reader.reference("auth-secret")?,
            challenge: challenge.unwrap_or(HeaderValue::from_static("Basic realm=\"\"")),
        })
    }
}

/// Authentication by a subrequest to another server (`auth-url`).
#[derive(Debug)]
pub struct ExternalAuth {
    pub is_tls: bool,
    /// The server's name or address. `None` stands for the host of the Ingress's rule.
    pub host: Option<String>,
    pub port: u16,
    /// The path and the query of the subrequest.
    pub target: Template,
    pub method: Method,
    /// The URL to which a client is sent after status 401.
    pub signin: Option<Template>,
    /// The headers that are copied from the authentication response to the backend's request.
    pub response_headers: Vec<HeaderName>,
    /// The value of the subrequest's header `X-Auth-Request-Redirect`. The default is the original path and query.
    pub request_redirect: Option<Template>,
    /// The name of a ConfigMap with additional headers to send to the authentication server.
    pub proxy_set_headers: Option<String>,
    /// True if the authentication server's cookies are passed to the client even when authentication fails.
    pub always_set_cookie: bool,
}

impl ExternalAuth {
    fn read(reader: &mut Reader<'_>) -> Option<ExternalAuth> {
        let expected = "an HTTP or HTTPS URL with a fixed host or $host, and only supported variables";
        let AuthUrl { is_tls, host, port, target } = reader.parse("auth-url", expected, split_url)?;
        let parameter = reader.text("auth-signin-redirect-param").unwrap_or("rd");
        let headers = reader.list("auth-response-headers", "a list of header names", |name| name.parse().ok());
        if headers.as_ref().map_or(0, Vec::len) > MAX_RESPONSE_HEADERS {
            reader.reject("auth-response-headers", &format!("a list of up to {MAX_RESPONSE_HEADERS} names"));
        }
        Some(ExternalAuth {
            is_tls,
            host,
            port,
            target,
            method: reader.parse("auth-method", "a method", |text| text.parse().ok()).unwrap_or(Method::GET),
            signin: reader.parse("auth-signin", WITH_VARIABLES, |url| signin(url, parameter)),
            response_headers: headers.unwrap_or_default(),
            request_redirect: reader.template("auth-request-redirect"),
            proxy_set_headers: reader.reference("auth-proxy-set-headers"),
            always_set_cookie: reader.flag("auth-always-set-cookie") == Some(true),
        })
    }
}

/// The parts of `auth-url`, which mean the same as in [`ExternalAuth`].
struct AuthUrl {
    is_tls: bool,
    host: Option<String>,
    port: u16,
    target: Template,
}

fn split_url(url: &str) -> Option<AuthUrl> {
    let (scheme, rest) = url.split_once("://")?;
    if !matches!(scheme, "http" | "https") {
        return None;
    }
    // `$request_uri` expands to a path, so it ends the authority as a slash does.
    let path_start = rest.find(['/', '?']).unwrap_or(rest.len());
    let variable_start = rest.find("$request_uri").unwrap_or(rest.len());
    let (authority, target) = rest.split_at(path_start.min(variable_start));
    let authority: Authority = authority.parse().ok()?;
    let host = match authority.host() {
        "$host" | "$http_host" | "$best_http_host" => None,
        // Other variables and user information are not supported in the authority.
        _ if authority.as_str().contains(['$', '@']) => return None,
        name if name.len() > MAX_NAME_BYTES => return None,
        name => Some(name.to_ascii_lowercase()),
    };
    let is_tls = scheme == "https";
    let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    // Make the target begin with a slash. A leading `$` can only be that of `$request_uri`, whose value already begins
    // with one.
    let slash = if target.starts_with(['/', '$']) { "" } else { "/" };
    Some(AuthUrl { is_tls, host, port, target: Template::parse(&format!("{slash}{target}"))? })
}

/// Adds the return URL to the URL of a login page, unless that URL already has `parameter` (as ingress-nginx's
/// `buildAuthSignURL` does).
fn signin(url: &str, parameter: &str) -> Option<Template> {
    if url.split(['?', '&']).any(|pair| pair.split_once('=').is_some_and(|(name, _)| name == parameter)) {
        return Template::parse(url);
    }
    let separator = if url.contains('?') { '&' } else { '?' };
    Template::parse(&format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri"))
}

/// The limits for each client of an Ingress (see ingress-nginx's `buildRateLimit`). Zero means no limit.
#[derive(Debug)]
pub struct Limits {
    pub per_second: u32,
    pub per_minute: u32,
    /// The burst size, as a multiple of the rate.
    pub burst_multiplier: u32,
    /// Requests in flight at a time.
    pub connections: u32,
    pub exempt: Vec<IpNet>,
}

impl Limits {
    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Limits> {
        let per_second = reader.number("limit-rps").unwrap_or(0);
        let per_minute = reader.number("limit-rpm").unwrap_or(0);
        let connections = reader.number("limit-connections").unwrap_or(0);
        if per_second == 0 && per_minute == 0 && connections == 0 {
            return None;
        }
        Some(Limits {
            per_second,
            per_minute,
            // The default of 5 is ingress-nginx's.
            burst_multiplier: reader.number("limit-burst-multiplier").filter(|factor| *factor > 0).unwrap_or(5),
            connections,
            exempt: reader
                .networks("limit-allowlist")
                .or_else(|| reader.networks("limit-whitelist"))
                .unwrap_or_default(),
        })
    }
}
