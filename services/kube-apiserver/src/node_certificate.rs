//! Revocation of the certificates of a node whose machine was reset, removed or succeeded. Upstream has none.

use std::sync::Arc;
use std::time::Duration;

use api_resources::errors::ApiError;
use node_services::tenure::{NAMESPACE, PREFIX, Tenure};
use parking_lot::Mutex;

use crate::storage::scope::Scope;
use crate::storage::{Storage, Stored};

const GROUP: &str = "coordination.k8s.io";
/// Time for which a request waits for the Leases after the server's start.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which a new connection with a revoked certificate gets its 401.
const GRACE: Duration = Duration::from_secs(2);

/// A verified certificate of a kubelet or of another service of a node.
#[derive(Debug)]
pub struct NodeCertificate {
    lease: String,
    machine: String,
    issued_at: i64,
    /// The revision of the Lease that was judged last, and whether it revokes the certificate.
    verdict: Mutex<(i64, bool)>,
}

impl NodeCertificate {
    pub fn new(node: &str, der: &[u8]) -> Option<Self> {
        let info = pki::CertInfo::from_der(der).ok()?;
        Some(Self {
            lease: format!("{PREFIX}{node}"),
            issued_at: info.issued_at(),
            machine: info.unit,
            verdict: Mutex::default(),
        })
    }

    /// Fails with 401 if the certificate is revoked, and with 503 if that is not known yet.
    pub async fn check(&self, storage: &Storage) -> Result<(), ApiError> {
        let cache = storage.builtin(GROUP, "v1", "leases").map(|res| storage.cache(res));
        if let Some(cache) = cache.filter(|cache| !cache.is_synced()) {
            let synced = tokio::time::timeout(SYNC_TIMEOUT, cache.synced()).await;
            synced.map_err(|_| ApiError::unavailable("the revocations of nodes are not loaded yet"))?;
        }
        if self.is_revoked(storage) { Err(ApiError::unauthorized()) } else { Ok(()) }
    }

    /// Completes once the certificate is revoked, but not before a new connection has had its 401.
    pub async fn revoked(&self, storage: &Storage) {
        let Some(leases) = storage.builtin(GROUP, "v1", "leases") else { return std::future::pending().await };
        let mut lease = storage.cache(leases).subscribe_to(Scope::Key(format!("{NAMESPACE}/{}", self.lease)));
        tokio::time::sleep(GRACE).await;
        while !self.is_revoked(storage) {
            // The sender lives as long as the subscription.
            let _ = lease.changed.changed().await;
        }
        tracing::info!(lease = self.lease, "closing a connection whose node certificate is revoked");
    }

    fn is_revoked(&self, storage: &Storage) -> bool {
        let Some(lease) = self.lease(storage) else { return false };
        let mut verdict = self.verdict.lock();
        if verdict.0 != lease.revision {
            let object = lease.object();
            let tenure = Tenure::read(|name| object["metadata"]["annotations"][name].as_str());
            *verdict = (lease.revision, tenure.revokes(&self.machine, self.issued_at));
        }
        verdict.1
    }

    fn lease(&self, storage: &Storage) -> Option<Arc<Stored>> {
        storage.cached_get(storage.builtin(GROUP, "v1", "leases")?, NAMESPACE, &self.lease)
    }
}
