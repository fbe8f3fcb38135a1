//! The RPC Kubeconfig, which issues a kubeconfig with a new client certificate for one user.

use machine_api::v1::{KubeconfigRequest, KubeconfigResponse};
use machine_config::{Cluster, ControlPlane, Role};
use pki::{Ca, Issued, KeyPair};
use tonic::Status;

use super::Running;
use super::client_certificates::Grant;
use crate::identity::kubeconfig;

pub(super) fn call(running: &Running, request: &KubeconfigRequest) -> Result<KubeconfigResponse, Status> {
    let Role::ControlPlane(keys) = &running.config.role else {
        return Err(Status::failed_precondition("a worker cannot issue a kubeconfig: ask a control-plane machine"));
    };
    let KubeconfigRequest { user, groups, ttl_seconds } = request;
    let grant = Grant::new(user, groups, *ttl_seconds)?;
    let text = issue(&running.config.cluster, keys, &grant).map_err(|e| Status::internal(e.to_string()))?;
    tracing::info!("kubeconfig issued to {user:?} ({}) for {ttl_seconds}s", groups.join(", "));
    Ok(KubeconfigResponse { kubeconfig: text.into_bytes() })
}

fn issue(cluster: &Cluster, keys: &ControlPlane, grant: &Grant) -> Result<String, pki::Error> {
    let ca = Ca::from_pem(&cluster.ca_cert, &keys.cluster_ca_key)?;
    let key = KeyPair::generate()?;
    let cert_pem = grant.sign(&ca, &pki::csr(&key, &grant.user)?)?;
    let identity = Issued { cert_pem, key_pem: key.private_pem().to_owned() };
    Ok(kubeconfig::render(&cluster.name, &grant.user, &cluster.endpoint.to_string(), &cluster.trusted_cas(), &identity))
}
