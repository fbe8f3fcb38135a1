//! Command-line flags with etcd's names and defaults.

mod cluster;
mod retention;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::Parser;

pub use cluster::{ClusterFlags, ClusterState};
pub use retention::{Mode, Retention};

/// Default of the flag `--snapshot-count`.
const SNAPSHOT_COUNT: u64 = 10_000;
/// Default of the flag `--watch-progress-notify-interval`.
const PROGRESS: Duration = Duration::from_secs(600);
/// Upper limit of `--election-timeout` in milliseconds, as in etcd.
const ELECTION_TIMEOUT_MAX: u64 = 50_000;

/// Cluster store with the etcd v3 API on Raft
#[derive(Clone, Debug, Parser)]
#[command(name = "store")]
pub struct Config {
    /// Name of this member
    #[arg(long, default_value = "default")]
    pub name: String,
    /// Path to the data directory
    #[arg(long)]
    pub data_dir: PathBuf,
    /// URLs to listen on for client traffic
    #[arg(long, value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    pub listen_client_urls: Vec<Url>,
    /// Further URLs that serve only metrics and health; https uses the certificates for client traffic
    #[arg(long, value_delimiter = ',')]
    pub listen_metrics_urls: Vec<Url>,
    /// Check the flags, and exit
    #[arg(long)]
    pub check_config: bool,
    /// Client URLs of this member to advertise to the rest of the cluster
    #[arg(long, value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    pub advertise_client_urls: Vec<Url>,
    /// URLs to listen on for peer traffic; by default only if there are other members
    #[arg(long, value_delimiter = ',')]
    pub listen_peer_urls: Vec<Url>,
    /// Peer URLs of this member to advertise to the rest of the cluster
    #[arg(long, value_delimiter = ',', default_value = "http://127.0.0.1:2380")]
    pub initial_advertise_peer_urls: Vec<Url>,
    /// Flags about the rest of the cluster
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// File with peer URLs of an existing cluster, one per line; if it exists, a new member joins that cluster
    #[arg(long)]
    pub join_file: Option<PathBuf>,
    /// File with the server certificate for client traffic
    #[arg(long)]
    pub cert_file: Option<PathBuf>,
    /// File with the private key for client traffic
    #[arg(long)]
    pub key_file: Option<PathBuf>,
    /// File with the certificate authorities of clients
    #[arg(long)]
    pub trusted_ca_file: Option<PathBuf>,
    /// Require clients to present a certificate
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_parser = boolean)]
    pub client_cert_auth: bool,
    /// Oldest TLS version that is served: TLS1.2 or TLS1.3.
    #[arg(long)]
    pub tls_min_version: Option<daemon::tls::Version>,
    /// Cipher suites for TLS 1.2, separated by commas.
    #[arg(long, value_delimiter = ',')]
    pub cipher_suites: Vec<daemon::tls::CipherSuite>,
    /// Database size in bytes that raises the NOSPACE alarm; 0 means 2 to 8 GiB, by memory; a negative number no limit
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub quota_backend_bytes: i64,
    /// Interpretation of --auto-compaction-retention: periodic (a duration) or revision (a number of revisions)
    #[arg(long, default_value = "periodic")]
    pub auto_compaction_mode: Mode,
    /// History to keep in automatic compaction; 0 disables it. In periodic mode a number without a unit is hours
    #[arg(long, default_value = "0")]
    pub auto_compaction_retention: String,
    /// Number of committed entries that trigger a snapshot; 0 means the default
    #[arg(long, default_value_t = SNAPSHOT_COUNT)]
    pub snapshot_count: u64,
    /// Time between heartbeats in milliseconds
    #[arg(long, default_value_t = 100)]
    pub heartbeat_interval: u64,
    /// Time without a heartbeat before an election in milliseconds
    #[arg(long, default_value_t = 1000)]
    pub election_timeout: u64,
    /// Maximum number of operations in a transaction
    #[arg(long, default_value_t = 128)]
    pub max_txn_ops: usize,
    /// Maximum size of a client request in bytes
    #[arg(long, default_value_t = store_api::MAX_REQUEST_BYTES)]
    pub max_request_bytes: usize,
    /// Maximum number of concurrent streams (calls and watches) per client connection
    #[arg(long, default_value_t = 1 << 16)]
    pub max_concurrent_streams: u32,
    /// Maximum number of watchers per watch stream
    #[arg(long, default_value_t = 100_000)]
    pub max_watchers_per_stream: usize,
    /// Interval between progress notifications of idle watches; 0 means the default
    #[arg(long, default_value = "10m", value_parser = duration)]
    pub watch_progress_notify_interval: Duration,
}

/// A listen or advertise URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// Set for https, unset for http.
    pub tls: bool,
    pub host: String,
    pub port: u16,
}

impl FromStr for Url {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let bad = || Invalid(format!("{text:?} is not of the form http://host:port or https://host:port"));
        let (scheme, rest) = text.split_once("://").ok_or_else(bad)?;
        let tls = match scheme {
            "https" => true,
            "http" => false,
            _ => return Err(bad()),
        };
        let (host, port) = rest.trim_end_matches('/').rsplit_once(':').ok_or_else(bad)?;
        let port = port.parse().map_err(|_| bad())?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        if host.is_empty() { Err(bad()) } else { Ok(Url { tls, host, port }) }
    }
}

impl std::fmt::Display for Url {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        match self.host.contains(':') {
            true => write!(f, "{scheme}://[{}]:{}", self.host, self.port),
            false => write!(f, "{scheme}://{}:{}", self.host, self.port),
        }
    }
}

pub(crate) fn duration(text: &str) -> Result<Duration, Invalid> {
    apimachinery::duration::parse(text).map_err(|error| Invalid(error.to_string()))
}

pub(crate) fn boolean(text: &str) -> Result<bool, Invalid> {
    apimachinery::strconv::parse_bool(text).ok_or_else(|| Invalid("neither true nor false".to_owned()))
}

/// Flags that are invalid or contradict each other.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(String);

impl Invalid {
    fn new(reason: String) -> Self {
        Invalid(reason)
    }
}

impl Config {
    /// Adds the members of `--join-file` to `--initial-cluster`. Unlike flags, a file in the data directory comes and
    /// goes with the data, so a member that is interrupted while it joins never bootstraps a cluster instead.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn with_join_file(mut self) -> Result<Self, Invalid> {
        let Some(path) = &self.join_file else { return Ok(self) };
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(self),
            Err(error) => return Err(Invalid(format!("--join-file: {}: {error}", path.display()))),
        };
        let own: Vec<String> = self.initial_advertise_peer_urls.iter().map(Url::to_string).collect();
        let others = text.lines().filter(|url| own.iter().all(|own| own != url));
        // Joining needs no names, and no host has this one.
        self.cluster.initial_cluster.extend(others.map(|url| format!("_peer={url}")));
        self.cluster.initial_cluster_state = ClusterState::Existing;
        Ok(self)
    }

    /// Validates combinations of flags.
    ///
    /// # Errors
    /// The first invalid combination.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.cluster.validate(&self.name, &self.initial_advertise_peer_urls, &self.listen_peer_urls)?;
        if self.heartbeat_interval == 0 {
            return Err(Invalid("--heartbeat-interval must be greater than 0".into()));
        }
        if self.election_timeout < self.heartbeat_interval.saturating_mul(5) {
            return Err(Invalid("--election-timeout must be at least 5 times --heartbeat-interval".into()));
        }
        if self.election_timeout > ELECTION_TIMEOUT_MAX {
            return Err(Invalid(format!("--election-timeout must be at most {ELECTION_TIMEOUT_MAX}")));
        }
        for url in &self.listen_client_urls {
            let address = url.address()?;
            if url.tls && (self.cert_file.is_none() || self.key_file.is_none()) {
                return Err(Invalid(format!("{url} needs --cert-file and --key-file")));
            }
            if !url.tls && !address.ip().is_loopback() {
                return Err(Invalid(format!("{url}: plain HTTP is allowed on loopback addresses only")));
            }
        }
        self.listen_metrics_urls.iter().try_for_each(|url| url.address().map(drop))?;
        self.retention()?;
        if self.client_cert_auth && self.trusted_ca_file.is_none() {
            return Err(Invalid("--client-cert-auth needs --trusted-ca-file".into()));
        }
        Ok(())
    }

    /// Returns the history that automatic compaction keeps.
    ///
    /// # Errors
    /// The retention does not fit the mode.
    pub fn retention(&self) -> Result<Retention, Invalid> {
        Retention::new(self.auto_compaction_mode, &self.auto_compaction_retention)
            .map_err(|reason| Invalid(format!("--auto-compaction-retention: {reason}")))
    }

    /// Returns the URLs to listen on for other members; empty if this member cannot have any.
    pub fn peer_listeners(&self) -> Vec<Url> {
        let clear = !self.listen_peer_urls.is_empty() && self.listen_peer_urls.iter().all(|url| !url.tls);
        match (self.cluster.can_have_peers() || clear, self.listen_peer_urls.is_empty()) {
            (false, _) => Vec::new(),
            (true, false) => self.listen_peer_urls.clone(),
            (true, true) => vec![Url { tls: false, host: "127.0.0.1".into(), port: 2380 }],
        }
    }

    /// Returns the database size in bytes at which writes are rejected.
    pub fn quota(&self) -> u64 {
        match self.quota_backend_bytes {
            0 => node_services::sizing::current("store").quota,
            bytes => u64::try_from(bytes).unwrap_or(u64::MAX),
        }
    }

    /// Returns the number of entries between two snapshots.
    pub fn snapshot_count(&self) -> u64 {
        if self.snapshot_count == 0 { SNAPSHOT_COUNT } else { self.snapshot_count }
    }

    /// Returns the time between two progress notifications.
    pub fn progress_interval(&self) -> Duration {
        if self.watch_progress_notify_interval.is_zero() { PROGRESS } else { self.watch_progress_notify_interval }
    }

    /// Returns the minimum TTL of a lease in seconds. As in etcd it is one and a half election timeouts, so that no
    /// election outlasts a lease.
    pub fn min_lease_ttl(&self) -> i64 {
        let ticks = 3 * (self.election_timeout / self.heartbeat_interval) / 2;
        i64::try_from((ticks * self.heartbeat_interval).div_ceil(1000)).unwrap_or(i64::MAX)
    }
}

impl Url {
    /// Returns the socket address to listen on.
    ///
    /// # Errors
    /// The host is a name instead of an IP address.
    pub fn address(&self) -> Result<SocketAddr, Invalid> {
        let host = if self.host == "localhost" { "127.0.0.1" } else { &self.host };
        let ip: IpAddr = host.parse().map_err(|_| Invalid(format!("{self}: listen on an IP address, not a name")))?;
        Ok(SocketAddr::new(ip, self.port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &[&str]) -> Result<Config, String> {
        let args = ["store", "--data-dir=/d"].iter().chain(flags);
        let config = Config::try_parse_from(args).map_err(|e| e.to_string())?;
        config.validate().map_err(|e| e.to_string())?;
        Ok(config)
    }

    #[test]
    fn a_join_file_names_an_existing_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("join");
        let flag = format!("--join-file={}", file.display());
        let flags = ["store", "--data-dir=/d", "--initial-cluster=default=http://127.0.0.1:2380", &flag];
        let read = || Config::try_parse_from(flags).unwrap().with_join_file().unwrap();
        assert_eq!(read().cluster.initial_cluster_state, ClusterState::New);
        std::fs::write(&file, "http://127.0.0.1:1\nhttp://127.0.0.1:2380\nhttp://127.0.0.1:2\n").unwrap();
        let config = read();
        config.validate().unwrap();
        assert_eq!(config.cluster.initial_cluster_state, ClusterState::Existing);
        assert_eq!(config.cluster.initial_cluster.len(), 3);
    }

    #[test]
    fn flags_match_etcd() {
        let config = parse(&[
            "--listen-client-urls=https://127.0.0.1:2379,https://[::1]:2379",
            "--cert-file=c",
            "--key-file=k",
            "--trusted-ca-file=ca",
            "--client-cert-auth",
            "--watch-progress-notify-interval=5s",
        ])
        .unwrap();
        assert_eq!(config.listen_client_urls[1].address().unwrap(), "[::1]:2379".parse().unwrap());
        assert!(config.client_cert_auth && config.quota() == 2 << 30);
        assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(5));
    }

    #[test]
    fn values_parse_like_etcd() {
        type Read = fn(&Config) -> String;
        let retention: Read = |c| format!("{:?}", c.retention().unwrap());
        let quota: Read = |c| c.quota().to_string();
        let ttl: Read = |c| c.min_lease_ttl().to_string();
        let cases: [(&[&str], Read, &str); 17] = [
            (&["--client-cert-auth=F"], |c| c.client_cert_auth.to_string(), "false"),
            (&["--strict-reconfig-check=0"], |c| c.cluster.strict_reconfig_check.to_string(), "false"),
            (&["--auto-compaction-retention=1h30m"], retention, "Time(5400s)"),
            (&["--auto-compaction-retention=0.5h"], retention, "Time(1800s)"),
            (&["--auto-compaction-retention=2"], retention, "Time(7200s)"),
            (&["--auto-compaction-retention=0s"], retention, "Everything"),
            (&["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"], retention, "Revisions(1000)"),
            (&["--quota-backend-bytes=-1"], quota, "18446744073709551615"),
            (&["--quota-backend-bytes=0"], quota, "2147483648"),
            (&["--snapshot-count=0"], |c| c.snapshot_count().to_string(), "10000"),
            (&["--watch-progress-notify-interval=0"], |c| format!("{:?}", c.progress_interval()), "600s"),
            (&["--corrupt-check-time=0s"], |c| format!("{:?}", c.cluster.corrupt_check_time), "0ns"),
            (&[], ttl, "2"),
            (&["--heartbeat-interval=10", "--election-timeout=100"], ttl, "1"),
            (&["--heartbeat-interval=300", "--election-timeout=1500"], ttl, "3"),
            (&["--heartbeat-interval=500", "--election-timeout=5000"], ttl, "8"),
            (&["--election-timeout=50000"], ttl, "75"),
        ];
        for (flags, read, expected) in cases {
            assert_eq!(read(&parse(flags).unwrap()), expected, "{flags:?}");
        }
    }

    #[test]
    fn conflicting_flags_are_reported() {
        let cases = [
            ("--no-such-flag", "unexpected argument"),
            ("--listen-client-urls=https://127.0.0.1:1", "needs --cert-file"),
            ("--listen-client-urls=http://10.0.0.1:1", "loopback"),
            ("--listen-client-urls=ftp://10.0.0.1:1", "is not of the form"),
            ("--listen-client-urls=http://store.local:1", "not a name"),
            ("--client-cert-auth", "--trusted-ca-file"),
            ("--auto-compaction-mode=sometimes", "neither periodic nor revision"),
            ("--auto-compaction-retention=soon", "--auto-compaction-retention"),
            ("--initial-cluster=a=http://1.1.1.1:2380,b=http://1.1.1.2:2380", "does not name this member"),
            ("--initial-cluster=other=http://1.1.1.1:2380", "does not name this member"),
            ("--initial-cluster=default=http://1.1.1.1:2380", "does not match"),
            ("--initial-cluster=default", "name=url"),
            ("--initial-cluster=default=http://127.0.0.1:2380,x=http://127.0.0.1:2380", "duplicate URL"),
            ("--initial-cluster-state=existing", "needs --initial-cluster"),
            ("--initial-cluster-state=old", "invalid value"),
            ("--listen-peer-urls=http://10.0.0.1:2380", "loopback"),
            ("--peer-client-cert-auth", "--peer-trusted-ca-file"),
            ("--election-timeout=400", "at least 5 times"),
            ("--election-timeout=50001", "at most 50000"),
            ("--heartbeat-interval=0", "greater than 0"),
            ("--watch-progress-notify-interval=5", "missing unit"),
            ("--client-cert-auth=yes", "neither true nor false"),
        ];
        for (flag, expected) in cases {
            let error = parse(&[flag]).unwrap_err();
            assert!(error.contains(expected), "{flag}: {error}");
        }
    }
}
