//! Certificates, keys and kubeconfigs: the identity of each service and the files that hold it.
//!
//! A control-plane machine reissues all of them at each boot from the CAs in its configuration, so they need no
//! storage. The subsystem `services` renews them while the machine runs.
//!
//! A worker's serving certificate from the cluster CA must never be valid for a loopback address, because every node
//! reaches the API server there.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use machine_config::{Cluster, Config, ControlPlane};
use node_services::{SERVICES, node_clients};
use pki::{Ca, Error, IssueRequest, Issued, Roots, Usage};
use rustls::server::danger::ClientCertVerifier;

use crate::host::files::Entry;
use crate::identity::kubeconfig;

const VALIDITY_DAYS: u32 = 365;
const PKI: &str = "/etc/kubernetes/pki";

/// TLS files of the machine API.
pub(crate) const MACHINE_CA: &str = "/run/corten/pki/ca.crt";
pub(crate) const MACHINE_CRT: &str = "/run/corten/pki/machine.crt";
pub(crate) const MACHINE_KEY: &str = "/run/corten/pki/machine.key";

/// Name of the identity that authenticates the machine itself.
pub(crate) const MACHINE: &str = "machine";

/// The kubeconfig of a worker's gateway.
pub(crate) const GATEWAY_PROXY_FILE: &str = "/etc/kubernetes/gateway-proxy.conf";

/// Common name of the API server as a client of aggregated API servers.
pub(crate) const FRONT_PROXY_CLIENT: &str = "front-proxy-client";

/// The API server URL for clients on the node, which is machined's proxy.
pub(crate) const LOCAL_API: &str = "https://127.0.0.1:7445";
/// The machine's own API server. As with kubeadm, the controller manager and the scheduler use only this server,
/// since their version must not be newer than that of the API server they talk to.
pub(crate) const OWN_API: &str = "https://127.0.0.1:6443";

/// This machine's name and addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) hostname: String,
    /// The primary address, used as the node IP.
    pub(crate) ip: IpAddr,
    /// The node IP of the other family in a dual-stack cluster.
    pub(crate) secondary_ip: Option<IpAddr>,
    /// All addresses, including the node IPs.
    pub(crate) addresses: Vec<IpAddr>,
}

impl Node {
    /// Lists the node IPs, the primary one first.
    pub(crate) fn ips(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(self.ip).chain(self.secondary_ip)
    }
}

/// An identity that every node has, with a key of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Used in file names and as the key in join requests.
    pub(crate) name: &'static str,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Serves the machine API and authenticates certificate renewals. The machine CA signs this kind, and the cluster
    /// CA all others.
    Machine,
    /// The kubelet's serving certificate.
    KubeletServing,
    /// The kubelet as a client of the API server: `system:node:NODE`.
    Kubelet,
    /// Another service as a client of the API server: `system:SERVICE:NODE` in the group `system:SERVICE`.
    Service,
}

/// Lists a node's identities: those of the machine and the kubelet, then those of the other node services.
fn identities() -> impl Iterator<Item = Identity> {
    let builtin = [
        Identity { name: MACHINE, kind: Kind::Machine },
        Identity { name: "kubelet", kind: Kind::Kubelet },
        Identity { name: "kubelet-serving", kind: Kind::KubeletServing },
    ];
    builtin.into_iter().chain(node_clients().map(|client| Identity { name: client.name(), kind: Kind::Service }))
}

/// One value, such as a key or certificate, for each of a node's identities.
pub(crate) type PerIdentity<T> = Vec<(Identity, T)>;

/// Builds the certificate templates of a node. The control plane signs a joining node's certificates from the same
/// templates, so that the node cannot obtain other names or groups.
pub(crate) fn node_requests(hostname: &str, addresses: &[IpAddr], extra_names: &[String]) -> PerIdentity<IssueRequest> {
    identities().map(|identity| (identity, identity.request(hostname, addresses, extra_names))).collect()
}

impl Identity {
    /// Returns true if a worker can run without this identity. A worker that joined before the service existed has no
    /// certificate for it, and an older control plane issues none.
    pub(crate) fn is_optional(self) -> bool {
        matches!(self.name, "gateway-proxy" | "watch-proxy")
    }

    /// Returns the CA that should sign this identity's certificate, and the bundle of all CAs that are trusted for it.
    pub(crate) fn authorities(self, config: &Config) -> (&str, String) {
        match self.kind {
            Kind::Machine => (&config.machine.ca_cert, config.machine.trusted_cas()),
            _ => (&config.cluster.ca_cert, config.cluster.trusted_cas()),
        }
    }

    fn request(self, hostname: &str, addresses: &[IpAddr], extra_names: &[String]) -> IssueRequest {
        let client = |name: String, group: &str| IssueRequest {
            common_name: name,
            organizations: vec![group.to_owned()],
            valid_for_days: VALIDITY_DAYS,
            ..IssueRequest::default()
        };
        let node_name = format!("system:node:{hostname}");
        match self.kind {
            Kind::Machine => {
                let (mut names, mut ips) = split_names_and_ips(extra_names);
                names.insert(0, hostname.to_owned());
                ips.extend_from_slice(addresses);
                IssueRequest {
                    organizations: vec![machine_api::MACHINE.to_owned()],
                    usage: Usage::Both,
                    ..server(hostname, names, ips)
                }
            }
            Kind::KubeletServing => server(&node_name, vec![hostname.to_owned()], addresses.to_vec()),
            Kind::Kubelet => client(node_name, "system:nodes"),
            Kind::Service => client(format!("system:{}:{hostname}", self.name), &format!("system:{}", self.name)),
        }
    }
}

/// The two CAs that sign a node's certificates.
pub(crate) struct Authorities {
    machine: Ca,
    cluster: Ca,
}

impl Authorities {
    pub(crate) fn new(config: &Config, keys: &ControlPlane) -> Result<Self, Error> {
        Ok(Self {
            machine: Ca::from_pem(&config.machine.ca_cert, &keys.machine_ca_key)?,
            cluster: Ca::from_pem(&config.cluster.ca_cert, &keys.cluster_ca_key)?,
        })
    }

    /// Returns the CA that signs this identity's certificate.
    pub(crate) fn of(&self, identity: Identity) -> &Ca {
        if identity.kind == Kind::Machine { &self.machine } else { &self.cluster }
    }
}

/// Builds the verifier for clients of the machine API from PEM bundles. Administrators are still accepted after the CA
/// `signer` has expired, since they need access to renew that CA.
pub(crate) fn client_verifier(
    trusted: &str,
    signer: &str,
    is_mandatory: bool,
) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    let signer = Roots::from_pem(signer.as_bytes()).unwrap_or_default();
    Ok(Roots::from_pem(trusted.as_bytes())?.client_verifier_with_recovery(is_mandatory, &signer, machine_api::ADMIN))
}

/// Renders the credential files that every node has.
pub(crate) fn node_files(config: &Config, issued: &PerIdentity<Issued>) -> Vec<Entry> {
    let mut files = vec![
        Entry::public(MACHINE_CA, config.machine.trusted_cas()),
        Entry::public(format!("{PKI}/ca.crt"), config.cluster.trusted_cas()),
    ];
    for (identity, issued) in issued {
        match identity.kind {
            Kind::Machine => {
                files.push(Entry::public(MACHINE_CRT, &issued.cert_pem));
                files.push(Entry::secret(MACHINE_KEY, &issued.key_pem));
            }
            Kind::KubeletServing => files.extend(pair("kubelet", issued)),
            Kind::Kubelet | Kind::Service => files.push(client_file(&config.cluster, identity.name, issued)),
        }
    }
    files
}

/// Issues and renders all credentials of this control-plane machine. The machine's `fingerprint` becomes the
/// organizational unit (OU) of its node certificates.
///
/// # Errors
/// A CA or key of the configuration is invalid, or signing fails.
pub(crate) fn own_files(
    config: &Config,
    keys: &ControlPlane,
    node: &Node,
    fingerprint: &str,
) -> Result<Vec<Entry>, Error> {
    let mut files = node_files(config, &issue_own(config, keys, node, fingerprint)?);
    files.extend(control_plane_files(config, keys, node)?);
    Ok(files)
}

/// Issues a control-plane machine's own node certificates.
fn issue_own(
    config: &Config,
    keys: &ControlPlane,
    node: &Node,
    fingerprint: &str,
) -> Result<PerIdentity<Issued>, Error> {
    let authorities = Authorities::new(config, keys)?;
    let mut names = config.machine.cert_sans.clone();
    names.extend(config.machine.network.fqdn());
    names.push(config.cluster.endpoint.host.clone());
    names.extend(config.cluster.virtual_ip.map(|shared| shared.address.to_string()));
    names.extend([Ipv4Addr::LOCALHOST.to_string(), Ipv6Addr::LOCALHOST.to_string()]);
    node_requests(&node.hostname, &node.addresses, &names)
        .into_iter()
        .map(|(identity, request)| (identity, IssueRequest { unit: fingerprint.to_owned(), ..request }))
        .map(|(identity, request)| Ok((identity, authorities.of(identity).issue(request)?)))
        .collect()
}

/// Issues the credentials that only control-plane machines have.
fn control_plane_files(config: &Config, keys: &ControlPlane, node: &Node) -> Result<Vec<Entry>, Error> {
    let cluster = &config.cluster;
    let ca = Ca::from_pem(&cluster.ca_cert, &keys.cluster_ca_key)?;
    let etcd = Ca::from_pem(&keys.etcd_ca.cert, &keys.etcd_ca.key)?;
    let client = |name: &str| IssueRequest {
        common_name: name.to_owned(),
        valid_for_days: VALIDITY_DAYS,
        ..IssueRequest::default()
    };
    let account = pki::KeyPair::from_pem(&keys.service_account_key)?;
    let accepted = keys.accepted_service_account_keys.iter();
    let accepted = accepted.map(|key| Ok(pki::KeyPair::from_pem(key)?.public_pem().to_owned()));
    let accepted = accepted.collect::<Result<Vec<_>, Error>>()?;
    let mut files = vec![
        // This file has only the certificate that belongs to ca.key, whereas ca.crt has all trusted CAs.
        Entry::public(format!("{PKI}/signing-ca.crt"), &cluster.ca_cert),
        Entry::secret(format!("{PKI}/ca.key"), &keys.cluster_ca_key),
        Entry::secret(format!("{PKI}/sa.key"), account.private_pem()),
        Entry::public(format!("{PKI}/sa.pub"), machine_config::pem_bundle(account.public_pem(), &accepted)),
        Entry::public(format!("{PKI}/etcd/ca.crt"), keys.trusted_etcd_cas()),
    ];
    files.extend(front_proxy_files(keys, client(FRONT_PROXY_CLIENT))?);
    files.extend(spiffe_files(keys)?);
    files.extend(pair("apiserver", &ca.issue(api_server(config, node))?));
    if let Some(dashboard) = cluster.dashboard.as_ref().filter(|dashboard| dashboard.certificate.is_none()) {
        // The dashboard gets the API server's names and addresses, except those that only work inside the cluster.
        let IssueRequest { mut dns_names, mut ips, .. } = api_server(config, node);
        dns_names.retain(|name| name != "kubernetes" && !name.starts_with("kubernetes.default"));
        dns_names.extend(dashboard.name.clone());
        ips.retain(|ip| !cluster.api_service_ips().contains(ip));
        files.extend(pair("dashboard", &ca.issue(server("dashboard", dns_names, ips))?));
    }
    files.extend(pair("apiserver-kubelet-client", &ca.issue(client("kube-apiserver-kubelet-client"))?));
    files.extend(pair("apiserver-etcd-client", &etcd.issue(client("kube-apiserver-etcd-client"))?));
    let etcd_member = IssueRequest {
        usage: Usage::Both,
        ..server(
            &node.hostname,
            vec![node.hostname.clone(), "localhost".to_owned()],
            with_loopback(node.addresses.clone()),
        )
    };
    files.extend(pair("etcd/server", &etcd.issue(etcd_member.clone())?));
    files.extend(pair("etcd/peer", &etcd.issue(etcd_member)?));
    for name in SERVICES.iter().filter(|spec| spec.control_plane_client).map(|spec| spec.name) {
        files.push(client_file(cluster, name, &ca.issue(client(&format!("system:{name}")))?));
    }
    Ok(files)
}

/// Derives the CA with which aggregated API servers authenticate the API server. It must not be the cluster CA, which
/// signs certificates on request.
///
/// The CA is derived from the service account key, so it needs no secret of its own and is rotated with that key.
/// During a rotation, a machine can derive both the old and the new CA, because its configuration has the private key
/// of every accepted service account key.
pub(crate) fn front_proxy_ca(service_account_key: &str) -> Result<Ca, Error> {
    Ca::derive("front-proxy-ca", service_account_key)
}

fn front_proxy_files(keys: &ControlPlane, client: IssueRequest) -> Result<Vec<Entry>, Error> {
    let (ca, bundle) = derive_with_bundle(keys, front_proxy_ca)?;
    let mut files = vec![Entry::public(format!("{PKI}/front-proxy-ca.crt"), bundle)];
    files.extend(pair(FRONT_PROXY_CLIENT, &ca.issue(client)?));
    Ok(files)
}

/// Renders the CA for pod certificates, which only pods may trust. Deriving it from the service account key is safe,
/// because whoever has that key can already act as any service account.
fn spiffe_files(keys: &ControlPlane) -> Result<[Entry; 2], Error> {
    let (ca, bundle) = derive_with_bundle(keys, |key| Ca::derive("spiffe-ca", key))?;
    // The current CA must come first, because the signer uses the first certificate of the bundle.
    let bundle = ca.cert_pem().to_owned() + &bundle.replace(ca.cert_pem(), "");
    Ok([
        Entry::public(format!("{PKI}/spiffe-ca.crt"), bundle),
        Entry::secret(format!("{PKI}/spiffe-ca.key"), ca.key_pem()),
    ])
}

/// Derives a CA from the current service account key. Also returns a bundle with that CA and the CAs that are derived
/// from the other accepted keys.
fn derive_with_bundle(keys: &ControlPlane, derive: fn(&str) -> Result<Ca, Error>) -> Result<(Ca, String), Error> {
    let ca = derive(&keys.service_account_key)?;
    let accepted = keys.accepted_service_account_keys.iter().map(|key| Ok(derive(key)?.cert_pem().to_owned()));
    let bundle = machine_config::pem_bundle(ca.cert_pem(), &accepted.collect::<Result<Vec<_>, Error>>()?);
    Ok((ca, bundle))
}

/// Builds the template of the API server's serving certificate.
pub(crate) fn api_server(config: &Config, node: &Node) -> IssueRequest {
    let domain = &config.cluster.dns_domain;
    let mut wanted = config.machine.cert_sans.clone();
    wanted.extend(config.machine.network.fqdn());
    wanted.push(config.cluster.endpoint.host.clone());
    wanted.extend(config.cluster.virtual_ip.map(|shared| shared.address.to_string()));
    let (mut names, mut ips) = split_names_and_ips(&wanted);
    names.extend([
        node.hostname.clone(),
        "localhost".to_owned(),
        "kubernetes".to_owned(),
        "kubernetes.default".to_owned(),
        "kubernetes.default.svc".to_owned(),
        format!("kubernetes.default.svc.{domain}"),
    ]);
    ips.extend(config.cluster.api_service_ips());
    ips.extend_from_slice(&node.addresses);
    server("kube-apiserver", names, with_loopback(ips))
}

/// Builds the template of a serving certificate.
fn server(common_name: &str, mut dns_names: Vec<String>, mut ips: Vec<IpAddr>) -> IssueRequest {
    dns_names.sort();
    dns_names.dedup();
    ips.sort();
    ips.dedup();
    IssueRequest {
        common_name: common_name.to_owned(),
        organizations: Vec::new(),
        unit: String::new(),
        dns_names,
        ips,
        usage: Usage::Server,
        valid_for_days: VALIDITY_DAYS,
    }
}

fn with_loopback(mut ips: Vec<IpAddr>) -> Vec<IpAddr> {
    ips.extend([IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)]);
    ips
}

/// Separates DNS names from IP addresses.
fn split_names_and_ips(names: &[String]) -> (Vec<String>, Vec<IpAddr>) {
    let ips = names.iter().filter_map(|n| n.parse().ok()).collect();
    (names.iter().filter(|n| n.parse::<IpAddr>().is_err()).cloned().collect(), ips)
}

/// Renders the files `NAME.crt` and `NAME.key`.
fn pair(name: &str, issued: &Issued) -> [Entry; 2] {
    [
        Entry::public(format!("{PKI}/{name}.crt"), &issued.cert_pem),
        Entry::secret(format!("{PKI}/{name}.key"), &issued.key_pem),
    ]
}

/// Renders the kubeconfig of the service `name`.
fn client_file(cluster: &Cluster, name: &str, identity: &Issued) -> Entry {
    let server = if matches!(name, "kube-controller-manager" | "kube-scheduler") { OWN_API } else { LOCAL_API };
    let text = kubeconfig::render(&cluster.name, name, server, &cluster.trusted_cas(), identity);
    Entry::secret(format!("/etc/kubernetes/{name}.conf"), text)
}
