//! kube-scheduler: assigns pods to nodes.
//!
//! Owns the decision which node a pod gets; the API server's `binding` subresource makes it effective. Besides bindings
//! it writes pod conditions and events, deletes victims of preemption, and binds volumes and resource claims. It must
//! never decide on anything but what the API server reports. Start reading at [`scheduler`] (the loop); the
//! decisions are those of [`scheduler_framework`].

mod config;
mod extender;
mod metrics;
mod queue;
mod resource_metrics;
mod scheduler;
#[cfg(test)]
mod testing;

use std::net::IpAddr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Parser;
use client::Client;
use client::delegated_auth::server::{Options, Server};
use component_flags::{CommandLine, SCHEDULER};
use controller::leader::{LeaderElector, Stopped};
use daemon::Shutdown;

const NAME: &str = "kube-scheduler";

#[derive(Clone, Debug, Parser)]
#[command(name = "kube-scheduler", about = "Assigns pods to nodes")]
struct Flags {
    /// Path to a KubeSchedulerConfiguration file
    #[arg(long)]
    config: Option<PathBuf>,
    /// Check the flags and the configuration files, and exit
    #[arg(long)]
    check_config: bool,
    /// Path to a kubeconfig with server address and credentials
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Schedule only while holding the leader election Lease
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set)]
    leader_elect: bool,
    /// Time that candidates wait after the last observed renewal before taking over leadership [default: 15s]
    #[arg(long)]
    leader_elect_lease_duration: Option<String>,
    /// Time for which the leader tries to renew its Lease before it steps down [default: 10s]
    #[arg(long)]
    leader_elect_renew_deadline: Option<String>,
    /// Interval between attempts to acquire or renew the Lease [default: 2s]
    #[arg(long)]
    leader_elect_retry_period: Option<String>,
    /// Name of the leader election Lease
    #[arg(long, default_value = NAME)]
    leader_elect_resource_name: String,
    /// Namespace of the leader election Lease
    #[arg(long, default_value = "kube-system")]
    leader_elect_resource_namespace: String,
    /// IP address to serve health checks and metrics on
    #[arg(long, default_value = "0.0.0.0")]
    bind_address: IpAddr,
    /// HTTPS port for health checks and metrics; 0 disables it
    #[arg(long, default_value_t = 10259)]
    secure_port: u16,
    /// File with the server certificate; self-signed by default
    #[arg(long, requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// File with the private key of --tls-cert-file
    #[arg(long, requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    #[command(flatten)]
    tls: daemon::tls::ServerOptions,
    /// File with the certificate authorities of clients
    #[arg(long)]
    client_ca_file: Option<PathBuf>,
    /// Comma-separated Name=true|false pairs. A state that is not implemented is rejected
    #[arg(long)]
    feature_gates: Vec<feature_gates::FeatureGates>,
}

/// Runs the scheduler until shutdown.
///
/// # Errors
/// Invalid flags, configuration or kubeconfig, a port that is in use, or lost leadership.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> daemon::Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> daemon::Outcome {
    let line = CommandLine::new(SCHEDULER, args)?;
    client::zpages::init(SCHEDULER.name, &line.flags);
    let flags = Flags::try_parse_from(line.args)?;
    tracing::debug!(gates = ?flags.feature_gates, "no feature gate switches the scheduler");
    let config = config::read(flags.config.as_deref())?;
    let overrides =
        [&flags.leader_elect_lease_duration, &flags.leader_elect_renew_deadline, &flags.leader_elect_retry_period];
    let durations = config.leader_election.durations(overrides)?;
    if flags.check_config {
        return Ok(());
    }
    let kubeconfig = flags.kubeconfig.as_ref().or(config.client_connection.kubeconfig.as_ref());
    let client = Client::from_kubeconfig(kubeconfig.ok_or("--kubeconfig or clientConnection.kubeconfig is needed")?)?;
    let settings = config.settings(&client)?;
    let metrics = Arc::new(metrics::Metrics::default());
    let serving = serve(&flags, &client, &metrics, &shutdown);
    let schedule = || scheduler::run(client.clone(), settings, Arc::clone(&metrics));
    let scheduling = async {
        let election = &config.leader_election;
        if !election.leader_elect.unwrap_or(flags.leader_elect) {
            return tokio::select! {
                () = shutdown.wait() => Stopped::Shutdown,
                () = schedule() => Stopped::Finished(()),
            };
        }
        let name = election.resource_name.as_ref().unwrap_or(&flags.leader_elect_resource_name);
        let namespace = election.resource_namespace.as_ref().unwrap_or(&flags.leader_elect_resource_namespace);
        // A standby is ready as soon as it can take over.
        metrics.set_synced();
        LeaderElector::new(&client, namespace, name).config(durations).run_once(&shutdown, schedule).await
    };
    // The server also returns at shutdown, but the Lease must be released before the process exits.
    let stopped = tokio::select! {
        Err(error) = serving => return Err(error),
        stopped = scheduling => stopped,
    };
    match stopped {
        Stopped::Shutdown => Ok(()),
        Stopped::LeaseLost => Err("leadership was lost".into()),
        Stopped::Finished(()) => Err("the scheduling loop ended".into()),
    }
}

/// Serves health checks and metrics. With port 0 it waits forever.
async fn serve(
    flags: &Flags,
    client: &Client,
    metrics: &Arc<metrics::Metrics>,
    shutdown: &Shutdown,
) -> daemon::Outcome {
    if flags.secure_port == 0 {
        return std::future::pending().await;
    }
    let options = Options {
        name: "kube-scheduler",
        address: SocketAddr::new(flags.bind_address, flags.secure_port),
        key_pair: flags.tls_cert_file.as_deref().zip(flags.tls_private_key_file.as_deref()),
        client_ca_file: flags.client_ca_file.as_deref(),
        tls: &flags.tls,
    };
    Server::bind(options).await?.run(client.clone(), Arc::clone(metrics), shutdown.clone()).await;
    Ok(())
}
