//! OpenID Connect authenticator. The provider's keys are fetched, rate-limited, when no cached key verifies a token;
//! this also handles key rotation. [`claims`] validates the payload.

mod claims;
pub mod provider;

use super::bearer::TokenError;
use crate::transport::body;
use crate::transport::body::full;
use crate::user::UserInfo;
use jsonwebtoken::jwk::JwkSet;
use jsonwebtoken::{DecodingKey, Validation};
use parking_lot::Mutex;
use provider::{CaBundle, Provider};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Applies separately to the discovery document and the JWKS.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps tokens with bogus keys from putting load on the provider.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the issuer {0:?} is not an https URL without query")]
    Issuer(String),
    #[error(transparent)]
    Tls(#[from] daemon::tls::TlsError),
}

/// Authenticator for one provider, with its cached keys.
pub struct Oidc {
    provider: Provider,
    tls: TlsConnector,
    keys: Mutex<Keys>,
    fetching: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Keys {
    set: Arc<Vec<(Option<String>, DecodingKey)>>,
    last_refresh: Option<Instant>,
}

impl Oidc {
    /// Creates the authenticator. Keys are fetched on first use.
    pub fn new(provider: Provider) -> Result<Self, Error> {
        let url: Option<http::Uri> = provider.issuer.parse().ok();
        if url.is_none_or(|u| u.scheme_str() != Some("https") || u.host().is_none() || u.query().is_some()) {
            return Err(Error::Issuer(provider.issuer));
        }
        let mut tls = match &provider.ca_bundle {
            CaBundle::File(path) => daemon::tls::client_config(path, None)?,
            CaBundle::Text(pem) => tls_config(pem)?,
        };
        Arc::make_mut(&mut tls).alpn_protocols = vec![b"http/1.1".to_vec()];
        let (tls, keys) = (TlsConnector::from(tls), Mutex::default());
        Ok(Self { provider, tls, keys, fetching: tokio::sync::Mutex::default() })
    }

    /// Returns true if the configuration equals `provider`.
    pub fn is(&self, provider: &Provider) -> bool {
        self.provider == *provider
    }

    /// Compares the token's `iss` claim, without verifying the signature.
    pub fn is_issuer_of(&self, token: &str) -> bool {
        unverified_claims(token).is_some_and(|claims| claims["iss"] == self.provider.issuer.as_str())
    }

    /// Authenticates a token, refreshing the keys if necessary.
    pub async fn verify(&self, token: &str) -> Result<UserInfo, TokenError> {
        let signed = match self.verify_signature(token) {
            Some(claims) => claims,
            None => {
                self.refresh().await.map_err(TokenError::Unavailable)?;
                let no_key = || "oidc: failed to verify signature: no matching key".to_owned();
                self.verify_signature(token).ok_or_else(no_key)?
            }
        };
        Ok(claims::user(&signed, &self.provider, jsonwebtoken::get_current_timestamp().cast_signed())?)
    }

    /// Returns the claims if a cached key verifies the signature.
    fn verify_signature(&self, token: &str) -> Option<Value> {
        let header = jsonwebtoken::decode_header(token).ok()?;
        if !self.provider.algorithms.contains(&header.alg) {
            return None;
        }
        // Verify only the signature; `claims` checks times and audiences.
        let mut validation = Validation::new(header.alg);
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        let keys = self.keys.lock().set.clone();
        let matches = |kid: &Option<String>| kid.is_none() || header.kid.is_none() || *kid == header.kid;
        keys.iter()
            .filter(|(kid, _)| matches(kid))
            .find_map(|(_, key)| jsonwebtoken::decode::<Value>(token, key, &validation).ok())
            .map(|data| data.claims)
    }

    /// Fetches the keys unless a fetch was attempted recently.
    async fn refresh(&self) -> Result<(), String> {
        let begun = Instant::now();
        let _one = self.fetching.lock().await;
        // Concurrent refreshes are coalesced.
        if self.keys.lock().last_refresh.is_some_and(|last| last >= begun || last.elapsed() < MIN_REFRESH_INTERVAL) {
            return Ok(());
        }
        self.keys.lock().last_refresh = Some(Instant::now());
        let issuer = self.provider.issuer.as_str();
        let below = || format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let configuration = self.provider.discovery.clone().unwrap_or_else(below);
        let document = self.get(&configuration).await?;
        if document["issuer"] != issuer {
            return Err(format!("oidc: {configuration} has the unexpected issuer {}", document["issuer"]));
        }
        let url = document["jwks_uri"].as_str().ok_or("oidc: the discovery document has no jwks_uri")?.to_owned();
        let set: JwkSet = serde_json::from_value(self.get(&url).await?).map_err(|e| format!("oidc: {url}: {e}"))?;
        let keys = set.keys.iter().filter_map(|jwk| {
            let key = DecodingKey::from_jwk(jwk).ok()?;
            Some((jwk.common.key_id.clone(), key))
        });
        self.keys.lock().set = Arc::new(keys.collect());
        Ok(())
    }

    async fn get(&self, url: &str) -> Result<Value, String> {
        let failed = |error: &dyn std::fmt::Display| format!("oidc: {url}: {error}");
        match tokio::time::timeout(FETCH_TIMEOUT, self.fetch(url)).await {
            Ok(result) => result.map_err(|e| failed(&e)),
            Err(_) => Err(failed(&"timed out")),
        }
    }

    async fn fetch(&self, url: &str) -> Result<Value, daemon::Failure> {
        let uri: http::Uri = url.parse()?;
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("https")).ok_or("not an https URL")?;
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let tcp = TcpStream::connect((host.as_str(), authority.port_u16().unwrap_or(443))).await?;
        let stream = self.tls.connect(ServerName::try_from(host)?, tcp).await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let path = uri.path_and_query().map_or("/", |p| p.as_str());
        let request = http::Request::builder()
            .uri(path)
            .header(http::header::HOST, authority.as_str())
            .header(http::header::ACCEPT, "application/json")
            .body(full(bytes::Bytes::new()))?;
        let response = sender.send_request(request).await?;
        if !response.status().is_success() {
            return Err(format!("unexpected status {}", response.status()).into());
        }
        Ok(serde_json::from_slice(&body::read(response.into_body()).await?)?)
    }
}

/// Builds a TLS configuration that trusts only the CAs in `pem`.
fn tls_config(pem: &str) -> Result<Arc<rustls::ClientConfig>, daemon::tls::TlsError> {
    let invalid = |error: String| daemon::tls::TlsError::Config(format!("certificateAuthority: {error}"));
    daemon::tls::install_provider();
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|e| invalid(e.to_string()))?).map_err(|e| invalid(e.to_string()))?;
    }
    Ok(Arc::new(rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth()))
}

/// Decodes the claims without verifying the signature.
fn unverified_claims(token: &str) -> Option<Value> {
    jsonwebtoken::dangerous::insecure_decode_claims(token).ok()
}

#[cfg(test)]
mod tests;
