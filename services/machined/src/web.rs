//! An HTTP client for servers outside the cluster.

use daemon::Failure;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::machine::Paths;

const CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";

pub(crate) type Client = hyper_util::client::legacy::Client<HttpsConnector<HttpConnector>, tonic::body::Body>;

/// Trusts the PEM-encoded certificates `ca`, or else the public authorities.
pub(crate) fn trusting(paths: &Paths, ca: Option<&str>) -> Result<ClientConfig, Failure> {
    let Some(ca) = ca else { return Ok((*daemon::tls::client_config(&paths.at(CA_BUNDLE), None)?).clone()) };
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
        roots.add(certificate?)?;
    }
    daemon::tls::install_provider();
    Ok(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth())
}

pub(crate) fn client(tls: ClientConfig) -> Client {
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
    hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(connector)
}
