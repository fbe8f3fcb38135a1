//! The web dashboard, which runs on every control plane.
//!
//! The service serves a single-page application (`web/`, embedded by [`assets`]), signs users in, and proxies their
//! requests to the API server ([`kubernetes`]) and to the machine API ([`machines`]). It must never have permissions of
//! its own or cache a user's objects. Start reading at [`routes`].
//!
//! A [`session`] holds a user's credentials, encrypted with a key that all control planes share. The browser stores
//! the session, so any control plane can take over after a failure. The only state that the control planes replicate is
//! the list of sessions that have [`signed_out`].

mod assets;
mod auth;
mod kubernetes;
mod limiter;
mod machines;
mod oidc;
mod peers;
mod reply;
mod routes;
mod server;
mod session;
mod sign_in;
mod signed_out;
#[cfg(test)]
mod web_tests;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Parser;
use daemon::fs::{Events, Watcher, with_path};
use daemon::tls::{self, ClientAuth};
use daemon::{Outcome, Running, Shutdown, task};
use machine_api::web;
use tokio::net::TcpListener;
use tokio::sync::watch;

use auth::Authenticator;
use peers::Peers;
use routes::Routes;
use session::Sealer;
use sign_in::Links;
use signed_out::SignedOutSessions;

/// Serves the web dashboard.
#[derive(Debug, Parser)]
#[command(name = "dashboard")]
struct Flags {
    #[arg(long, default_value_t = Ipv4Addr::UNSPECIFIED.into())]
    bind_address: IpAddr,
    /// Path to a chain of certificates with its key, to serve instead of the one from the cluster's CA.
    #[arg(long)]
    certificate: Option<PathBuf>,
    /// URL of the API server, with an IP address and a port.
    #[arg(long, value_parser = |url: &str| url.trim_start_matches("https://").parse::<SocketAddr>())]
    api_server: SocketAddr,
    /// Path to the CA certificates of the API server.
    #[arg(long)]
    api_server_ca: PathBuf,
    /// Path to the CA certificates of the machine API.
    #[arg(long)]
    machine_ca: PathBuf,
    /// Path to the secret with which sessions are encrypted. It must be the same on all control planes.
    #[arg(long)]
    session_key: PathBuf,
    /// Path to the addresses of the control planes, one on each line. It may change, or be missing.
    #[arg(long)]
    peers: PathBuf,
    /// Path to the file in which machined stores revocations. When it changes, all sessions are checked again.
    #[arg(long)]
    revoked: PathBuf,
    /// Name of the cluster, as the dashboard shows it.
    #[arg(long)]
    cluster_name: String,
    #[command(flatten)]
    oidc: oidc::Flags,
    /// Check the certificate and the settings of the OpenID provider, and exit.
    #[arg(long)]
    check_config: bool,
}

const DEFAULT_CERTIFICATE: &str = "/etc/kubernetes/pki/dashboard.crt";
const DEFAULT_KEY: &str = "/etc/kubernetes/pki/dashboard.key";

/// Runs until `shutdown`.
///
/// # Errors
/// Invalid flags, unusable files, or a port that cannot be bound.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let flags = Flags::try_parse_from(args)?;
    let custom_certificate = flags.certificate.as_deref().map(|file| tls::key_pair(file, file)).transpose()?;
    let provider = oidc::Provider::new(flags.oidc)?;
    if flags.check_config {
        return Ok(());
    }
    let certificate = match custom_certificate {
        Some(certificate) => certificate,
        None => tls::key_pair(Path::new(DEFAULT_CERTIFICATE), Path::new(DEFAULT_KEY))?,
    };
    let tls = tls::server_config_with(certificate, None, ClientAuth::None, &[b"h2", b"http/1.1"])?;
    let secret = std::fs::read(&flags.session_key).map_err(with_path(&flags.session_key))?;
    let sealer = Arc::new(Sealer::new(&secret)?);
    let signed_out = Arc::new(SignedOutSessions::open(Path::new(web::DATA_DIRECTORY).join("ended")));
    let peers = Arc::new(Peers::new(flags.peers, Arc::clone(&sealer)));
    let revocations = watch::Sender::new(());
    let watcher = Watcher::new(flags.revoked.parent().unwrap_or(Path::new("/")), Events::Entries)?;
    let authenticator = Authenticator {
        api_server: flags.api_server,
        api_server_ca: tls::roots(&flags.api_server_ca)?,
        machine_ca: tls::roots(&flags.machine_ca)?,
        sealer,
        signed_out: Arc::clone(&signed_out),
        limiter: Arc::default(),
        revocations: revocations.clone(),
    };
    // This directory holds the unused one-time sign-in links of `cortenctl dashboard`.
    let links = Links(web::LINKS.into());
    let routes = Routes { cluster: flags.cluster_name, authenticator, links, peers: Arc::clone(&peers), provider };
    let address = SocketAddr::new(flags.bind_address, web::PORT);
    let listener = TcpListener::bind(address).await.map_err(|error| format!("{address}: {error}"))?;
    tokio::select! {
        () = server::serve(listener, tls, Arc::new(routes), shutdown) => {}
        () = task::lasting("ended sessions", peers.replicate(&signed_out)) => {}
        failed = watch_revocations(&watcher, &flags.revoked, &revocations) => failed?,
    }
    Ok(())
}

/// Notifies `changes` whenever machined replaces the file of revoked users, so that all sessions are checked again.
async fn watch_revocations(watcher: &Watcher, file: &Path, changes: &watch::Sender<()>) -> std::io::Result<()> {
    loop {
        watcher.entry_changed(&file.file_name().unwrap_or_default().to_string_lossy()).await?;
        changes.send_replace(());
    }
}
