//! The RPC SignInLink, which lets a user of the machine API sign in to the web dashboard.
//!
//! It issues certificates for one session, and writes them to a file that is named after a random code. The user gets
//! only the code, which the dashboard accepts once. The certificates never leave the machine, because Kubernetes cannot
//! revoke a certificate. The dashboard instead ends a session when the machine API rejects its user.

use daemon::fs::WriteOptions;
use machine_api::v1::{SignIn, SignInLinkResponse};
use machine_api::{ADMIN, ROLES, web};
use machine_config::{Config, ControlPlane, Role};
use pki::{Ca, CertInfo, KeyPair};
use prost::Message as _;
use tonic::Status;

use super::Running;
use super::client_certificates::{Grant, NO_RENEWAL};
use crate::host::files;
use crate::machine::Machine;
use crate::subsystems::services::args::PKI;

/// The limit on unused links on one machine. At the limit, a new link replaces the oldest one.
const MAX_LINKS: usize = 64;

pub(super) fn link(machine: &Machine, running: &Running, caller: &CertInfo) -> Result<SignInLinkResponse, Status> {
    let config = &running.config;
    let Role::ControlPlane(keys) = &config.role else {
        return Err(Status::failed_precondition("a worker has no dashboard: ask a control-plane machine"));
    };
    let Some(dashboard) = &config.cluster.dashboard else {
        return Err(Status::failed_precondition("the dashboard is switched off by cluster.dashboard.disabled"));
    };
    let sign_in = issue(config, keys, caller).map_err(|error| Status::internal(error.to_string()))?;
    let directory = machine.paths.at(web::LINKS);
    let mut links = Vec::new();
    for entry in std::fs::read_dir(&directory).into_iter().flatten().flatten() {
        if let Ok(modified) = entry.metadata().and_then(|metadata| metadata.modified()) {
            links.push((modified, entry.path()));
        }
    }
    // Sort the links by their time of modification, oldest first.
    links.sort();
    // Remove the oldest links to make room. Errors are ignored, since the dashboard may be removing the same files.
    for (_, path) in links.iter().rev().skip(MAX_LINKS - 1) {
        let _ = files::remove(path);
    }
    let code = format!("{:032x}", rand::random::<u128>());
    files::replace(&directory.join(&code), &sign_in.encode_to_vec(), WriteOptions::PRIVATE.directory_mode(0o700))
        .map_err(|error| Status::internal(error.to_string()))?;
    // Unless a certificate is configured, the dashboard serves a certificate from the cluster's CA. Browsers do not
    // trust that CA, so the user needs the certificate's fingerprint to verify the dashboard.
    let fingerprint = if dashboard.certificate.is_none() { dashboard_fingerprint(machine) } else { None };
    Ok(SignInLinkResponse {
        code,
        host: dashboard.name.clone().unwrap_or_default(),
        fingerprint: fingerprint.unwrap_or_default(),
    })
}

fn dashboard_fingerprint(machine: &Machine) -> Option<String> {
    let pem = std::fs::read_to_string(machine.paths.at(format!("{PKI}/dashboard.crt"))).ok()?;
    let chain = pki::certificates_from_pem(&pem).ok()?;
    Some(pki::fingerprint(chain.first()?))
}

/// Issues the session's certificates for the machine API and for Kubernetes. Their groups are the caller's roles.
///
/// In Kubernetes, an administrator also gets `system:masters`, since administrators can fetch any kubeconfig anyway.
/// Other users get only the rights that RBAC grants to their groups.
fn issue(config: &Config, keys: &ControlPlane, caller: &CertInfo) -> Result<SignIn, pki::Error> {
    let user = caller.common_name.clone();
    let now = pki::now();
    let roles: Vec<_> = caller.organizations.iter().filter(|group| ROLES.contains(&group.as_str())).cloned().collect();
    // The session must not outlive the caller's own certificate. `NO_RENEWAL` below keeps it from being extended.
    let seconds = web::SESSION_SECONDS.min(caller.not_after - now);
    let key = KeyPair::generate()?;
    let csr = pki::csr(&key, &user)?;
    let sign = |ca: Ca, user: String, extra_group: Option<&str>| {
        Grant { user, groups: roles.iter().cloned().chain(extra_group.map(str::to_owned)).collect(), seconds }
            .sign(&ca, &csr)
    };
    let is_admin = roles.iter().any(|role| role == ADMIN);
    let masters = if is_admin { Some("system:masters") } else { None };
    let machine_ca = Ca::from_pem(&config.machine.ca_cert, &keys.machine_ca_key)?;
    let cluster_ca = Ca::from_pem(&config.cluster.ca_cert, &keys.cluster_ca_key)?;
    Ok(SignIn {
        link_expires: now + web::LINK_SECONDS,
        expires: now + seconds,
        key: key.private_pem().to_owned(),
        machine_certificate: sign(machine_ca, user.clone(), Some(NO_RENEWAL))?,
        kubernetes_certificate: sign(cluster_ca, format!("os:{user}"), masters)?,
        user,
        roles,
    })
}
