//! Flags about the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{Invalid, Url, boolean, duration};

/// The cluster that a member with an empty data directory becomes part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ClusterState {
    /// A new cluster, bootstrapped together with the other initial members.
    New,
    /// An existing cluster, to which the member was added before.
    Existing,
}

/// Flags about the other members.
#[derive(Clone, Debug, Args)]
pub struct ClusterFlags {
    /// Initial members as a list of name=url pairs
    #[arg(long, value_delimiter = ',')]
    pub initial_cluster: Vec<String>,
    /// State of the initial cluster: new to bootstrap it, existing to join it
    #[arg(long, value_enum, default_value = "new")]
    pub initial_cluster_state: ClusterState,
    /// Token that makes the ids of clusters with the same initial members different
    #[arg(long, default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// File with the certificate for peer traffic, as server and as client
    #[arg(long)]
    pub peer_cert_file: Option<PathBuf>,
    /// File with the private key for peer traffic
    #[arg(long)]
    pub peer_key_file: Option<PathBuf>,
    /// File with the certificate authorities of peers
    #[arg(long)]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Require other members to present a certificate
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_parser = boolean)]
    pub peer_client_cert_auth: bool,
    /// Reject membership changes that would leave too few started members for a quorum
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_parser = boolean)]
    pub strict_reconfig_check: bool,
    /// Maximum number of learners in the cluster
    #[arg(long, default_value_t = 1)]
    pub max_learners: usize,
    /// Interval between corruption checks of the members' data; 0 disables them
    #[arg(long, default_value = "1h", value_parser = duration)]
    pub corrupt_check_time: Duration,
}

impl ClusterFlags {
    /// Parses `--initial-cluster` into peer URLs by member name.
    ///
    /// # Errors
    /// An item is not a pair, or two members share a URL.
    pub fn initial_peer_urls(&self) -> Result<BTreeMap<String, BTreeSet<String>>, Invalid> {
        let mut members: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for pair in &self.initial_cluster {
            let (name, url) = pair
                .split_once('=')
                .ok_or_else(|| Invalid::new(format!("--initial-cluster: {pair:?} is not of the form name=url")))?;
            let url: Url = url.parse().map_err(|e| Invalid::new(format!("--initial-cluster: {e}")))?;
            if !seen.insert(url.to_string()) {
                return Err(Invalid::new(format!("--initial-cluster: duplicate URL {url}")));
            }
            members.entry(name.to_owned()).or_default().insert(url.to_string());
        }
        Ok(members)
    }

    /// Validates combinations of flags; `own` are this member's advertised peer URLs.
    ///
    /// # Errors
    /// The first invalid combination.
    pub fn validate(&self, name: &str, own: &[Url], listen: &[Url]) -> Result<(), Invalid> {
        let members = self.initial_peer_urls()?;
        let own: BTreeSet<String> = own.iter().map(Url::to_string).collect();
        match members.get(name) {
            None if members.is_empty() && self.initial_cluster_state == ClusterState::Existing => {
                return Err(Invalid::new("--initial-cluster-state=existing needs --initial-cluster".into()));
            }
            None if members.is_empty() => {}
            None => {
                return Err(Invalid::new(format!("--initial-cluster does not name this member, {name:?}")));
            }
            Some(listed) if *listed != own => {
                let listed = listed.iter().map(String::as_str).collect::<Vec<_>>().join(",");
                return Err(Invalid::new(format!(
                    "--initial-cluster has {name}={listed}, which does not match --initial-advertise-peer-urls"
                )));
            }
            Some(_) => {}
        }
        for url in listen {
            let address = url.address()?;
            if url.tls && (self.peer_cert_file.is_none() || self.peer_key_file.is_none()) && self.can_have_peers() {
                return Err(Invalid::new(format!("{url} needs --peer-cert-file and --peer-key-file")));
            }
            if !url.tls && !address.ip().is_loopback() {
                return Err(Invalid::new(format!("{url}: plain HTTP is allowed on loopback addresses only")));
            }
        }
        if self.peer_client_cert_auth && self.peer_trusted_ca_file.is_none() {
            return Err(Invalid::new("--peer-client-cert-auth needs --peer-trusted-ca-file".into()));
        }
        Ok(())
    }

    /// Tells whether this member can have peers: some are configured, or it has a certificate to talk to them.
    pub fn can_have_peers(&self) -> bool {
        self.initial_cluster.len() > 1
            || self.initial_cluster_state == ClusterState::Existing
            || self.peer_cert_file.is_some()
    }
}
