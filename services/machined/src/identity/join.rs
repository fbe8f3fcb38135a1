//! The worker's side of joining a cluster. The worker sends one CSR for each of its identities, such as the kubelet, to
//! a control-plane machine, which it verifies against the machine CA. The worker authenticates with the bootstrap token
//! at first, and with its machine certificate later. Private keys never leave the worker.
//!
//! Certificates are stored in /var/lib/corten/pki, so a worker can reboot without the control plane while they are
//! valid. The machine key is kept until a reset, because the control plane ties the node name to that key. A worker
//! with a new key counts as another machine.

use std::collections::{HashMap, HashSet};
use std::future::ready;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::fs::WriteOptions;
use futures_util::{StreamExt as _, stream};
use machine_api::v1::{JoinRequest, JoinResponse, LeaveRequest};
use machine_config::Config;
use pki::{CertInfo, IssueRequest, Issued, KeyPair};
use tonic::Code;

use crate::host::blocking::{STATE_READS, STATE_WRITES};
use crate::host::files::{self, Entry};
use crate::identity::certificates::time;
use crate::identity::credentials::{Identity, MACHINE, MACHINE_CA, Node, PerIdentity, node_requests};
use crate::identity::{discovery, proof};
use crate::machine::{Machine, Paths, Phase};

const PKI_DIR: &str = "/var/lib/corten/pki";

/// Time to wait for renewal before continuing with the old, still valid certificates.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("{0}")]
    File(#[from] files::FileError),
    #[error("{0}")]
    Pki(#[from] pki::Error),
    #[error("{0}")]
    Tls(#[from] daemon::tls::TlsError),
    #[error("{}", daemon::chain(.0))]
    Connect(#[from] machine_client::Error),
    #[error("control plane error: {0}")]
    Rejected(String),
    #[error("the control plane returned no certificate for {0}")]
    Missing(&'static str),
    #[error("the control plane signed the certificate for {0} with a CA that this configuration does not trust")]
    Untrusted(&'static str),
    #[error("clock skew: the local time is {now}, but the new certificates are not valid until {from}")]
    Clock { now: String, from: String },
}

/// Returns the stored certificates if they are valid, or requests new ones, retrying indefinitely.
pub(crate) async fn certificates(machine: &Machine, config: &Config, node: &Node) -> PerIdentity<Issued> {
    let stored = stored(&machine.paths, config, node).await;
    let now = pki::now();
    let valid = stored.filter(|stored| all_certificates(stored, |info| info.not_after > now));
    if let Some(stored) = valid {
        let is_of_current_ca = |(identity, issued_pair): &(Identity, Issued)| {
            let (current, trusted) = identity.authorities(config);
            // If only the current CA is trusted, `load` has already checked the issuer.
            current == trusted || pki::is_issued_by(&issued_pair.cert_pem, current)
        };
        // A worker that joined with an older version may lack the certificates of these newer services.
        let has = |name: &str| stored.iter().any(|(identity, _)| identity.name == name);
        let is_complete = has("watch-proxy") && (has("gateway-proxy") || !config.cluster.gateway_enabled);
        if is_complete
            && all_certificates(&stored, |info| !info.needs_renewal(now))
            && stored.iter().all(is_of_current_ca)
        {
            return stored;
        }
        // Try to renew, but fall back to the stored certificates, which are still valid.
        return match tokio::time::timeout(RENEWAL_TIMEOUT, request_with_retry(machine, config, node)).await {
            Ok(new) => new,
            Err(_) => stored,
        };
    }
    request_with_retry(machine, config, node).await
}

async fn request_with_retry(machine: &Machine, config: &Config, node: &Node) -> PerIdentity<Issued> {
    let mut backoff = Backoff::default();
    let mut last = String::new();
    loop {
        match request_certificates(machine, config, node).await {
            Ok(issued) => return issued,
            Err(error) => {
                let text = format!("joining {}: {error}", config.cluster.endpoint);
                let node = node.clone();
                let advice =
                    STATE_READS.run_with(&machine.paths, move |paths| expiry_advice(paths, &node, &error)).await;
                let text = text + &advice.unwrap_or_default();
                // Don't repeat the same message on every retry.
                if text != last {
                    machine.console_warn(&text);
                    // A running worker that needs certificates for a new address keeps its old ones meanwhile.
                    if *machine.phase.borrow() != Phase::Running {
                        machine.phase.send_replace(Phase::Joining(text.clone()));
                    }
                    last = text;
                }
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Explains a rejection to a worker that was off or cut off until its machine certificate expired.
fn expiry_advice(paths: &Paths, node: &Node, error: &JoinError) -> Option<String> {
    let pem = std::fs::read_to_string(file(paths, MACHINE, "crt")).ok()?;
    let end = CertInfo::from_pem(&pem).ok()?.not_after;
    if !matches!(error, JoinError::Rejected(_)) || end > pki::now() {
        return None;
    }
    let command = format!("cortenctl patch --insecure -n {} -p 'machine: {{token: TOKEN}}'", node.ip);
    Some(format!("; the machine's certificates expired at {}, so it needs a token again: {command}", time(end)))
}

async fn request_certificates(
    machine: &Machine,
    config: &Config,
    node: &Node,
) -> Result<PerIdentity<Issued>, JoinError> {
    let paths = &machine.paths;
    let own_key = STATE_WRITES.run_with(paths, machine_key).await?;
    let mut keys = PerIdentity::new();
    let mut csrs = HashMap::new();
    for (identity, wanted) in node_requests(&node.hostname, &node.addresses, &[]) {
        let key =
            if identity.name == MACHINE { KeyPair::from_pem(own_key.private_pem())? } else { KeyPair::generate()? };
        csrs.insert(identity.name.to_owned(), pki::csr(&key, &wanted.common_name)?);
        keys.push((identity, key));
    }
    let mut request = JoinRequest {
        token: config.machine.token.clone().unwrap_or_default(),
        hostname: node.hostname.clone(),
        addresses: node.addresses.iter().map(ToString::to_string).collect(),
        csrs,
    };
    proof::sign(&mut request, &own_key)?;
    let mut granted = send_join(machine, config, node, request).await?.certificates;
    let mut issued = PerIdentity::new();
    for (identity, key) in keys {
        let cert_pem = match granted.remove(identity.name) {
            Some(cert_pem) => cert_pem,
            None if identity.is_optional() => continue,
            None => return Err(JoinError::Missing(identity.name)),
        };
        let issued_pair = Issued { cert_pem, key_pem: key.private_pem().to_owned() };
        let info = issued_pair.checked()?;
        let now = pki::now();
        if now < info.not_before {
            return Err(JoinError::Clock { now: time(now), from: time(info.not_before) });
        }
        let (_, trusted_cas) = identity.authorities(config);
        if !pki::is_issued_by(&issued_pair.cert_pem, &trusted_cas) {
            return Err(JoinError::Untrusted(identity.name));
        }
        issued.push((identity, issued_pair));
    }
    // One job writes all files, so that a cancelled renewal cannot leave keys beside the wrong certificates.
    let config = config.clone();
    Ok(STATE_WRITES.run_with(paths, move |paths| save(paths, &config, &issued).map(|()| issued)).await?)
}

/// Names the Lease in `kube-system` with which the control plane reserves a worker's name.
pub(crate) fn lease_name(machine: &str) -> String {
    format!("machine-{machine}")
}

/// Returns true if a cluster has ever issued certificates to this machine, even if they have expired since.
pub(crate) fn has_joined(paths: &Paths) -> bool {
    file(paths, "ca", "crt").try_exists().unwrap_or(true)
}

/// Builds the request with which an administrator deletes this machine's Node after a reset.
pub(crate) fn leave_request(paths: &Paths, hostname: &str) -> Result<LeaveRequest, JoinError> {
    Ok(LeaveRequest {
        machine_csr: pki::csr(&machine_key(paths)?, "")?,
        hostname: hostname.to_owned(),
        keep_node: false,
    })
}

/// Sends the request to the control-plane machines in the order in which they accept a connection, until one grants or
/// definitely rejects it. If none does, the error from the cluster's endpoint is returned.
async fn send_join(
    machine: &Machine,
    config: &Config,
    node: &Node,
    request: JoinRequest,
) -> Result<JoinResponse, JoinError> {
    let paths = &machine.paths;
    files::write_all(paths, &[Entry::public(MACHINE_CA, config.machine.trusted_cas())])?;
    let authenticated = STATE_WRITES.run_with(paths, authenticated_tls).await;
    let authenticated = authenticated.as_ref();
    let endpoint = &config.cluster.endpoint.host;
    // The candidates, without duplicates, are the cluster's endpoint, the control planes that this machine remembers,
    // and those that answer a broadcast.
    let nearby = stream::once(discovery::broadcast(config, node, discovery::BROADCAST_WINDOW)).flat_map(stream::iter);
    let mut seen = HashSet::from([endpoint.clone()]);
    let others = stream::iter(discovery::remembered(machine)).chain(nearby).map(|ip: IpAddr| ip.to_string());
    let hosts = stream::iter([endpoint.clone()]).chain(others.filter(move |host| ready(seen.insert(host.clone()))));
    let connecting = hosts.map(|host: String| async move { (connect(paths, authenticated, node, &host).await, host) });
    // The limit exceeds the number of hosts, so all connections are attempted at once.
    let mut connections = connecting.buffer_unordered(usize::from(u8::MAX)).boxed();
    let mut failure = JoinError::Rejected("no machine answers".to_owned());
    while let Some((connected, host)) = connections.next().await {
        let mut request = tonic::Request::new(request.clone());
        request.set_timeout(RPC_TIMEOUT);
        let error = match connected {
            Err(error) => error,
            Ok(mut client) => match client.join(request).await {
                Ok(response) => {
                    // Remember this host, so that the node's proxy to the API servers works while the endpoint is down.
                    if host != *endpoint
                        && let Ok(address) = host.parse::<IpAddr>()
                    {
                        discovery::remember(machine, &[address]).await;
                    }
                    return Ok(response.into_inner());
                }
                Err(status) if matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument) => {
                    return Err(JoinError::Rejected(status.message().to_owned()));
                }
                Err(status) => JoinError::Rejected(status.message().to_owned()),
            },
        };
        if host == *endpoint {
            failure = error;
        }
    }
    Err(failure)
}

/// Builds the TLS settings that present the stored machine certificate, if there is one. This does blocking I/O.
fn authenticated_tls(paths: &Paths) -> Option<rustls::ClientConfig> {
    let cert = file(paths, MACHINE, "crt");
    let key = file(paths, MACHINE, "key");
    daemon::tls::client_config(&paths.at(MACHINE_CA), Some((&cert, &key))).ok().map(|tls| (*tls).clone())
}

/// Connects with the machine certificate, falling back to none if it is missing or rejected.
async fn connect(
    paths: &Paths,
    authenticated: Option<&rustls::ClientConfig>,
    node: &Node,
    host: &str,
) -> Result<machine_client::Client, JoinError> {
    // The server's certificate must have a name that only control-plane machines get. If the certificate were checked
    // against `host` instead, a worker could pass the check, and a worker must not see the token.
    let name = Some(discovery::CONTROL_PLANE_NAME);
    // The request must come from one of the Node's addresses. With IPv6, the kernel may prefer a different address from
    // SLAAC, so the source is set explicitly.
    let source = node.ips().find(IpAddr::is_ipv6);
    if let Some(tls) = authenticated
        && let Ok(client) = machine_client::open_from(source, host, name, tls.clone()).await
    {
        return Ok(client);
    }
    let tls = daemon::tls::client_config(&paths.at(MACHINE_CA), None)?;
    Ok(machine_client::open_from(source, host, name, (*tls).clone()).await?)
}

/// Loads or creates the machine key. It is stored before the first request, so that a retry after a lost response has
/// the same identity.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn machine_key(paths: &Paths) -> Result<KeyPair, JoinError> {
    let path = file(paths, MACHINE, "key");
    if let Some(key) = std::fs::read_to_string(&path).ok().and_then(|pem| KeyPair::from_pem(&pem).ok()) {
        return Ok(key);
    }
    let key = KeyPair::generate()?;
    files::replace(&path, key.private_pem().as_bytes(), WriteOptions::PRIVATE.durable())?;
    Ok(key)
}

/// Returns true if every certificate can be parsed and passes `test`.
fn all_certificates(issued: &PerIdentity<Issued>, test: impl Fn(&CertInfo) -> bool) -> bool {
    issued.iter().all(|(_, issued_pair)| CertInfo::from_pem(&issued_pair.cert_pem).is_ok_and(|info| test(&info)))
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn save(paths: &Paths, config: &Config, issued: &PerIdentity<Issued>) -> Result<(), files::FileError> {
    for (identity, issued_pair) in issued {
        files::replace(
            &file(paths, identity.name, "key"),
            issued_pair.key_pem.as_bytes(),
            WriteOptions::PRIVATE.durable(),
        )?;
        files::replace(
            &file(paths, identity.name, "crt"),
            issued_pair.cert_pem.as_bytes(),
            WriteOptions::PUBLIC.durable(),
        )?;
    }
    let authorities = format!("{}{}", config.machine.ca_cert, config.cluster.ca_cert);
    files::replace(&file(paths, "ca", "crt"), authorities.as_bytes(), WriteOptions::PUBLIC.durable())
}

/// Loads the stored certificates if they are complete, from trusted CAs, and match the host name and addresses.
pub(crate) async fn stored(paths: &Paths, config: &Config, node: &Node) -> Option<PerIdentity<Issued>> {
    let config = config.clone();
    let node = node.clone();
    STATE_WRITES.run_with(paths, move |paths| load(paths, &config, &node)).await
}

fn load(paths: &Paths, config: &Config, node: &Node) -> Option<PerIdentity<Issued>> {
    let stored = |identity: Identity, wanted: &IssueRequest| {
        let read = |kind: &str| std::fs::read_to_string(file(paths, identity.name, kind)).ok();
        let issued_pair = Issued { cert_pem: read("crt")?, key_pem: read("key")? };
        let info = issued_pair.checked().ok()?;
        let fits = info.common_name == wanted.common_name && wanted.ips.iter().all(|ip| info.ips.contains(ip));
        let (_, trusted_cas) = identity.authorities(config);
        if fits && pki::is_issued_by(&issued_pair.cert_pem, &trusted_cas) { Some(issued_pair) } else { None }
    };
    let mut found = PerIdentity::new();
    for (identity, wanted) in node_requests(&node.hostname, &node.addresses, &[]) {
        let issued_pair = stored(identity, &wanted);
        // A missing or expired optional certificate is left out. A missing required one makes the result `None`.
        let is_usable = || issued_pair.as_ref().is_some_and(is_unexpired);
        if identity.is_optional() && !is_usable() {
            continue;
        }
        found.push((identity, issued_pair?));
    }
    Some(found)
}

/// Returns true if a certificate has not expired. Expired optional certificates are skipped when loading, so that they
/// do not make the whole set count as expired.
fn is_unexpired(issued_pair: &Issued) -> bool {
    CertInfo::from_pem(&issued_pair.cert_pem).is_ok_and(|info| info.not_after > pki::now())
}

fn file(paths: &Paths, name: &str, kind: &str) -> PathBuf {
    paths.at(format!("{PKI_DIR}/{name}.{kind}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::join::sign;

    #[test]
    fn certificates_are_stored_for_one_cluster_and_one_name() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::new(dir.path().to_owned());
        let paths = &machine.paths;
        let config = crate::tests::configuration();
        let node = crate::tests::node();
        let key = machine_key(paths).unwrap();
        assert_eq!(machine_key(paths).unwrap().private_pem(), key.private_pem(), "the machine key must be reused");
        let keys = node_requests("", &[], &[]).into_iter().map(|(identity, _)| {
            let key = if identity.name == MACHINE { machine_key(paths).unwrap() } else { KeyPair::generate().unwrap() };
            (identity, key)
        });
        let keys: PerIdentity<KeyPair> = keys.collect();
        let csrs = keys.iter().map(|(i, key)| (i.name.to_owned(), pki::csr(key, "").unwrap())).collect();
        let signed = sign(&config, crate::tests::keys(&config), &node.hostname, &node.addresses, &csrs).unwrap();
        let issued = keys.iter().map(|(identity, key)| {
            (*identity, Issued { cert_pem: signed[identity.name].clone(), key_pem: key.private_pem().to_owned() })
        });
        let issued: PerIdentity<Issued> = issued.collect();
        assert!(load(paths, &config, &node).is_none());
        save(paths, &config, &issued).unwrap();
        assert_eq!(load(paths, &config, &node).as_ref(), Some(&issued));
        // The certificate of gateway-proxy is optional, so the others still load without it.
        std::fs::remove_file(file(paths, "gateway-proxy", "crt")).unwrap();
        assert_eq!(load(paths, &config, &node).unwrap().len(), issued.len() - 1, "after an upgrade");
        // Each call of `configuration` makes new CAs, so it stands for another cluster or for a rotation of the CAs.
        assert!(load(paths, &crate::tests::configuration(), &node).is_none(), "another cluster");
        let mut rotated = crate::tests::configuration();
        rotated.machine.accepted_cas.push(config.machine.ca_cert.clone());
        rotated.cluster.accepted_cas.push(config.cluster.ca_cert.clone());
        assert!(load(paths, &rotated, &node).is_some(), "the previous CAs are still accepted");
        // A rejection gets advice only once the machine certificate has expired.
        let rejected = JoinError::Rejected(String::new());
        assert_eq!(expiry_advice(paths, &node, &rejected), None);
        let csr = pki::Requested::from_pem(&pki::csr(&key, "n1").unwrap()).unwrap();
        let expired = pki::Ca::generate("ca").unwrap().grant(&csr, pki::Uses::default(), pki::now() - 1).unwrap();
        std::fs::write(file(paths, MACHINE, "crt"), expired).unwrap();
        assert!(expiry_advice(paths, &node, &rejected).unwrap().contains("patch --insecure -n 10.0.2.15"));
        save(paths, &config, &issued).unwrap();
        // Neither another host name nor a key that does not match its certificate is accepted.
        assert!(load(paths, &config, &Node { hostname: "other".into(), ..node.clone() }).is_none());
        files::replace(&file(paths, "kubelet", "key"), key.private_pem().as_bytes(), WriteOptions::PRIVATE).unwrap();
        assert!(load(paths, &config, &node).is_none(), "a power cut between key and certificate");
    }
}
