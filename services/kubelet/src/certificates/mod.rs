//! TLS bootstrapping and certificate rotation. Certificates are requested with CertificateSigningRequests, stored in
//! the certificate directory, renewed before they expire and reloaded without a restart.
//!
//! [`plan`] holds the pure decisions and [`store`] the files; this module talks to the API server.

mod error;
mod plan;
mod provided;
mod store;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::config_file;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::Client;
use client::resource::Resource;
use controller::{Informer, InformerParams};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use parking_lot::RwLock;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use serde_json::Value;

use crate::config::{Flags, KubeletConfiguration};
use crate::metrics::{self, Rotation};
use crate::path_error::PathError;
use crate::shared::Shared;
use error::CertificateError;
use plan::CsrStatus;
pub use plan::Role;
pub use provided::read_expiries;

const REQUESTS: Resource<'static> =
    Resource::new("certificates.k8s.io", "v1", "certificatesigningrequests", "CertificateSigningRequest", false);

/// Time to wait for a CSR to be issued before creating a new one.
const CSR_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// The serving certificate that the cluster has issued, else that of `tlsCertFile`. Without either, handshakes fail.
#[derive(Debug)]
pub struct ServingCertificate {
    issued: RwLock<Option<Arc<CertifiedKey>>>,
    file: Option<Arc<dyn ResolvesServerCert>>,
}

impl ServingCertificate {
    pub fn new(config: &KubeletConfiguration) -> Result<Self, daemon::Failure> {
        let has_file = !config.server_tls_bootstrap || !config.tls_cert_file.as_os_str().is_empty();
        let file = has_file.then(|| daemon::tls::key_pair(&config.tls_cert_file, &config.tls_private_key_file));
        Ok(ServingCertificate { issued: RwLock::new(None), file: file.transpose()? })
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let issued = self.issued.read().clone();
        let current = issued.or_else(|| self.file.as_ref()?.resolve(hello));
        if current.is_none() {
            tracing::warn!("no serving certificate available for the kubelet");
        }
        current
    }
}

/// Requests and stores one of the node's certificates.
struct CertificateManager {
    client: Client,
    role: Role,
    node: String,
    ips: Vec<String>,
    dir: PathBuf,
}

/// Obtains a client certificate with the bootstrap kubeconfig, unless the node has an unexpired one.
pub async fn bootstrap(flags: &Flags, node: &str, shutdown: &Shutdown) -> daemon::Outcome {
    let Some(path) = &flags.bootstrap_kubeconfig else { return Ok(()) };
    let dir = flags.certificate_dir();
    let pem = store::current(&dir, Role::Client.stem());
    let good = store::load(&dir, Role::Client.stem(), pki::now()).is_some();
    // A kubeconfig that does not use our certificate is managed externally.
    if flags.kubeconfig.exists() && (good || !pem.exists()) {
        return Ok(());
    }
    if !good {
        let client = Client::from_kubeconfig(path)?;
        let manager =
            CertificateManager { client, role: Role::Client, node: node.to_owned(), ips: Vec::new(), dir: dir.clone() };
        tokio::select! {
            () = shutdown.wait() => return Ok(()),
            _ = manager.renew() => {}
        }
    }
    let text = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let config: Value = config_file::parse_lenient(&text).map_err(|e| format!("{}: {e}", path.display()))?;
    let own = plan::kubeconfig(&config, &pem.to_string_lossy()).map_err(|e| format!("{}: {e}", path.display()))?;
    write_private(&flags.kubeconfig, &own.to_string()).map_err(|e| PathError::new(&flags.kubeconfig, e))?;
    tracing::info!(kubeconfig = %flags.kubeconfig.display(), "TLS bootstrap completed");
    Ok(())
}

fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let mut file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())
}

/// Lists the certificates for which rotation is enabled.
pub fn roles(config: &KubeletConfiguration) -> impl Iterator<Item = Role> {
    let all = [(config.rotate_certificates, Role::Client), (config.server_tls_bootstrap, Role::Server)];
    all.into_iter().filter_map(|(is_enabled, role)| is_enabled.then_some(role))
}

/// Rotates one certificate until shutdown.
pub async fn run(shared: Arc<Shared>, serving: Arc<ServingCertificate>, role: Role, dir: PathBuf, shutdown: Shutdown) {
    let manager = CertificateManager {
        client: shared.client.clone(),
        role,
        node: shared.node_name.clone(),
        ips: shared.host_ips.clone(),
        dir,
    };
    let install = |pem: &str| match role {
        Role::Client => shared.client.set_certificate(pem.as_bytes()).map_err(daemon::Failure::from),
        Role::Server => {
            let key = daemon::tls::certified_key(pem)?;
            *serving.issued.write() = Some(Arc::new(key));
            Ok(())
        }
    };
    rotation(role).add_errors(0);
    let mut pair = store::load(&manager.dir, role.stem(), pki::now());
    loop {
        rotation(role).set_expiry(pair.as_ref().map(|(_, info)| info.not_after));
        let due = match &pair {
            Some((pem, info)) => {
                if let Err(error) = install(pem) {
                    tracing::error!(?role, %error, "failed to load the certificate");
                }
                plan::renew_at(info.not_before, info.not_after, rand::random::<f64>())
            }
            // Replace any pre-provisioned certificate immediately.
            None => 0,
        };
        let pause = Duration::from_secs(u64::try_from(due - pki::now()).unwrap_or(0));
        tracing::info!(?role, seconds = pause.as_secs(), "waiting for the next certificate rotation");
        tokio::select! {
            () = shutdown.wait() => return,
            () = tokio::time::sleep(pause) => {}
        }
        tokio::select! {
            () = shutdown.wait() => return,
            fresh = manager.renew() => pair = Some(fresh),
        }
    }
}

fn rotation(role: Role) -> &'static Rotation {
    match role {
        Role::Client => &metrics::CLIENT_CERTIFICATE,
        Role::Server => &metrics::SERVER_CERTIFICATE,
    }
}

impl CertificateManager {
    /// Retries until a certificate is issued.
    async fn renew(&self) -> (String, pki::CertInfo) {
        let mut backoff = RETRY;
        loop {
            match self.obtain().await {
                Ok(fresh) => return fresh,
                Err(error) => tracing::warn!(role = ?self.role, %error, "failed to obtain a certificate"),
            }
            rotation(self.role).add_errors(1);
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn obtain(&self) -> Result<(String, pki::CertInfo), CertificateError> {
        let key = pki::KeyPair::generate()?;
        let request = pki::csr_for(&key, &self.role.names(&self.node, &self.ips))?;
        let object = plan::object(self.role, &STANDARD.encode(request));
        let created = self.client.create(REQUESTS, None, &object).await?;
        let name = created["metadata"]["name"].as_str().unwrap_or_default();
        let response = tokio::time::timeout(CSR_TIMEOUT, self.wait_for_certificate(name)).await;
        let certificate = response.map_err(|_| CertificateError::Timeout { name: name.to_owned() })??;
        let pem = format!("{certificate}{}", key.private_pem());
        let info = pki::CertInfo::from_pem(&pem)?;
        let timestamp: String = apimachinery::time::now_rfc3339()
            .trim_end_matches('Z')
            .chars()
            .map(|c| if c.is_ascii_digit() { c } else { '-' })
            .collect();
        let (dir, stem, content) = (self.dir.clone(), self.role.stem(), pem.clone());
        let saved = daemon::task::blocking(move || store::save(&dir, stem, &content, &timestamp)).await;
        saved.map_err(|e| PathError::new(&self.dir, e))?;
        tracing::info!(role = ?self.role, request = name, "certificate issued");
        Ok((pem, info))
    }

    /// Watches the CSR and returns the issued certificate as PEM.
    async fn wait_for_certificate(&self, name: &str) -> Result<String, CertificateError> {
        let params = InformerParams { field_selector: format!("metadata.name={name}"), ..InformerParams::default() };
        let informer = Informer::start(self.client.clone(), REQUESTS, params);
        let mut changes = informer.subscribe();
        while let Some(change) = changes.recv().await {
            match plan::csr_status(change.object()) {
                CsrStatus::Pending => {}
                CsrStatus::Refused(condition) => return Err(CertificateError::Rejected { condition }),
                CsrStatus::Issued(text) => {
                    let bytes = STANDARD
                        .decode(text)
                        .map_err(|source| CertificateError::NotBase64 { name: name.to_owned(), source })?;
                    return String::from_utf8(bytes)
                        .map_err(|source| CertificateError::NotUtf8 { name: name.to_owned(), source });
                }
            }
        }
        Err(CertificateError::WatchEnded { name: name.to_owned() })
    }
}
