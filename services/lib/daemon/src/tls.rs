//! rustls configurations from PEM files, with errors that name the file.
//!
//! Servers pick up a replaced certificate and key at their next handshake, and so do clients with [`ClientTls`]. A
//! server reads its client CAs only once.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, WantsServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

use crate::Reloading;

/// The configuration of a client that may outlive its certificate. Take the current one for each connection.
pub type ClientTls = Reloading<Arc<rustls::ClientConfig>>;

/// A server's policy for client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    None,
    /// Verifies a certificate if one is presented; an invalid one fails the handshake.
    Optional,
    /// Rejects clients without a certificate.
    Required,
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file is unreadable or lacks the expected PEM block.
    #[error("{path}: {reason}")]
    File { path: PathBuf, reason: String },
    /// Client authentication was requested without a CA.
    #[error("client certificates cannot be verified without a certificate authority file")]
    NoClientCa,
    /// The certificate and key do not match, or the CAs are unusable.
    #[error("TLS configuration: {0}")]
    Config(String),
}

/// Installs aws-lc-rs as the process's crypto provider. Idempotent.
pub fn install_provider() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

/// Builds a server configuration from PEM files.
///
/// # Errors
/// A file cannot be read or parsed, the key does not match, or `auth` needs a CA that is missing.
pub fn server_config(
    cert: &Path,
    key: &Path,
    client_ca: Option<&Path>,
    auth: ClientAuth,
    alpn: &[&[u8]],
) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    server_config_of(cert, key, client_ca.as_slice(), auth, alpn)
}

/// Like [`server_config`], with several client CA files.
pub fn server_config_of(
    cert: &Path,
    key: &Path,
    client_cas: &[&Path],
    auth: ClientAuth,
    alpn: &[&[u8]],
) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    let mut config = builder_of(client_cas, auth)?.with_cert_resolver(Arc::new(key_pair(cert, key)?));
    config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
    Ok(Arc::new(config))
}

fn key_pair(cert: &Path, key: &Path) -> Result<Reloading<Arc<CertifiedKey>>, TlsError> {
    let files = (cert.to_owned(), key.to_owned());
    Reloading::new(&[cert, key], move || {
        let (cert, key) = &files;
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let pair = CertifiedKey::from_der(certificates(cert)?, private_key(key)?, &provider);
        pair.map(Arc::new).map_err(|e| TlsError::Config(format!("{}: {e}", cert.display())))
    })
}

impl ResolvesServerCert for Reloading<Arc<CertifiedKey>> {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

/// Like [`server_config`], for a certificate that is not in a file.
pub fn server_config_with(
    resolver: Arc<dyn ResolvesServerCert>,
    client_ca: Option<&Path>,
    auth: ClientAuth,
    alpn: &[&[u8]],
) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    let mut config = builder_of(client_ca.as_slice(), auth)?.with_cert_resolver(resolver);
    config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
    Ok(Arc::new(config))
}

fn builder_of(
    client_cas: &[&Path],
    auth: ClientAuth,
) -> Result<rustls::ConfigBuilder<rustls::ServerConfig, WantsServerCert>, TlsError> {
    install_provider();
    let builder = rustls::ServerConfig::builder();
    Ok(match auth {
        ClientAuth::None => builder.with_no_client_auth(),
        ClientAuth::Optional | ClientAuth::Required => {
            let verifier = WebPkiClientVerifier::builder(Arc::new(roots_of(client_cas)?));
            let verifier = if auth == ClientAuth::Optional { verifier.allow_unauthenticated() } else { verifier };
            builder.with_client_cert_verifier(verifier.build().map_err(|e| TlsError::Config(e.to_string()))?)
        }
    })
}

/// Parses a certificate chain and its key from one PEM string.
///
/// # Errors
/// The certificate or key is missing, or they do not match.
pub fn certified_key(pem: &str) -> Result<CertifiedKey, TlsError> {
    install_provider();
    let wrong = |e: &dyn std::fmt::Display| TlsError::Config(e.to_string());
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|e| wrong(&e))?;
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    CertifiedKey::from_der(chain.map_err(|e| wrong(&e))?, key, &provider).map_err(|e| wrong(&e))
}

/// Builds a client configuration that trusts only `ca`, with an optional client certificate and key.
pub fn client_config(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<Arc<rustls::ClientConfig>, TlsError> {
    install_provider();
    let builder = rustls::ClientConfig::builder().with_root_certificates(roots(ca)?);
    let config = match identity {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => builder
            .with_client_auth_cert(certificates(cert)?, private_key(key)?)
            .map_err(|e| TlsError::Config(format!("{}: {e}", cert.display())))?,
    };
    Ok(Arc::new(config))
}

/// Like [`client_config`], following the files. Each reload starts without sessions to resume, as those would carry on
/// the previous certificate.
pub fn client_tls(ca: &Path, identity: Option<(&Path, &Path)>, alpn: &[&[u8]]) -> Result<ClientTls, TlsError> {
    let paths: Vec<&Path> = identity.into_iter().flat_map(<[&Path; 2]>::from).chain([ca]).collect();
    let (ca, identity) = (ca.to_owned(), identity.map(|(cert, key)| (cert.to_owned(), key.to_owned())));
    let alpn: Vec<Vec<u8>> = alpn.iter().map(|p| p.to_vec()).collect();
    Reloading::new(&paths, move || {
        let mut config = client_config(&ca, identity.as_ref().map(|(cert, key)| (cert.as_path(), key.as_path())))?;
        Arc::make_mut(&mut config).alpn_protocols.clone_from(&alpn);
        Ok(config)
    })
}

fn file_error(path: &Path, reason: impl ToString) -> TlsError {
    TlsError::File { path: path.to_owned(), reason: reason.to_string() }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain: Vec<_> =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(|e| file_error(path, e))?;
    if chain.is_empty() { Err(file_error(path, "holds no certificate")) } else { Ok(chain) }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_file(path).map_err(|e| file_error(path, e))
}

/// Builds a verifier for one CA file, to distinguish the clients of a listener that trusts several.
pub fn client_verifier(ca: &Path) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    install_provider();
    let verifier = WebPkiClientVerifier::builder(Arc::new(roots(ca)?)).build();
    verifier.map_err(|e| TlsError::Config(e.to_string()))
}

/// Builds a verifier for a PEM bundle, which also admits clients without a certificate.
pub fn optional_client_verifier(bundle: &str) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    install_provider();
    let wrong = |e: &dyn std::fmt::Display| TlsError::Config(e.to_string());
    let mut store = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(bundle.as_bytes()) {
        store.add(certificate.map_err(|e| wrong(&e))?).map_err(|e| wrong(&e))?;
    }
    WebPkiClientVerifier::builder(Arc::new(store)).allow_unauthenticated().build().map_err(|e| wrong(&e))
}

/// Verifies a client's chain, leaf first, at the current time.
pub fn is_good(verifier: &dyn ClientCertVerifier, chain: &[CertificateDer<'_>]) -> bool {
    let Some((own, rest)) = chain.split_first() else { return false };
    verifier.verify_client_cert(own, rest, UnixTime::now()).is_ok()
}

fn roots_of(paths: &[&Path]) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for path in paths {
        store.extend(roots(path)?.roots);
    }
    if store.is_empty() { Err(TlsError::NoClientCa) } else { Ok(store) }
}

fn roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in certificates(path)? {
        store.add(certificate).map_err(|e| file_error(path, e))?;
    }
    Ok(store)
}
