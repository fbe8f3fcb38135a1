//! `machine.registries`: mirrors, peers, credentials and TLS settings for pulling images.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{HostPort, distinct, duration};
use crate::reader::{Field, Map};
use crate::values::{self, Invalid};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Registries {
    /// Keyed by the registry in an image's name, or by [`Registries::ANY`].
    pub mirrors: BTreeMap<String, Mirror>,
    /// Keyed by the `host` or `host:port` that is contacted.
    pub config: BTreeMap<String, Registry>,
    /// Lets this node pull from other nodes that have the setting, and serve them.
    pub peers_enabled: bool,
}

impl Registries {
    /// The key of the mirror for registries that have none of their own.
    pub const ANY: &str = "*";

    /// Returns the host that serves a registry. It differs from the name only for Docker Hub.
    #[must_use]
    pub fn host_of(registry: &str) -> &str {
        if registry == "docker.io" { "registry-1.docker.io" } else { registry }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    /// Tried in order; never empty.
    pub endpoints: Vec<MirrorEndpoint>,
    /// Takes an endpoint's path as the root of the API, instead of appending `/v2`.
    pub override_path: bool,
    /// Keeps the registry itself from being tried after the endpoints.
    pub skip_fallback: bool,
    /// How long to wait for a connection to an endpoint, including its name lookup, before the next host is tried.
    pub dial_timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorEndpoint {
    pub url: String,
    /// The URL's `host` or `host:port`, as written.
    pub host: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registry {
    pub auth: Option<Credentials>,
    pub tls: Option<RegistryTls>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credentials {
    Password {
        username: String,
        password: String,
    },
    /// An OAuth 2 refresh token.
    IdentityToken(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryTls {
    /// PEM-encoded certificates that are trusted in addition to the public ones.
    pub ca: Option<String>,
    pub client_identity: Option<ClientIdentity>,
    pub insecure_skip_verify: bool,
}

/// A PEM-encoded client certificate and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientIdentity {
    pub cert: String,
    pub key: String,
}

const DEFAULT_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
const NOT_A_HOST: &str = "is not a registry's host or host:port";

pub(super) fn read(map: Map<'_>) -> Registries {
    let entries = |name| map.optional(name).map(|f| f.map().all().collect::<Vec<_>>()).unwrap_or_default();
    let mut registries = Registries::default();
    for (name, field) in entries("mirrors") {
        if name != Registries::ANY && !is_host(name) {
            field.reject(NOT_A_HOST);
        }
        registries.mirrors.insert(name.to_owned(), mirror(field.map()));
    }
    for (name, field) in entries("config") {
        if !is_host(name) {
            field.reject(NOT_A_HOST);
        }
        warn_of_service(&field, name);
        if registries.config.insert(Registries::host_of(name).to_owned(), registry(field.map())).is_some() {
            field.reject("is listed twice: docker.io is another name for registry-1.docker.io");
        }
    }
    if let Some(peers) = map.optional("peers").map(|f| f.map()) {
        registries.peers_enabled = flag(&peers, "enabled");
        peers.finish();
    }
    map.finish();
    registries
}

/// Checks for `host` or `host:port`, where the host is a name or an IPv4 address.
fn is_host(text: &str) -> bool {
    HostPort::parse(text, Some(443)).is_some_and(|address| !address.host.contains(':'))
}

/// Warns of a `host` or `host:port` that looks like the name of a Service.
fn warn_of_service(field: &Field<'_>, host: &str) {
    let name = host.split_once(':').map_or(host, |(name, _)| name);
    if name.split('.').skip(2).any(|label| label == "svc") {
        field.warn(format!(
            "containerd does not ask cluster DNS, so {name} works only with an entry for the Service's cluster IP in \
             machine.network.extraHostEntries"
        ));
    }
}

fn flag(map: &Map<'_>, name: &'static str) -> bool {
    map.optional(name).and_then(|f| f.boolean()).unwrap_or(false)
}

fn mirror(map: Map<'_>) -> Mirror {
    let mut endpoints = Vec::new();
    if let Some(field) = map.required("endpoints") {
        if field.json().as_array().is_some_and(Vec::is_empty) {
            field.reject("must not be empty");
        }
        endpoints = distinct(&field.list(), |f| f.parse_secret(endpoint).inspect(|end| warn_of_service(f, &end.host)));
    }
    let mirror = Mirror {
        endpoints,
        override_path: flag(&map, "overridePath"),
        skip_fallback: flag(&map, "skipFallback"),
        dial_timeout: map.optional("dialTimeout").and_then(|f| duration(&f, 1..=30)).unwrap_or(DEFAULT_DIAL_TIMEOUT),
    };
    map.finish();
    mirror
}

/// The error does not quote the URL, which may have a password in it.
fn endpoint(url: &str) -> Result<MirrorEndpoint, Invalid> {
    let form = "is not of the form https://host[:port][/path] or http://host[:port][/path]";
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).ok_or(form)?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    if !is_host(host) || !path.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-~".contains(&b)) {
        return Err(form.into());
    }
    Ok(MirrorEndpoint { url: url.to_owned(), host: host.to_owned() })
}

fn registry(map: Map<'_>) -> Registry {
    let auth = map.optional("auth").and_then(|f| credentials(&f));
    let tls = map.optional("tls").map(|f| tls(f.map()));
    map.finish();
    Registry { auth, tls }
}

fn credentials(field: &Field<'_>) -> Option<Credentials> {
    let map = field.map();
    let given = ["username", "password", "identityToken"].map(|name| map.optional(name));
    map.finish();
    match given.map(|field| field.map(|f| f.parse_secret(printable))) {
        [Some(username), Some(password), None] => {
            Some(Credentials::Password { username: username?, password: password? })
        }
        [None, None, Some(token)] => token.map(Credentials::IdentityToken),
        _ => {
            field.reject("needs either username and password, or identityToken");
            None
        }
    }
}

/// Line breaks are allowed, because some registries take a JSON key file as the password.
fn printable(text: &str) -> Result<String, Invalid> {
    if text.contains(|c: char| c.is_control() && c != '\n') {
        return Err("must not contain control characters".into());
    }
    Ok(text.to_owned())
}

fn tls(map: Map<'_>) -> RegistryTls {
    let tls = RegistryTls {
        ca: map.optional("ca").and_then(|f| f.parse_secret(values::certificate)),
        client_identity: map.optional("clientIdentity").and_then(|f| client_identity(f.map())),
        insecure_skip_verify: flag(&map, "insecureSkipVerify"),
    };
    map.finish();
    tls
}

fn client_identity(map: Map<'_>) -> Option<ClientIdentity> {
    let cert = map.required("crt").and_then(|f| f.parse_secret(values::certificate));
    let key = map.required("key").and_then(|f| f.parse_secret(values::private_key));
    map.finish();
    Some(ClientIdentity { cert: cert?, key: key? })
}
