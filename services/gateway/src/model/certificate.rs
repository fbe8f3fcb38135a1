//! Parses the certificates in TLS Secrets, and chooses the one that a listener presents for a server name.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::SignatureScheme;
use rustls::sign::CertifiedKey;
use serde_json::Value;

use super::Listener;

/// A self-signed certificate like ingress-nginx's "fake certificate". It is useful when a proxy in front of the gateway
/// connects with TLS but does not verify the certificate.
static DEFAULT: LazyLock<Option<Arc<Certificate>>> = LazyLock::new(|| {
    let request = pki::IssueRequest {
        common_name: "Corten default certificate".to_owned(),
        dns_names: vec!["ingress.local".to_owned()],
        usage: pki::Usage::Server,
        valid_for_days: 3650,
        ..Default::default()
    };
    let issued = pki::self_signed(&request).ok()?;
    Certificate::from_pem("", &issued.cert_pem, &issued.key_pem).map(Arc::new)
});

/// How well a certificate matches a host name, from worst to best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum NameMatch {
    None,
    Wildcard,
    Exact,
}

#[derive(Debug)]
pub struct Certificate {
    pub key: Arc<CertifiedKey>,
    /// The namespace of its Secret.
    namespace: String,
    /// The DNS names that it is valid for, in lower case.
    names: BTreeSet<String>,
}

impl Certificate {
    /// Reads a TLS Secret. Returns `None` unless it holds a certificate and the key that belongs to it.
    pub fn from_secret(secret: &Value) -> Option<Certificate> {
        let text = |field: &str| String::from_utf8(STANDARD.decode(secret["data"][field].as_str()?).ok()?).ok();
        Certificate::from_pem(apimachinery::meta::namespace(secret), &text("tls.crt")?, &text("tls.key")?)
    }

    fn from_pem(namespace: &str, chain: &str, key: &str) -> Option<Certificate> {
        let pair = pki::certified_key(chain.as_bytes(), key.as_bytes());
        let key = Arc::new(pair.inspect_err(|error| tracing::warn!(%error, "a TLS Secret is unusable")).ok()?);
        let info = pki::CertInfo::from_pem(chain).ok()?;
        let names = if info.dns_names.is_empty() { vec![info.common_name] } else { info.dns_names };
        Some(Certificate {
            key,
            namespace: namespace.to_owned(),
            names: names.iter().map(|name| name.to_ascii_lowercase()).collect(),
        })
    }

    pub fn is_for(&self, host: &str) -> bool {
        self.name_match(host) != NameMatch::None
    }

    fn name_match(&self, host: &str) -> NameMatch {
        if self.names.contains(host) {
            NameMatch::Exact
        } else if host.split_once('.').is_some_and(|(_, parent)| self.names.contains(&format!("*.{parent}"))) {
            NameMatch::Wildcard
        } else {
            NameMatch::None
        }
    }
}

impl Listener {
    /// Chooses the certificate for a server name, among those whose key supports one of the client's signature
    /// `schemes`.
    ///
    /// The first choice is the best match among the certificates that are configured for the name. If there is none,
    /// any certificate that an Ingress lists for the name in `spec.tls` is used (`fallback_certificates`), preferably
    /// one that is valid for the name. The last resort is the self-signed default.
    pub fn certificate(&self, host: &str, schemes: &[SignatureScheme]) -> Option<&Arc<Certificate>> {
        let is_usable = |certificate: &&Arc<Certificate>| {
            let private_key = &certificate.key.key;
            // A namespace must not present its certificate for a host name that another namespace owns.
            self.owners.admits(host, &certificate.namespace) && private_key.choose_scheme(schemes).is_some()
        };
        // `matching` yields the most specific entry first, and only that entry counts.
        let listed = self.certificates.matching(host).take(1).flatten().filter(is_usable);
        // This picks the first of several equally good matches, whereas `max_by_key` would pick the last.
        if let Some(best) = listed.min_by_key(|certificate| std::cmp::Reverse(certificate.name_match(host))) {
            return Some(best);
        }
        let fallbacks = || self.fallback_certificates.matching(host).flatten().filter(is_usable);
        if let Some(valid) = fallbacks().find(|certificate| certificate.is_for(host)) {
            return Some(valid);
        }
        if let Some(first) = fallbacks().next() {
            return Some(first);
        }
        if self.has_default_certificate { DEFAULT.as_ref() } else { None }
    }
}
