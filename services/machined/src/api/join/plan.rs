//! Decides whether a machine that asks to join may have certificates for its name and addresses. This module does no
//! I/O.
//!
//! A machine is identified by its key. Two records say which key owns a node name:
//!
//! - The [`Holder`] comes from a Lease. The Lease is deleted together with the Node, which frees the name.
//! - The [`Tenure`] is kept after the Node is deleted, so that the last owner can be recognized. The tenure also says
//!   which keys and certificates are revoked.
//!
//! An administrator can *release* a name without deleting its Node, so that the next machine takes that Node over.
//!
//! A worker *sleeps* while the autoscaler has powered it off.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use jiff::Timestamp;
use node_services::tenure::Tenure;
use tonic::{Code, Status};

use crate::identity::lifecycle::Lifecycle;

/// Time for which a name stays reserved between issuing certificates and Node registration.
pub(super) const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3600);
/// The seconds by which a machine's first certificates may predate its Lease. [`cutoff`] allows for this margin.
const SIGNING_SLACK: i64 = 60;

/// A machine that asks for certificates.
#[derive(Debug, Clone)]
pub(super) struct Requester {
    pub(super) name: String,
    /// The addresses that the machine claims.
    pub(super) addresses: Vec<IpAddr>,
    /// Source address of the request.
    pub(super) peer: IpAddr,
    /// Fingerprint of the machine's key, which it has proven to hold.
    pub(super) key: String,
    /// The certificate that the machine presented, if its common name is `name` and its public key matches `key`.
    pub(super) certificate: Option<Certificate>,
    /// The addresses in that certificate.
    pub(super) certified_addresses: Vec<IpAddr>,
    pub(super) token: Token,
    /// True if the key has signed the whole request; see [`crate::identity::proof`].
    pub(super) is_signed: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Certificate {
    /// The time of signing, in Unix seconds.
    pub(super) issued_at: i64,
    /// True if the certificate's organizational unit is the fingerprint of the machine's key. This is false for
    /// certificates from older versions, which removed a machine by deleting its Node and revoked nothing. Such a
    /// certificate may belong to a removed machine, so it is not enough to reclaim a name.
    pub(super) has_key_fingerprint: bool,
}

/// The result of validating the bootstrap token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Token {
    Missing,
    Valid,
    /// Unknown, expired or deleted.
    Rejected,
}

impl Token {
    pub(super) fn require(self) -> Result<(), Rejection> {
        match self {
            Self::Missing => Err(Rejection::TokenMissing),
            Self::Rejected => Err(Rejection::TokenRefused),
            Self::Valid => Ok(()),
        }
    }
}

/// Names and addresses that are already in use.
#[derive(Debug, Clone, Default)]
pub(super) struct InUse {
    /// The DNS names and the IP addresses in the API server's certificate.
    pub(super) control_plane: (Vec<String>, Vec<IpAddr>),
    /// The networks of pods and services.
    pub(super) networks: Vec<IpNet>,
    /// The cluster's Nodes, or at least all that have the requested name or addresses.
    pub(super) nodes: Vec<Node>,
    /// The latest holder of the requested name.
    pub(super) holder: Option<Holder>,
    /// Set if the name is released: the UID of the Node that may be taken over, or empty if there was no Node.
    pub(super) released: Option<String>,
    pub(super) tenure: Tenure,
    /// Whether the machine with the requested name sleeps or has been reinstalled.
    pub(super) lifecycle: Lifecycle,
}

/// A Node of the cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) uid: String,
    /// True if it has the label `node-role.kubernetes.io/control-plane`.
    pub(super) is_control_plane: bool,
    /// The values of `status.addresses`, including host names.
    pub(super) addresses: Vec<String>,
}

/// The machine that was given certificates for a name.
#[derive(Debug, Clone)]
pub(super) struct Holder {
    pub(super) key: String,
    pub(super) since: Timestamp,
    /// The UID of its Node, once registered.
    pub(super) node: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("{0:?} is not a host name (lower-case letters, digits and dashes, at most 63)")]
    HostName(String),
    #[error("{0:?} is reserved for the control plane: choose another host name (machine.network.hostname)")]
    ControlPlaneName(String),
    #[error("the request's source address {0} is not one of the machine's addresses")]
    Peer(IpAddr),
    #[error("{0} is not a valid machine address")]
    ReservedAddress(IpAddr),
    #[error("{0} is an address of the control plane")]
    ControlPlaneAddress(IpAddr),
    #[error("{0} is inside {1}, the pod or service subnet")]
    ClusterNetwork(IpAddr, IpNet),
    #[error("{address} belongs to node {node}; if its machine is gone: kubectl delete node {node}")]
    AddressInUse { address: String, node: String },
    #[error("a bootstrap token is required: run `cortenctl token create` and set machine.token")]
    TokenMissing,
    #[error("machine.token is unknown, expired or deleted: create a new one with `cortenctl token create`")]
    TokenRefused,
    #[error("this machine was removed from the cluster, or another has taken its name: reset it to let it join again")]
    Revoked,
    #[error("node {0} already exists with another machine key; if that machine is gone: kubectl delete node {0}")]
    NodeExists(String),
    #[error(
        "the name {0} was recently assigned to another machine; if that machine is gone: \
         kubectl delete lease -n kube-system {lease}", lease = crate::identity::join::lease_name(.0)
    )]
    NameReserved(String),
    #[error(
        "the name {0} belongs to a machine that the autoscaler has powered off; if that machine is gone: kubectl \
         delete machine {0}"
    )]
    Sleeping(String),
}

impl From<Rejection> for Status {
    fn from(rejection: Rejection) -> Status {
        let code =
            if matches!(rejection, Rejection::HostName(_)) { Code::InvalidArgument } else { Code::PermissionDenied };
        Status::new(code, rejection.to_string())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grant {
    /// The machine already holds the name.
    Renewal,
    /// The machine acquires the name.
    Joining,
    /// The machine held the name before, and no other machine has taken it since. Its Lease was lost when its Node was
    /// deleted or a snapshot was restored.
    Return,
}

/// Decides whether the requester may have certificates for its name and addresses.
pub(super) fn decide(requester: &Requester, in_use: &InUse, now: Timestamp) -> Result<Grant, Rejection> {
    let tenure = &in_use.tenure;
    if tenure.has_revoked(&requester.key) {
        return Err(Rejection::Revoked);
    }
    let certificate = requester.certificate.filter(|own| !tenure.revokes(&requester.key, own.issued_at));
    let node = in_use.nodes.iter().find(|node| node.name == requester.name);
    let is_released = is_released(in_use.released.as_deref(), node);
    // Ignore a holder whose claim has ended or whose key is revoked.
    let holder = in_use.holder.as_ref().filter(|holder| holder.holds(node, now) && !tenure.has_revoked(&holder.key));
    let holder = holder.filter(|_| !is_released);
    // Also ignore a holder without a Node if its machine has since been reinstalled, which has erased the key.
    let is_erased = |holder: &Holder| matches!(in_use.lifecycle, Lifecycle::Installed(at) if holder.since < at);
    let holder = holder.filter(|holder| node.is_some() || !is_erased(holder));
    let is_holder = holder.is_some_and(|holder| holder.key == requester.key);
    // If the requester's certificate was issued after the holder took the name, the Lease is outdated, and the
    // certificate takes precedence. If there is no holder, any unrevoked certificate counts as newer.
    let newer_certificate =
        certificate.filter(|own| holder.is_none_or(|holder| holder.since.as_second() < own.issued_at));
    // A sleeping worker keeps its name, unless the tenure is vacant because the name has been freed.
    let is_sleeping = in_use.lifecycle == Lifecycle::Sleeping && !tenure.is_vacant();
    // A worker that the autoscaler powered off needs only its key, since its certificates may have expired meanwhile.
    let is_waking = is_sleeping && requester.is_signed && tenure.is_held_by(&requester.key);
    // The holder may present any unrevoked certificate. Any other machine needs a newer certificate that names its key.
    let has_sufficient_certificate =
        if is_holder { certificate.is_some() } else { newer_certificate.is_some_and(|own| own.has_key_fingerprint) };
    let needs_no_token = is_waking || has_sufficient_certificate;
    // Authenticate first, because every later rejection reveals something about the cluster.
    if !needs_no_token {
        requester.token.require()?;
    }
    check_name(&requester.name, in_use)?;
    check_addresses(requester, in_use)?;
    for ip in &requester.addresses {
        // Another Node can list any address in its status, which must not block the renewal of a certified address.
        let is_renewed = needs_no_token && requester.certified_addresses.contains(ip);
        if !is_renewed {
            check_unused(&ip.to_string(), &requester.name, in_use)?;
        }
    }
    if needs_no_token {
        return Ok(if is_holder { Grant::Renewal } else { Grant::Return });
    }
    // No other Node may list the requested name as its host name.
    check_unused(&requester.name, &requester.name, in_use)?;
    match (is_holder, node, holder) {
        // The holder needed a token, because the response to its first request was lost or its certificates have
        // expired.
        (true, ..) => Ok(Grant::Renewal),
        // Nobody holds the name, and a certificate or the tenure shows that the requester held it before.
        (false, _, None) if newer_certificate.is_some() || tenure.is_held_by(&requester.key) => Ok(Grant::Return),
        (false, Some(_), _) if is_released => Ok(Grant::Joining),
        (false, Some(_), _) => Err(Rejection::NodeExists(requester.name.clone())),
        (false, None, _) if is_sleeping => Err(Rejection::Sleeping(requester.name.clone())),
        (false, None, Some(_)) => Err(Rejection::NameReserved(requester.name.clone())),
        (false, None, None) => Ok(Grant::Joining),
    }
}

/// Returns true if a release is in effect. It ends once a kubelet reports addresses, or another Node has the name.
fn is_released(released: Option<&str>, node: Option<&Node>) -> bool {
    match node {
        Some(node) => node.addresses.is_empty() && released == Some(node.uid.as_str()),
        None => released == Some(""),
    }
}

/// Returns true if releasing a name must revoke its holder. A repeated request must not, since the successor may have
/// joined meanwhile, and a revoked machine has to be reset. A holder that is spared is revoked when another one joins.
pub(super) fn release_revokes(
    released: Option<&str>,
    holder: Option<&Holder>,
    node: Option<&Node>,
    now: Timestamp,
) -> bool {
    let has_reported = node.is_some_and(|node| !node.addresses.is_empty());
    let is_arriving = holder.is_some_and(|holder| holder.holds(node, now) && holder.is_recent(now)) && !has_reported;
    !is_released(released, node) && !is_arriving
}

/// Returns a Unix time such that all certificates issued for the name up to that time belong to earlier machines, and
/// may be revoked. Returns 0, which revokes nothing, if no such time is known.
pub(super) fn cutoff(grant: Grant, in_use: &InUse, now: Timestamp) -> i64 {
    match (grant, &in_use.holder) {
        // One second is subtracted, so that the certificates that are issued now stay valid.
        (Grant::Joining, _) => now.as_second() - 1,
        (Grant::Renewal, Some(holder)) => holder.since.as_second() - SIGNING_SLACK,
        _ => 0,
    }
}

impl Holder {
    /// Returns true if this machine still holds the name. The claim ends when the machine's Node is deleted, even if a
    /// Node with the same name is created again.
    fn holds(&self, node: Option<&Node>, now: Timestamp) -> bool {
        match (&self.node, node) {
            // The holder has registered, so its claim lasts as long as that Node.
            (Some(uid), node) => node.is_some_and(|node| node.uid == *uid),
            // A Node has registered, but the Lease does not have its UID yet.
            (None, Some(_)) => true,
            (None, None) => self.is_recent(now),
        }
    }

    fn is_recent(&self, now: Timestamp) -> bool {
        now.duration_since(self.since).unsigned_abs() < REGISTRATION_TIMEOUT
    }
}

/// Validates a host name. Must be called before the name is used in a path.
pub(super) fn check_host_name(name: &str) -> Result<(), Rejection> {
    let is_host_name = (1..=63).contains(&name.len())
        && !name.starts_with('-')
        && !name.ends_with('-')
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    if is_host_name { Ok(()) } else { Err(Rejection::HostName(name.to_owned())) }
}

fn check_name(name: &str, in_use: &InUse) -> Result<(), Rejection> {
    check_host_name(name)?;
    let is_control_plane = |node: &Node| node.is_control_plane && node.name == name;
    let (control_plane_names, _) = &in_use.control_plane;
    if control_plane_names.iter().any(|other| other == name) || in_use.nodes.iter().any(is_control_plane) {
        return Err(Rejection::ControlPlaneName(name.to_owned()));
    }
    Ok(())
}

fn check_addresses(requester: &Requester, in_use: &InUse) -> Result<(), Rejection> {
    if !requester.addresses.contains(&requester.peer) {
        return Err(Rejection::Peer(requester.peer));
    }
    let (_, control_plane_addresses) = &in_use.control_plane;
    for &ip in &requester.addresses {
        let is_link_scoped = match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        if ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || is_link_scoped {
            return Err(Rejection::ReservedAddress(ip));
        }
        if control_plane_addresses.contains(&ip) {
            return Err(Rejection::ControlPlaneAddress(ip));
        }
        if let Some(network) = in_use.networks.iter().find(|network| network.contains(&ip)) {
            return Err(Rejection::ClusterNetwork(ip, *network));
        }
    }
    Ok(())
}

/// Checks that no Node other than `own` lists the name or address.
fn check_unused(address: &str, own: &str, in_use: &InUse) -> Result<(), Rejection> {
    let has_it = |node: &&Node| node.name != own && node.addresses.iter().any(|listed| listed == address);
    match in_use.nodes.iter().find(has_it) {
        Some(node) => Err(Rejection::AddressInUse { address: address.to_owned(), node: node.name.clone() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A certificate from an older version, issued long before the current holder took the name.
    const EARLIER: Certificate = Certificate { issued_at: 1, has_key_fingerprint: false };

    /// A cutoff time that revokes no certificate.
    const NO_CUTOFF: i64 = 0;

    fn now() -> Timestamp {
        "2026-01-02T00:00:00Z".parse().unwrap()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// A cluster with the control-plane machines `c1` (known from the API server's certificate) and `c2` (known from
    /// its Node), and the workers `w1` and `w2`. The key `old` holds the requested name, with the Node `w1`.
    fn in_use() -> InUse {
        let node = |name: &str, address: &str| Node {
            name: name.into(),
            uid: format!("{name}-uid"),
            is_control_plane: name == "c2",
            addresses: vec![address.into(), format!("{name}-alias")],
        };
        InUse {
            control_plane: (vec!["c1".into(), "kubernetes".into(), "localhost".into()], vec![ip("10.0.0.1")]),
            networks: vec!["10.96.0.0/12".parse().unwrap(), "10.244.0.0/16".parse().unwrap()],
            nodes: vec![node("c2", "10.0.0.2"), node("w1", "10.0.0.11"), node("w2", "10.0.0.12")],
            holder: Some(Holder { key: "old".into(), since: now(), node: Some("w1-uid".into()) }),
            ..InUse::default()
        }
    }

    /// Builds a requester with a valid token and a new key.
    fn requester(name: &str) -> Requester {
        let own = if name == "w1" { ip("10.0.0.11") } else { ip("10.0.0.13") };
        Requester {
            name: name.into(),
            addresses: vec![own],
            peer: own,
            key: "new".into(),
            certificate: None,
            certified_addresses: vec![own],
            token: Token::Valid,
            is_signed: true,
        }
    }

    #[test]
    fn foreign_names_are_rejected() {
        let nobody = InUse { holder: None, ..in_use() };
        assert_eq!(decide(&requester("w3"), &nobody, now()), Ok(Grant::Joining));
        for (name, rejection) in [
            ("", Rejection::HostName(String::new())),
            ("w_3", Rejection::HostName("w_3".into())),
            ("kubernetes.default", Rejection::HostName("kubernetes.default".into())),
            ("c1", Rejection::ControlPlaneName("c1".into())),
            ("c2", Rejection::ControlPlaneName("c2".into())),
            ("kubernetes", Rejection::ControlPlaneName("kubernetes".into())),
            ("localhost", Rejection::ControlPlaneName("localhost".into())),
            ("w2-alias", Rejection::AddressInUse { address: "w2-alias".into(), node: "w2".into() }),
        ] {
            assert_eq!(decide(&requester(name), &nobody, now()), Err(rejection), "{name}");
            // Rejected even with a certificate for that name.
            let certified = Requester { certificate: Some(EARLIER), key: "old".into(), ..requester(name) };
            assert!(decide(&certified, &in_use(), now()).is_err(), "{name}");
        }
    }

    #[test]
    fn foreign_addresses_are_rejected() {
        let network = |text: &str| text.parse().unwrap();
        for (address, rejection) in [
            ("127.0.0.1", Rejection::ReservedAddress(ip("127.0.0.1"))),
            ("::1", Rejection::ReservedAddress(ip("::1"))),
            ("0.0.0.0", Rejection::ReservedAddress(ip("0.0.0.0"))),
            ("169.254.1.1", Rejection::ReservedAddress(ip("169.254.1.1"))),
            ("224.0.0.1", Rejection::ReservedAddress(ip("224.0.0.1"))),
            ("10.0.0.1", Rejection::ControlPlaneAddress(ip("10.0.0.1"))),
            ("10.96.0.1", Rejection::ClusterNetwork(ip("10.96.0.1"), network("10.96.0.0/12"))),
            ("10.244.1.7", Rejection::ClusterNetwork(ip("10.244.1.7"), network("10.244.0.0/16"))),
            ("10.0.0.2", Rejection::AddressInUse { address: "10.0.0.2".into(), node: "c2".into() }),
            ("10.0.0.12", Rejection::AddressInUse { address: "10.0.0.12".into(), node: "w2".into() }),
        ] {
            let mut greedy = requester("w3");
            greedy.addresses.push(ip(address));
            assert_eq!(decide(&greedy, &in_use(), now()), Err(rejection), "{address}");
        }
        let elsewhere = Requester { peer: ip("10.0.0.14"), ..requester("w3") };
        assert_eq!(decide(&elsewhere, &in_use(), now()), Err(Rejection::Peer(ip("10.0.0.14"))));
    }

    #[test]
    fn another_nodes_claims_do_not_block_a_renewal() {
        let mut in_use = in_use();
        // The Node w2 lists the name and the address of w1 as its own.
        in_use.nodes[2].addresses.extend(["w1".to_owned(), "10.0.0.11".to_owned()]);
        let mut holder = Requester { key: "old".into(), certificate: Some(EARLIER), ..requester("w1") };
        assert_eq!(decide(&holder, &in_use, now()), Ok(Grant::Renewal));
        // An address that is not in the holder's certificate is still checked.
        holder.addresses.push(ip("10.0.0.12"));
        let taken = Rejection::AddressInUse { address: "10.0.0.12".into(), node: "w2".into() };
        assert_eq!(decide(&holder, &in_use, now()), Err(taken));
    }

    #[test]
    fn name_is_reserved_for_its_holder() {
        let in_use = in_use();
        let (with_certificate, without_certificate) = (true, false);
        let ask = |key: &str, has_certificate: bool, token, in_use: &InUse| {
            decide(
                &Requester {
                    key: key.into(),
                    certificate: has_certificate.then_some(EARLIER),
                    token,
                    ..requester("w1")
                },
                in_use,
                now(),
            )
        };
        let exists = Err(Rejection::NodeExists("w1".into()));
        // Each row has the key, whether a certificate is presented, the token, and the expected decision.
        for (key, has_certificate, token, response) in [
            // With both key and certificate, no token is needed.
            ("old", true, Token::Missing, Ok(Grant::Renewal)),
            ("old", true, Token::Rejected, Ok(Grant::Renewal)),
            // Key and token suffice after the certificate has expired.
            ("old", false, Token::Valid, Ok(Grant::Renewal)),
            ("old", false, Token::Rejected, Err(Rejection::TokenRefused)),
            ("old", false, Token::Missing, Err(Rejection::TokenMissing)),
            // The certificate of a previous machine with this name does not count.
            ("new", true, Token::Missing, Err(Rejection::TokenMissing)),
            ("new", true, Token::Valid, exists.clone()),
            ("new", false, Token::Valid, exists.clone()),
        ] {
            assert_eq!(ask(key, has_certificate, token, &in_use), response, "{key} {has_certificate} {token:?}");
        }
        // The administrator has deleted the Node: the name is free, and the old machine has no claim to it.
        let mut deleted = in_use.clone();
        deleted.nodes.retain(|node| node.name != "w1");
        assert_eq!(ask("new", without_certificate, Token::Valid, &deleted), Ok(Grant::Joining));
        assert_eq!(ask("old", with_certificate, Token::Rejected, &deleted), Err(Rejection::TokenRefused));
        // Recreating the Node restores the claim of a machine from an earlier version only with a token.
        let mut made_again = in_use;
        made_again.nodes[1].uid = "another".into();
        assert_eq!(ask("old", with_certificate, Token::Rejected, &made_again), Err(Rejection::TokenRefused));
        assert_eq!(ask("old", with_certificate, Token::Valid, &made_again), Ok(Grant::Return));
    }

    #[test]
    fn a_machine_returns_unless_it_is_revoked() {
        // `issued_offset` is the certificate's time of issue in seconds, relative to when `old` took the name.
        let ask = |key: &str, issued_offset: i64, in_use: &InUse| {
            let issued_at = now().as_second() + issued_offset;
            let certificate = Some(Certificate { issued_at, has_key_fingerprint: true });
            decide(&Requester { key: key.into(), certificate, token: Token::Missing, ..requester("w1") }, in_use, now())
        };
        let mut in_use = in_use();
        in_use.tenure.hand_to("old", now().as_second());
        // The key `later` got the name after `old`, but the store was then restored from an older snapshot.
        assert_eq!(ask("later", 9, &in_use), Ok(Grant::Return), "unknown to a restored snapshot");
        in_use.holder = None;
        assert_eq!(ask("old", 0, &in_use), Ok(Grant::Return), "its Node was deleted");
        // Giving the name to `old` has revoked the certificates of earlier machines.
        assert_eq!(ask("earlier", -9, &in_use), Err(Rejection::TokenMissing));
        // Freeing the name revokes the key `old`, even if its certificate is new.
        in_use.tenure.vacate(NO_CUTOFF);
        assert_eq!(ask("old", 9, &in_use), Err(Rejection::Revoked));
    }

    #[test]
    fn a_sleeping_worker_keeps_its_name_and_needs_only_its_key() {
        use Lifecycle::{Installed, Ordinary, Sleeping};
        let ask = |lifecycle, key: &str, is_signed, token, tenure: &Tenure| {
            let in_use = InUse { lifecycle, holder: None, tenure: tenure.clone(), ..in_use() };
            decide(&Requester { key: key.into(), is_signed, token, ..requester("w3") }, &in_use, now())
        };
        let mut tenure = Tenure::default();
        tenure.hand_to("old", NO_CUTOFF);
        for (lifecycle, key, is_signed, token, expected) in [
            // The sleeping worker, `old`, needs no token if its key has signed the request.
            (Sleeping, "old", true, Token::Rejected, Ok(Grant::Return)),
            (Sleeping, "old", false, Token::Missing, Err(Rejection::TokenMissing)),
            // No other key gets the name, even with a token.
            (Sleeping, "new", true, Token::Missing, Err(Rejection::TokenMissing)),
            (Sleeping, "new", true, Token::Valid, Err(Rejection::Sleeping("w3".into()))),
            // Unless the worker sleeps, a token is required, and another key may take the name.
            (Ordinary, "old", true, Token::Missing, Err(Rejection::TokenMissing)),
            (Ordinary, "new", true, Token::Valid, Ok(Grant::Joining)),
            (Installed(now()), "old", true, Token::Missing, Err(Rejection::TokenMissing)),
            (Installed(now()), "new", true, Token::Valid, Ok(Grant::Joining)),
        ] {
            assert_eq!(ask(lifecycle, key, is_signed, token, &tenure), expected, "{lifecycle:?} {key} {token:?}");
        }
        // Freeing the name revokes the sleeping worker, and lets another machine join.
        tenure.vacate(NO_CUTOFF);
        let is_signed = true;
        assert_eq!(ask(Sleeping, "old", is_signed, Token::Valid, &tenure), Err(Rejection::Revoked));
        assert_eq!(ask(Sleeping, "new", is_signed, Token::Valid, &tenure), Ok(Grant::Joining));
    }

    #[test]
    fn a_released_node_is_taken_over_once() {
        let mut released = InUse { released: Some("w1-uid".into()), ..in_use() };
        released.nodes[1].addresses.clear();
        released.tenure.hand_to("old", NO_CUTOFF);
        released.tenure.vacate(NO_CUTOFF);
        let sleeping = InUse { lifecycle: Lifecycle::Sleeping, ..released.clone() };
        let unreleased = InUse { released: None, ..released.clone() };
        let other_node = InUse { released: Some("earlier-uid".into()), ..released.clone() };
        let reported = InUse { nodes: in_use().nodes, ..released.clone() };
        let mut taken = unreleased.clone();
        taken.holder = Some(Holder { key: "new".into(), since: now(), node: None });
        taken.tenure.hand_to("new", NO_CUTOFF);
        let again = InUse { released: released.released.clone(), ..taken.clone() };
        let without_node = InUse { released: Some(String::new()), nodes: Vec::new(), ..taken.clone() };
        let exists = || Err(Rejection::NodeExists("w1".into()));
        for (case, in_use, key, token, expected) in [
            ("the successor", &released, "new", Token::Valid, Ok(Grant::Joining)),
            ("no token", &released, "new", Token::Missing, Err(Rejection::TokenMissing)),
            ("the former holder", &released, "old", Token::Valid, Err(Rejection::Revoked)),
            ("its Machine sleeps", &sleeping, "new", Token::Valid, Ok(Grant::Joining)),
            ("a kubelet has cleared its addresses", &unreleased, "new", Token::Valid, exists()),
            ("another Node was released", &other_node, "new", Token::Valid, exists()),
            ("a kubelet has reported since", &reported, "new", Token::Valid, exists()),
            ("the successor's answer was lost", &taken, "new", Token::Valid, Ok(Grant::Renewal)),
            ("a second successor", &taken, "third", Token::Valid, exists()),
            ("released again, same successor", &again, "new", Token::Valid, Ok(Grant::Return)),
            ("released again, another successor", &again, "third", Token::Valid, Ok(Grant::Joining)),
            ("released without a Node", &without_node, "third", Token::Valid, Ok(Grant::Joining)),
        ] {
            assert_eq!(
                decide(&Requester { key: key.into(), token, ..requester("w1") }, in_use, now()),
                expected,
                "{case}"
            );
        }
        // The former address of the released Node is free for other machines.
        let moved = Requester { name: "w3".into(), ..requester("w1") };
        assert_eq!(decide(&moved, &InUse { holder: None, ..unreleased }, now()), Ok(Grant::Joining));
    }

    #[test]
    fn a_repeated_release_spares_the_successor() {
        let reported = Node { uid: "uid".into(), addresses: vec!["10.0.0.11".into()], ..Node::default() };
        let cleared = Node { addresses: Vec::new(), ..reported.clone() };
        // `ago` is the number of seconds since the holder took the name.
        for (case, released, ago, node, expected) in [
            ("the first request", None, Some(9000), Some(&reported), true),
            ("a young cluster", None, Some(5), Some(&reported), true),
            ("no Lease", None, None, Some(&reported), true),
            ("neither Lease nor Node", None, None, None, true),
            ("a kubelet has cleared its addresses", None, Some(9000), Some(&cleared), true),
            ("an earlier release has ended", Some("uid"), Some(5), Some(&reported), true),
            ("nobody has joined since", Some("uid"), Some(9000), Some(&cleared), false),
            ("the successor has not reported yet", None, Some(5), Some(&cleared), false),
            ("the successor has not registered yet", None, Some(5), None, false),
        ] {
            let since = |ago| now() - jiff::SignedDuration::from_secs(ago);
            let holder = ago.map(|ago| Holder { key: "key".into(), since: since(ago), node: None });
            assert_eq!(release_revokes(released, holder.as_ref(), node, now()), expected, "{case}");
        }
    }

    #[test]
    fn a_name_is_kept_until_its_machine_registers() {
        // The key `first` took the name `ago` seconds ago, and has no Node yet. The reservation lasts 3600 seconds.
        let since = |ago: i64| InUse {
            holder: Some(Holder {
                key: "first".into(),
                since: now() - jiff::SignedDuration::from_secs(ago),
                node: None,
            }),
            ..in_use()
        };
        assert_eq!(decide(&requester("w3"), &since(60), now()), Err(Rejection::NameReserved("w3".into())));
        assert_eq!(decide(&requester("w3"), &since(3601), now()), Ok(Grant::Joining));
        // A reinstallation ends the reservation only if the name was taken before the reinstallation.
        let installed = |ago| InUse { lifecycle: Lifecycle::Installed(now()), ..since(ago) };
        assert_eq!(decide(&requester("w3"), &installed(60), now()), Ok(Grant::Joining), "the holder was erased");
        assert_eq!(decide(&requester("w3"), &installed(0), now()), Err(Rejection::NameReserved("w3".into())));
        let again = Requester { key: "first".into(), ..requester("w3") };
        assert_eq!(decide(&again, &since(60), now()), Ok(Grant::Renewal), "its first answer was lost");
    }
}
