//! The RPCs Join and Leave, as a control-plane machine serves them. With Join, a worker obtains certificates for its
//! own name and addresses. It authenticates with a bootstrap token or, for a renewal, with its machine certificate.
//! `plan` authorizes the request. The certificates' contents derive only from the name and addresses, with the same
//! templates as on control-plane machines.
//!
//! The Lease `kube-system/machine-NAME` records which machine key holds a name. The Node owns the Lease once it
//! registers, so deleting the Node frees the name. Only an administrator may delete the Node, because it carries the
//! taints and the cordon that confine its machine. An administrator can also [`release`] the name and keep the Node.
//!
//! A second record, the name's [`tenure`], outlives the Node. It says which earlier holders of the name are revoked.
//! A machine's certificates stay valid until the tenure revokes them.
//!
//! A worker that the autoscaler has powered off has neither a Node nor a Lease. Its Machine object (see [`Lifecycle`])
//! then keeps the name reserved for the key that held it.

mod leave;
mod plan;
mod release;

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use client::resource::{LEASES, NODES};
use client::{Client, Patch, Resource};
use daemon::task;
use jiff::Timestamp;
use machine_api::v1::{JoinRequest, JoinResponse};
use machine_config::{Config, ControlPlane, Role};
use pki::IssueRequest;
use serde_json::{Value, json};
use tonic::Status;

use super::connection::Peer;
use super::{Running, api_client, api_status};
use crate::identity::credentials::{self, Authorities, node_requests};
use crate::identity::join::lease_name;
use crate::identity::lifecycle::Lifecycle;
use crate::identity::node_metadata::NodeMetadata;
use crate::identity::tenure::{self, Record};
use crate::identity::{proof, tokens};
use crate::machine::Machine;
use crate::subsystems::membership::roster;
pub(super) use leave::leave;
use plan::{Certificate, Grant, Holder, InUse, Node, REGISTRATION_TIMEOUT, Requester, Token};

const NAMESPACE: &str = "kube-system";
const CLUSTER_SCOPED: bool = false;
const SELF_REVIEWS: Resource =
    Resource::new("authentication.k8s.io", "v1", "selfsubjectreviews", "SelfSubjectReview", CLUSTER_SCOPED);
/// How long to wait for a new cluster's API server. This is shorter than the joining machine's RPC timeout.
const API_SERVER_TIMEOUT: Duration = Duration::from_secs(8);

/// Serves Join. The caller needs a bootstrap token, unless it presents its machine certificate or has signed the
/// request with the key that holds its name. Malformed tokens are rejected before any request to the API server. In a
/// new cluster, the call first waits until the configuration's initial token has been created.
///
/// A signature replaces the token only in a cluster with Machine objects, whose workers may be powered off.
///
/// If the name changes hands, the certificates that were issued for it up to a *cutoff* time are revoked.
pub(super) async fn call(
    machine: &Machine,
    running: &Running,
    peer: Option<&Peer>,
    request: JoinRequest,
) -> Result<JoinResponse, Status> {
    let Role::ControlPlane(keys) = &running.config.role else {
        return Err(Status::failed_precondition(
            "a worker cannot sign certificates: join through a control-plane machine",
        ));
    };
    let peer = peer.ok_or_else(|| Status::internal("the request has no peer address"))?;
    let certificate = matching_certificate(peer, &request);
    let has_machine_objects = running.config.cluster.machines_enabled;
    let is_signed = has_machine_objects && is_signed_by_holder(machine, &request);
    let needs_token = certificate.is_none() && !is_signed;
    if needs_token && !machine_config::is_token(&request.token) {
        let invalid = if request.token.is_empty() { Token::Missing } else { Token::Rejected };
        // This always returns the error for the missing or malformed token.
        invalid.require()?;
    }
    if machine.membership.state.borrow().inactive_reason().is_some() {
        return Err(Status::unavailable("this machine runs no control plane: see cortenctl health"));
    }
    if running.config.machine.token.is_some() {
        let marker = machine.paths.at(tokens::INITIAL_TOKEN_MARKER);
        let waited = tokio::time::timeout(API_SERVER_TIMEOUT, daemon::fs::wait_until_exists(&marker)).await;
        waited
            .map_err(|_| Status::unavailable("the API server is not up yet"))?
            .map_err(|error| Status::internal(format!("{}: {error}", tokens::INITIAL_TOKEN_MARKER)))?;
    }
    let api = api_client(machine, running)?;
    let name = &request.hostname;
    let token = review_token(&api, &request.token).await.map_err(|error| {
        tracing::debug!("checking a bootstrap token: {error}");
        Status::unavailable("the API server cannot check the token")
    })?;
    if needs_token {
        token.require()?;
    }
    // The caller is authenticated now, so the limits on anonymous connections no longer apply.
    peer.pre_auth_limits.lift();
    plan::check_host_name(name)?;
    let lease = tenure::lease(&api, &lease_name(name)).await.map_err(api_status)?;
    let tenure_record = Record::get(&api, name).await.map_err(api_status)?;
    let requester = requester(peer, &request, certificate, token, is_signed)?;
    let lifecycle =
        if has_machine_objects { Lifecycle::get(&api, name).await.map_err(api_status)? } else { Lifecycle::Ordinary };
    let in_use = InUse {
        nodes: nodes(&api, name, &requester.addresses).await.map_err(api_status)?,
        holder: lease.as_ref().and_then(holder),
        released: lease.as_ref().and_then(release::read).map(str::to_owned),
        tenure: tenure_record.tenure.clone(),
        lifecycle,
        ..reserved(running)
    };
    let grant = plan::decide(&requester, &in_use, Timestamp::now()).inspect_err(|rejection| {
        tracing::warn!(name, peer = %requester.peer, "join request rejected: {rejection}");
    })?;
    let certificates = sign(&running.config, keys, name, &requester.addresses, &request.csrs)?;
    if grant != Grant::Renewal {
        let lease = record_holder(&api, name, &requester.key, lease).await.map_err(api_status)?;
        tokio::spawn(task::isolated(make_node_own_lease(api.clone(), name.clone(), lease)));
    }
    let cutoff = plan::cutoff(grant, &in_use, Timestamp::now());
    tenure_record.change(&api, |tenure| tenure.hand_to(&requester.key, cutoff)).await.map_err(api_status)?;
    tracing::info!(name, peer = %requester.peer, ?grant, "certificates issued");
    Ok(JoinResponse { certificates })
}

/// Describes the caller's machine certificate, provided that it was issued for the host name and the machine key in the
/// request.
fn matching_certificate(peer: &Peer, request: &JoinRequest) -> Option<Certificate> {
    let identity = peer.identity.as_ref()?;
    let key = pki::csr_key_fingerprint(request.csrs.get(credentials::MACHINE)?).ok()?;
    let matches_request = identity.common_name == request.hostname
        && identity.organizations.iter().any(|group| group == machine_api::MACHINE)
        && pki::fingerprint(&identity.public_key_info) == key;
    if !matches_request {
        return None;
    }
    // `sign` puts the key's fingerprint into the organizational unit. Certificates from older versions lack it.
    Some(Certificate { issued_at: identity.issued_at(), has_key_fingerprint: identity.unit == key })
}

/// Returns true if the request is signed by the key that holds its name. This function looks only at the cached
/// tenures, so that unauthenticated clients cause no load on the API server. `plan` later checks the key against the
/// tenure that is read from the API server.
fn is_signed_by_holder(machine: &Machine, request: &JoinRequest) -> bool {
    let holds =
        |key: String| machine.tenures.borrow().get(&request.hostname).is_some_and(|tenure| tenure.is_held_by(&key));
    proof::signer(request).is_some_and(holds)
}

/// Returns the names, addresses and networks that no joining machine may claim.
fn reserved(running: &Running) -> InUse {
    let api_server = credentials::api_server(&running.config, &running.node);
    let cluster = &running.config.cluster;
    InUse {
        control_plane: (api_server.dns_names, api_server.ips),
        networks: [cluster.service_subnets.as_slice(), &cluster.pod_subnets].concat(),
        ..InUse::default()
    }
}

/// Collects what `plan` needs to know about the caller. `is_signed` is the result of [`is_signed_by_holder`].
fn requester(
    peer: &Peer,
    request: &JoinRequest,
    certificate: Option<Certificate>,
    token: Token,
    is_signed: bool,
) -> Result<Requester, Status> {
    let address = |text: &String| {
        // Convert an IPv4-mapped IPv6 address to IPv4, so that it cannot bypass the address checks in `plan`.
        let parsed = text.parse::<IpAddr>().map(|ip| ip.to_canonical());
        parsed.map_err(|_| Status::invalid_argument(format!("{text:?} is not an IP address")))
    };
    let csr = request.csrs.get(credentials::MACHINE).map(String::as_str).unwrap_or_default();
    let key = pki::csr_key_fingerprint(csr);
    Ok(Requester {
        name: request.hostname.clone(),
        addresses: request.addresses.iter().map(address).collect::<Result<_, _>>()?,
        peer: peer.address.ip(),
        key: key.map_err(|error| Status::invalid_argument(format!("{}: {error}", credentials::MACHINE)))?,
        certificate,
        certified_addresses: peer.identity.as_ref().map(|identity| identity.ips.clone()).unwrap_or_default(),
        token,
        is_signed,
    })
}

/// Signs a machine's CSRs. The caller must have authorized the name and addresses.
pub(crate) fn sign(
    config: &Config,
    keys: &ControlPlane,
    name: &str,
    addresses: &[IpAddr],
    csrs: &HashMap<String, String>,
) -> Result<HashMap<String, String>, Status> {
    let authorities = Authorities::new(config, keys).map_err(|error| Status::internal(error.to_string()))?;
    let mut requests = node_requests(name, addresses, &[]);
    // A worker of an older release sends no CSRs for newer services, and must still be able to join.
    requests.retain(|(identity, _)| identity.name == credentials::MACHINE || csrs.contains_key(identity.name));
    // Each certificate names the machine's key in its organizational unit. A missing or invalid CSR is reported below.
    let unit = csrs.get(credentials::MACHINE).and_then(|csr| pki::csr_key_fingerprint(csr).ok()).unwrap_or_default();
    let mut certificates = HashMap::new();
    for (identity, wanted) in requests {
        let name = identity.name;
        let wanted = IssueRequest { unit: unit.clone(), ..wanted };
        let missing = || Status::invalid_argument(format!("missing certificate signing request for {name}"));
        let csr = csrs.get(name).ok_or_else(missing)?;
        let signed = authorities.of(identity).sign_csr(csr, &wanted);
        let certificate = signed.map_err(|error| Status::invalid_argument(format!("{name}: {error}")))?;
        certificates.insert(name.to_owned(), certificate);
    }
    Ok(certificates)
}

/// Validates a bootstrap token with a SelfSubjectReview.
async fn review_token(api: &Client, token: &str) -> Result<Token, client::Error> {
    if token.is_empty() {
        return Ok(Token::Missing);
    }
    // Other kinds of bearer tokens do not permit joining.
    if !machine_config::is_token(token) {
        return Ok(Token::Rejected);
    }
    let question = json!({"apiVersion": SELF_REVIEWS.api_version(), "kind": SELF_REVIEWS.kind});
    match api.with_token(token)?.create(SELF_REVIEWS, None, &question).await {
        Ok(response) => {
            let groups = response["status"]["userInfo"]["groups"].as_array();
            let may_join = groups.is_some_and(|groups| groups.iter().any(|group| group == "system:bootstrappers"));
            Ok(if may_join { Token::Valid } else { Token::Rejected })
        }
        Err(error) if error.status().is_some_and(|status| status.code == 401) => Ok(Token::Rejected),
        Err(error) => Err(error),
    }
}

/// Finds the Nodes that have this name or one of these addresses.
async fn nodes(api: &Client, name: &str, addresses: &[IpAddr]) -> Result<Vec<Node>, client::Error> {
    let node = |node: &roster::Node| Node {
        name: node.metadata.name.clone(),
        uid: node.metadata.uid.clone(),
        is_control_plane: node.is_control_plane(),
        addresses: node.status.addresses.iter().map(|entry| entry.address.clone()).collect(),
    };
    let hosts: Vec<String> = addresses.iter().map(IpAddr::to_string).chain([name.to_owned()]).collect();
    Ok(roster::nodes(api, &hosts).await?.iter().map(node).collect())
}

/// Reads from a machine's Lease which key holds the name, since when, and for which Node.
fn holder(lease: &Value) -> Option<Holder> {
    let since = lease["spec"]["acquireTime"].as_str().and_then(|time| time.parse().ok());
    Some(Holder {
        key: lease["spec"]["holderIdentity"].as_str()?.to_owned(),
        since: since.unwrap_or(Timestamp::UNIX_EPOCH),
        node: lease["metadata"]["ownerReferences"][0]["uid"].as_str().map(str::to_owned),
    })
}

/// Records the name's holder in its Lease. If two machines race for a name, one gets a conflict.
async fn record_holder(api: &Client, name: &str, key: &str, old: Option<Value>) -> Result<Value, client::Error> {
    let spec = json!({
        "holderIdentity": key,
        "acquireTime": apimachinery::time::now_rfc3339_micro(),
        "leaseDurationSeconds": REGISTRATION_TIMEOUT.as_secs(),
    });
    let metadata = json!({"name": lease_name(name), "namespace": NAMESPACE});
    match old {
        None => {
            let lease =
                json!({"apiVersion": LEASES.api_version(), "kind": LEASES.kind, "metadata": metadata, "spec": spec});
            api.create(LEASES, Some(NAMESPACE), &lease).await
        }
        Some(old) => {
            let version = &old["metadata"]["resourceVersion"];
            // The same write ends a release, so that only one machine can use it.
            let annotations = json!({release::ANNOTATION: null});
            let metadata = json!({"resourceVersion": version, "ownerReferences": null, "annotations": annotations});
            let patch = json!({"metadata": metadata, "spec": spec});
            api.patch(LEASES, Some(NAMESPACE), &lease_name(name), None, &Patch::Merge(patch)).await
        }
    }
}

fn owner_reference(node: &str, uid: &str) -> Value {
    json!({"apiVersion": NODES.api_version(), "kind": NODES.kind, "name": node, "uid": uid})
}

/// Waits for the Node to register and makes it the owner of the Lease.
async fn make_node_own_lease(api: Client, name: String, lease: Value) {
    let nodes = NodeMetadata::informer(&api, &name);
    let registered = nodes.wait_for("", &name, |node| node.is_some());
    let Ok(Some(node)) = tokio::time::timeout(REGISTRATION_TIMEOUT, registered).await else { return };
    let owner = owner_reference(&name, &node.metadata.uid);
    let metadata = json!({"resourceVersion": lease["metadata"]["resourceVersion"], "ownerReferences": [owner]});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    if let Err(error) = api.patch(LEASES, Some(NAMESPACE), &lease_name(&name), None, &patch).await {
        tracing::warn!(name, "failed to make the Node the owner of the machine's Lease: {error}");
    }
}
