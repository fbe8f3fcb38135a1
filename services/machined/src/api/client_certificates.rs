//! The RPCs CredentialsCreate, CredentialsRenew, CredentialsRevoke and Revocations, which issue and revoke users'
//! client certificates for the machine API.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use machine_api::ROLES;
use machine_api::v1::*;
use machine_config::Role;
use pki::{Ca, CertInfo, Requested, Uses};
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::{Api, Running, State};
use crate::identity::credentials::MACHINE_CA;
use crate::identity::revocations;
use crate::machine::{Machine, RevocationSync};

/// A certificate with this organization in its subject cannot be renewed.
pub(super) const NO_RENEWAL: &str = "os:no-renewal";
const MAX_TTL_SECONDS: i64 = 365 * 24 * 3600;
/// The time by which [`Ca::grant`] backdates a certificate.
const BACKDATED_SECONDS: i64 = 300;
/// The limit of a common name in RFC 5280.
const MAX_NAME_CHARACTERS: usize = 64;

pub(super) type Stream = BoxStream<'static, Result<RevocationsResponse, Status>>;

/// The contents of a user's certificate.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) user: String,
    /// The organizations of the subject, which hold the user's roles.
    pub(super) groups: Vec<String>,
    /// The lifetime of the certificate.
    pub(super) seconds: i64,
}

impl Grant {
    pub(super) fn new(user: &str, groups: &[String], ttl_seconds: u64) -> Result<Self, Status> {
        for group in groups {
            check_name(group)?;
        }
        check_name(user)?;
        let seconds = i64::try_from(ttl_seconds).ok().filter(|seconds| (1..=MAX_TTL_SECONDS).contains(seconds));
        let seconds = seconds.ok_or_else(|| Status::invalid_argument("the lifetime must be between 1s and 8760h"))?;
        Ok(Self { user: user.to_owned(), groups: groups.to_vec(), seconds })
    }

    fn requested(request: &CredentialsCreateRequest) -> Result<Self, Status> {
        if request.roles.is_empty() || request.roles.iter().any(|role| !ROLES.contains(&role.as_str())) {
            return Err(Status::invalid_argument(format!("the roles must be one or more of {}", ROLES.join(", "))));
        }
        let mut grant = Self::new(&request.user, &request.roles, request.ttl_seconds)?;
        if request.no_renewal {
            grant.groups.push(NO_RENEWAL.to_owned());
        }
        Ok(grant)
    }

    /// Builds a grant with the same name, roles and lifetime as the certificate `old`.
    fn renewed(old: &CertInfo) -> Result<Self, Status> {
        if old.organizations.iter().any(|group| group == NO_RENEWAL) {
            return Err(Status::failed_precondition("these credentials cannot be renewed: ask an administrator"));
        }
        let roles = old.organizations.iter().filter(|group| ROLES.contains(&group.as_str()));
        let seconds = (old.not_after - old.not_before - BACKDATED_SECONDS).min(MAX_TTL_SECONDS);
        Ok(Self { user: old.common_name.clone(), groups: roles.cloned().collect(), seconds })
    }

    /// Issues the certificate for the public key in a CSR. All other fields of the CSR are ignored.
    pub(super) fn sign(&self, ca: &Ca, csr: &str) -> Result<String, pki::Error> {
        let requested = Requested {
            common_name: self.user.clone(),
            organizations: self.groups.clone(),
            public_key_info: Requested::from_pem(csr)?.public_key_info,
            ..Requested::default()
        };
        let uses = Uses { digital_signature: true, client_auth: true, ..Uses::default() };
        ca.grant(&requested, uses, pki::now() + self.seconds)
    }
}

fn check_name(name: &str) -> Result<(), Status> {
    if (1..=MAX_NAME_CHARACTERS).contains(&name.chars().count()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("{name:?} is not a name of 1 to {MAX_NAME_CHARACTERS} printable characters")))
}

pub(super) fn create(
    machine: &Machine,
    running: &Running,
    request: &CredentialsCreateRequest,
) -> Result<CredentialsResponse, Status> {
    issue(machine, running, &Grant::requested(request)?, &request.csr)
}

pub(super) fn renew(
    machine: &Machine,
    running: &Running,
    caller: &CertInfo,
    csr: &str,
) -> Result<CredentialsResponse, Status> {
    issue(machine, running, &Grant::renewed(caller)?, csr)
}

fn issue(machine: &Machine, running: &Running, grant: &Grant, csr: &str) -> Result<CredentialsResponse, Status> {
    let Role::ControlPlane(keys) = &running.config.role else {
        return Err(Status::failed_precondition("a worker cannot issue credentials: ask a control-plane machine"));
    };
    let Grant { user, groups, seconds } = grant;
    if machine.revoked.borrow().contains(user) {
        return Err(Status::failed_precondition(format!("the name {user:?} is permanently revoked: choose another")));
    }
    let ca = Ca::from_pem(&running.config.machine.ca_cert, &keys.machine_ca_key);
    let ca = ca.map_err(|error| Status::internal(error.to_string()))?;
    let certificate = grant.sign(&ca, csr).map_err(|error| Status::invalid_argument(error.to_string()))?;
    // The client also gets the CA certificates that this machine trusts.
    let trusted = std::fs::read_to_string(machine.paths.at(MACHINE_CA));
    let trusted = trusted.map_err(|error| Status::internal(format!("{MACHINE_CA}: {error}")))?;
    tracing::info!("credentials issued to {user:?} ({}) for {seconds}s", groups.join(", "));
    Ok(CredentialsResponse { certificate, ca: trusted })
}

pub(super) async fn revoke(api: &Api, caller: &CertInfo, user: &str) -> Result<CredentialsRevokeResponse, Status> {
    check_name(user)?;
    // This ensures that at least one administrator remains.
    if caller.common_name == user {
        return Err(Status::failed_precondition(
            "you cannot revoke your own name: first create credentials with another name",
        ));
    }
    tracing::info!("the credentials of {user:?} are revoked");
    revocations::add(&api.machine, [user.to_owned()])
        .await
        .map_err(|error| Status::internal(format!("the revocation is in force, but not stored: {error}")))?;
    // Other machines learn of a revocation only from a control-plane machine.
    let is_shared = matches!(&api.state, State::Running(applier) if applier.running().config.role != Role::Worker);
    Ok(CredentialsRevokeResponse { is_shared })
}

/// Streams the names of all revoked users, immediately and again after each change.
pub(super) fn revoked(machine: &Arc<Machine>) -> Stream {
    let mut revocation_sync = machine.revocation_sync.subscribe();
    // The stream ends when machined stops, because an open stream would delay the shutdown.
    let stopped = async move { revocation_sync.wait_for(|state| *state == RevocationSync::Stopped).await.map(drop) };
    // `is_stale` says that this machine may have missed revocations. It is read before the names, so that an outdated
    // set is never reported as current.
    let is_stale = machine.revocation_sync.borrow().is_stale();
    let sets = WatchStream::new(machine.revoked.subscribe());
    let response = move |names| Ok(RevocationsResponse { users: Vec::from_iter(names), is_stale });
    sets.map(response).take_until(stopped).boxed()
}

#[cfg(test)]
mod tests {
    use machine_api::{MACHINE, READER};

    use super::*;

    fn request(user: &str, roles: &[&str], ttl_seconds: u64) -> CredentialsCreateRequest {
        let roles = roles.iter().map(ToString::to_string).collect();
        CredentialsCreateRequest { user: user.to_owned(), roles, ttl_seconds, ..Default::default() }
    }

    fn signed(grant: &Grant) -> CertInfo {
        // The name in the CSR is ignored: the certificate gets the grant's name.
        let csr = pki::csr(&pki::KeyPair::generate().unwrap(), "admin").unwrap();
        CertInfo::from_pem(&grant.sign(&Ca::generate("ca").unwrap(), &csr).unwrap()).unwrap()
    }

    #[test]
    fn a_request_needs_a_valid_name_user_roles_and_a_lifetime_of_up_to_a_year() {
        for (wrong, expected_error) in [
            (request("", &[READER], 60), "is not a name"),
            (request("jane\nadmin", &[READER], 60), "is not a name"),
            (request("jane", &[], 60), "roles"),
            // The role of machines cannot be granted to a user.
            (request("jane", &[READER, MACHINE], 60), "roles"),
            (request("jane", &[READER], 0), "lifetime"),
            (request("jane", &[READER], 366 * 24 * 3600), "lifetime"),
        ] {
            assert!(Grant::requested(&wrong).unwrap_err().message().contains(expected_error), "{wrong:?}");
        }
    }

    #[test]
    fn renewal_keeps_the_roles_and_the_lifetime() {
        let first = Grant::requested(&request("jane", &[READER], 3600)).unwrap();
        let second = Grant::renewed(&signed(&first)).unwrap();
        assert_eq!((&second.user, &second.groups), (&first.user, &first.groups));
        // The lifetime may come out a few seconds shorter, because the clock advances during the signing.
        assert!((3595..=3600).contains(&second.seconds), "{second:?}");
        let once = CredentialsCreateRequest { no_renewal: true, ..request("jane", &[READER], 3600) };
        assert!(Grant::renewed(&signed(&Grant::requested(&once).unwrap())).is_err());
    }
}
