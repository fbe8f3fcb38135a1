//! The configuration that has taken effect, together with the addresses and certificates that the machine has under it.
//! The subsystem `services` makes a new value after each change.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use daemon::Failure;
use machine_config::Config;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;

use crate::host::files::Entry;
use crate::identity::certificates::{self, Certificate};
use crate::identity::credentials::{self, MACHINE_CRT, MACHINE_KEY, Node};
use crate::identity::discovery;
use crate::machine::Machine;

/// A configuration that has taken effect.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) config: Arc<Config>,
    pub(crate) node: Node,
    /// The serving certificate of the machine API.
    pub(crate) certificate: Arc<CertifiedKey>,
    /// Verifies the clients of the machine API.
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
    /// The time at which this configuration took effect. The network was already set up for it by then.
    pub(crate) since: std::time::Instant,
    /// The files with the machine's certificates, keys and kubeconfigs.
    pub(crate) credentials: Vec<Entry>,
}

impl Running {
    pub(crate) fn new(config: Arc<Config>, node: Node, credentials: Vec<Entry>) -> Result<Self, Failure> {
        let own = credentials.iter().filter(|entry| [MACHINE_CRT, MACHINE_KEY].contains(&entry.path.as_str()));
        let pem: Vec<&str> = own.map(|entry| entry.content.as_str()).collect();
        let certificate = Arc::new(daemon::tls::certified_key(&pem.join("\n"))?);
        // Client certificates are optional, because a joining machine has none yet.
        let is_mandatory = false;
        let verifier =
            credentials::client_verifier(&config.machine.trusted_cas(), &config.machine.ca_cert, is_mandatory)?;
        Ok(Self { config, node, certificate, verifier, since: std::time::Instant::now(), credentials })
    }

    /// Lists the machine's leaf certificates, that is, all but those of CAs.
    pub(crate) fn leaves(&self) -> Vec<Certificate> {
        certificates::leaves(&self.config, &self.credentials)
    }

    /// Lists the hosts that may be other control-plane machines: the API servers that this machine has seen, and the
    /// cluster's endpoint.
    pub(crate) fn peers(&self, machine: &Machine) -> BTreeSet<String> {
        let is_own = |ip: IpAddr| ip.is_loopback() || self.node.addresses.contains(&ip);
        let remembered = discovery::remembered(machine).into_iter().map(|ip| ip.to_string());
        let hosts = remembered.chain([self.config.cluster.endpoint.host.clone()]);
        hosts.filter(|host| !host.parse().is_ok_and(is_own)).collect()
    }
}
