//! The location and the credentials of a server that the API server calls.

use super::Credentials;
use apimachinery::tree::{bool_at, int_at, str_at};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

const HTTPS_PORT: u16 = 443;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    pub server: Server,
    /// PEM certificates to trust; if empty, those of the system.
    pub ca_bundle: Vec<u8>,
    pub insecure_skip_tls_verify: bool,
    pub credentials: Credentials,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Server {
    Url(String),
    Service(ServiceReference),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceReference {
    pub namespace: String,
    pub name: String,
    pub port: u16,
    pub path: String,
}

impl ClientConfig {
    /// Reads a webhook's `clientConfig` or an APIService's `spec`.
    pub fn parse(config: &Value) -> Self {
        let server = match config.get("service").filter(|service| service.is_object()) {
            Some(service) => Server::Service(ServiceReference {
                namespace: str_at(service, &["namespace"]).to_owned(),
                name: str_at(service, &["name"]).to_owned(),
                port: int_at(service, &["port"]).and_then(|port| port.try_into().ok()).unwrap_or(HTTPS_PORT),
                path: str_at(service, &["path"]).to_owned(),
            }),
            None => Server::Url(str_at(config, &["url"]).to_owned()),
        };
        // A damaged bundle is kept, so that it is refused rather than replaced by the system's.
        let bundle = str_at(config, &["caBundle"]);
        Self {
            server,
            ca_bundle: STANDARD.decode(bundle).unwrap_or_else(|_| bundle.into()),
            insecure_skip_tls_verify: bool_at(config, &["insecureSkipTLSVerify"]),
            credentials: Credentials::default(),
        }
    }
}

impl Server {
    /// Returns the URL, whose host is the name that the server's certificate must have.
    pub fn url(&self) -> String {
        match self {
            Server::Url(url) => url.clone(),
            Server::Service(ServiceReference { namespace, name, port, path }) => {
                format!("https://{name}.{namespace}.svc:{port}{path}")
            }
        }
    }
}
