//! The server's half of OpenID Connect's authorization code flow with PKCE (RFC 7636).
//!
//! The dashboard's web page generates the `state` parameter and the PKCE verifier, and redirects the user to the
//! provider. This module exchanges the resulting code for tokens, which needs the client's secret. It does not verify
//! the ID token: the API server does.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use daemon::destination::Monitor;
use daemon::fs::with_path;
use daemon::{Failure, tls, web};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use serde_json::Value;
use tokio::sync::Semaphore;
use url::form_urlencoded::{Serializer, byte_serialize};

use crate::reply::HttpError;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Limits concurrent requests to the provider, since unauthenticated clients can cause them.
const CONCURRENCY: usize = 8;
const MAX_RESPONSE_BYTES: usize = 1 << 20;

#[derive(Debug, clap::Args)]
#[group(id = "oidc")]
pub struct Flags {
    /// The dashboard's client ID at the OpenID provider. Without it, OpenID sign-in is not offered.
    #[arg(long)]
    oidc_client_id: Option<String>,
    /// Path to the client's secret.
    #[arg(long)]
    oidc_client_secret: Option<PathBuf>,
    /// URL of the provider's metadata.
    #[arg(long)]
    oidc_discovery_url: Option<String>,
    /// Path to the CA certificates for verifying the provider. Defaults to the system's root certificates.
    #[arg(long)]
    oidc_ca: Option<PathBuf>,
    /// A scope to request in addition to `openid`. May be repeated.
    #[arg(long, default_values = ["email", "profile"])]
    oidc_scope: Vec<String>,
}

pub struct Provider {
    client_id: String,
    secret: Option<String>,
    discovery_url: String,
    scopes: String,
    client: web::Client,
    monitor: Monitor,
    concurrency: Semaphore,
}

/// An ID token and a refresh token.
pub struct Tokens {
    pub id: String,
    /// Empty if the provider gave none.
    pub refresh: String,
}

impl Provider {
    /// Returns `None` if no provider is configured.
    pub fn new(flags: Flags) -> Result<Option<Provider>, Failure> {
        let Some(client_id) = flags.oidc_client_id else { return Ok(None) };
        // machined derives these flags from the machine configuration, so the error names the fields there.
        let discovery_url = flags.oidc_discovery_url.ok_or_else(|| {
            format!("oidc.clientID: cluster.apiServer has no OpenID provider with the audience {client_id:?}")
        })?;
        let secret = flags.oidc_client_secret.map(|file| std::fs::read_to_string(&file).map_err(with_path(&file)));
        let tls = match &flags.oidc_ca {
            Some(file) => tls::roots(file)?.client(),
            None => tls::system_client(),
        };
        Ok(Some(Provider {
            monitor: Monitor::new(&discovery_url),
            client_id,
            secret: secret.transpose()?,
            discovery_url,
            scopes: format!("openid {}", flags.oidc_scope.join(" ")),
            client: web::Client::new(tls),
            concurrency: Semaphore::new(CONCURRENCY),
        }))
    }

    async fn fetch_json(&self, request: http::request::Builder, body: String) -> Result<Value, HttpError> {
        let failed = |reason: &dyn std::fmt::Display| HttpError::unavailable(format!("the OpenID provider: {reason}"));
        let request =
            request.header(ACCEPT, "application/json").body(Bytes::from(body)).map_err(|reason| failed(&reason))?;
        let exchange = async {
            let _permit = self.concurrency.acquire().await;
            self.client.fetch(request, MAX_RESPONSE_BYTES).await
        };
        let outcome = match tokio::time::timeout(TIMEOUT, exchange).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err("the request timed out".to_owned()),
        };
        match &outcome {
            // Other statuses concern one user's sign-in, and say nothing about the provider.
            Ok(response) if response.status().is_server_error() => self.monitor.failed(&response.status()),
            outcome => self.monitor.record(outcome),
        }
        let response = outcome.map_err(|reason| failed(&reason))?;
        let json: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        match json["error_description"].as_str().or(json["error"].as_str()) {
            Some(reason) => Err(HttpError::unauthorized(format!("the OpenID provider rejected the request: {reason}"))),
            None if response.status().is_success() => Ok(json),
            None => Err(failed(&response.status())),
        }
    }

    /// Fetches the provider's metadata. Returns the URL in the field that `endpoint` names, and the whole metadata.
    async fn discover(&self, endpoint: &str) -> Result<(url::Url, Value), HttpError> {
        let metadata = self.fetch_json(http::Request::get(&self.discovery_url), String::new()).await?;
        let url = metadata[endpoint].as_str().and_then(|url| url::Url::parse(url).ok());
        let missing = || HttpError::unavailable(format!("the OpenID provider has no {endpoint} with HTTPS"));
        Ok((url.filter(|url| url.scheme() == "https").ok_or_else(missing)?, metadata))
    }

    /// Returns the URL at which the user signs in. The page adds the redirect URI, the state and the PKCE challenge.
    pub async fn authorization_url(&self) -> Result<String, HttpError> {
        let (mut url, _) = self.discover("authorization_endpoint").await?;
        let pairs = [("response_type", "code"), ("client_id", &self.client_id), ("scope", &self.scopes)];
        url.query_pairs_mut().extend_pairs(pairs);
        Ok(url.into())
    }

    /// Exchanges an authorization code or a refresh token for tokens. `grant` has the fields of the form.
    pub async fn tokens(&self, grant: &[(&str, &str)]) -> Result<Tokens, HttpError> {
        let (url, metadata) = self.discover("token_endpoint").await?;
        let mut request = http::Request::post(url.as_str()).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut fields = grant.to_vec();
        let methods = metadata["token_endpoint_auth_methods_supported"].as_array();
        match &self.secret {
            // HTTP Basic authentication is the default. The ID and the secret are form-encoded first (RFC 6749, section
            // 2.3.1).
            Some(secret) if methods.is_none_or(|methods| methods.contains(&"client_secret_basic".into())) => {
                let pair = [&self.client_id, secret].map(|part| byte_serialize(part.as_bytes()).collect::<String>());
                request = request.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(pair.join(":"))));
            }
            Some(secret) => fields.extend([("client_id", self.client_id.as_str()), ("client_secret", secret)]),
            None => fields.push(("client_id", &self.client_id)),
        }
        let body = Serializer::new(String::new()).extend_pairs(fields).finish();
        let json = self.fetch_json(request, body).await?;
        let text = |name: &str| json[name].as_str().map(str::to_owned);
        let id = text("id_token").ok_or(HttpError::unauthorized("the OpenID provider gave no ID token"))?;
        Ok(Tokens { id, refresh: text("refresh_token").unwrap_or_default() })
    }
}
