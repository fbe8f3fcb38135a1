//! The certificates with which listeners end TLS.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::SignatureScheme;
use rustls::sign::CertifiedKey;
use serde_json::Value;

use super::Listener;

#[derive(Debug)]
pub struct Certificate {
    pub key: Arc<CertifiedKey>,
    /// The DNS names that it is valid for.
    names: Vec<String>,
}

impl Certificate {
    /// Reads a TLS Secret. Returns `None` unless it holds a certificate and the key that belongs to it.
    pub fn from_secret(secret: &Value) -> Option<Certificate> {
        let text = |field: &str| String::from_utf8(STANDARD.decode(secret["data"][field].as_str()?).ok()?).ok();
        let chain = text("tls.crt")?;
        let key = daemon::tls::certified_key(&format!("{chain}\n{}", text("tls.key")?)).ok()?;
        Some(Certificate { key: Arc::new(key), names: pki::CertInfo::from_pem(&chain).ok()?.dns_names })
    }

    /// Rates the fit for a host: 2 for its very name, 1 for a wildcard, else 0.
    fn fit(&self, host: &str) -> u8 {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        let is_wildcard = |name: &String| parent.is_some() && name.strip_prefix("*.") == parent;
        if self.names.iter().any(|name| name == host) { 2 } else { u8::from(self.names.iter().any(is_wildcard)) }
    }
}

impl Listener {
    /// Chooses the certificate that fits a server name best, among those that the client can verify.
    pub fn certificate(&self, host: &str, schemes: &[SignatureScheme]) -> Option<&Arc<Certificate>> {
        let listed = self.certificates.matching(host).next()?;
        let usable = listed.iter().filter(|certificate| certificate.key.key.choose_scheme(schemes).is_some());
        usable.min_by_key(|certificate| std::cmp::Reverse(certificate.fit(host)))
    }
}
