//! Start order: flags, store, caches, listener, bootstrap, ready.

use super::listener;
use super::long_running::{self, LongRunning};
use crate::admission::PLUGINS;
use crate::admission_config::AdmissionConfiguration;
use crate::aggregator::{self, Aggregator};
use crate::allocator::Allocators;
use crate::apiextensions::{self, Definitions};
use crate::audit::{self, Auditor};
use crate::authn::ExternalAuthenticators;
use crate::authz::Authorizer;
use crate::bootstrap;
use crate::config::Config;
use crate::flowcontrol::RequestLimiter;
use crate::flowcontrol::watchers::Watchers;
use crate::metrics::Metrics;
use crate::proxy::Backends;
use crate::state::{Shared, State};
use crate::storage::encryption::Encryption;
use crate::storage::{Storage, Store, compactor};
use crate::telemetry;
use crate::tokens::Tokens;
use api_resources::registry::Registry;
use daemon::backoff::Backoff;
use daemon::secure_serving::SecureServing;
use daemon::task;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;

/// Caches that admission and authentication read without waiting. They must sync before the server is ready; all others
/// start on first use.
const REQUIRED_CACHES: &[(&str, &str, &str)] = &[
    ("", "v1", "namespaces"),
    ("", "v1", "serviceaccounts"),
    ("", "v1", "services"),
    ("", "v1", "pods"),
    ("", "v1", "nodes"),
    ("", "v1", "persistentvolumes"),
    ("coordination.k8s.io", "v1", "leases"),
];

/// Time for the nodes to learn that this server is no endpoint of the kubernetes Service any more.
const WITHDRAWAL_DELAY: Duration = Duration::from_secs(1);

/// Runs the API server until `shutdown`.
pub fn run(args: Vec<String>, shutdown: daemon::Shutdown) -> daemon::Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: daemon::Shutdown) -> daemon::Outcome {
    let config = Config::read(args)?;
    if config.check_config {
        return check_files(&config);
    }
    let proxies = config.front_proxy.requestheader_client_ca_file.as_deref();
    let certificate = daemon::tls::key_pair(&config.tls_cert_file, &config.tls_private_key_file)?;
    let tls = SecureServing::new(certificate, [Some(config.client_ca_file.as_path()), proxies], &config.tls)?;
    let listener = TcpListener::bind(SocketAddr::new(config.bind_address, config.secure_port)).await?;
    let long_running = Arc::new(LongRunning::default());
    let state = build(config, shutdown)?;
    tracing::info!(address = %listener.local_addr()?, store = ?state.config.etcd_servers, "serving");
    tokio::spawn(task::lasting(
        "compactor",
        compactor::run(state.storage.store().clone(), state.config.etcd_compaction_interval, state.shutdown.clone()),
    ));
    tokio::spawn(task::lasting(
        "CRD controller",
        apiextensions::run(state.definitions.clone(), state.shutdown.clone()),
    ));
    tokio::spawn(task::lasting(
        "aggregator",
        aggregator::controller::run(state.aggregator.clone(), state.storage.clone(), state.config.clone()),
    ));
    tokio::spawn(task::finite("bootstrap", become_ready(state.clone())));
    tokio::spawn(task::lasting("token recheck", long_running::run(state.clone(), long_running.clone())));
    let withdrawn = bootstrap::master_leases::withdraw(state.clone());
    tokio::join!(listener::serve(state, long_running, listener, tls), withdrawn);
    tracing::info!("stopped");
    Ok(())
}

/// Reads the files that an administrator writes. The certificates need not exist yet.
fn check_files(config: &Config) -> daemon::Outcome {
    Encryption::new(config)?;
    ExternalAuthenticators::new(config)?;
    AdmissionConfiguration::read(config.admission_control_config_file.as_deref())?;
    config.audit_policy_file.as_deref().map(audit::read_policy).transpose()?;
    Ok(())
}

/// Builds the state without waiting for the store, so that health checks are served immediately.
fn build(config: Config, shutdown: daemon::Shutdown) -> Result<Shared, daemon::Failure> {
    let store = Store::connect(&config)?;
    let event_ttl = i64::try_from(config.event_ttl.as_secs()).unwrap_or(i64::MAX);
    let encryption = Encryption::new(&config)?;
    if config.encryption_provider_config_automatic_reload {
        tokio::spawn(task::finite("encryption reload", encryption.clone().watch(shutdown.clone())));
    }
    let authenticators = ExternalAuthenticators::new(&config)?;
    tokio::spawn(task::finite("authentication reload", authenticators.clone().watch(shutdown.clone())));
    let builtin = Registry::with_beta(|res| config.runtime_config.serves(&res.api_version(), res.plural()));
    let storage = Storage::new(store, encryption, event_ttl, builtin);
    Ok(Arc::new(State {
        authorizer: Authorizer::new(storage.clone(), &config.authorization_mode, config.enable_gateway),
        definitions: Arc::new(Definitions::new(
            storage.clone(),
            feature_gates::CRD_OBSERVED_GENERATION_TRACKING.is_on(&config.feature_gates),
        )),
        tokens: Tokens::new(&config)?,
        authenticators,
        backends: Backends::new(&config, &storage)?,
        telemetry: Default::default(),
        aggregator: Arc::new(Aggregator::new(telemetry::registrations(&config))),
        allocators: Allocators::new(&config)?,
        admission: AdmissionConfiguration::read(config.admission_control_config_file.as_deref())?,
        ready: AtomicBool::new(false),
        audit: Auditor::new(&config)?,
        limiter: RequestLimiter::new(&config)?,
        watchers: Watchers::default(),
        metrics: Arc::new(Metrics::new(PLUGINS.iter().map(|plugin| plugin.name()))),
        closing: delayed(&shutdown, &config, &storage),
        storage,
        config,
        shutdown,
    }))
}

/// Load balancers have to see /readyz fail before connections end, and the Service has to turn to the other servers.
fn delayed(shutdown: &daemon::Shutdown, config: &Config, storage: &Storage) -> daemon::Shutdown {
    let (close, closing) = daemon::Shutdown::pair();
    let shutdown = shutdown.clone();
    let storage = storage.clone();
    let delay = config.shutdown_delay_duration;
    let own = config.address().map(|address| address.ip().to_string());
    tokio::spawn(task::finite("shutdown delay", async move {
        shutdown.wait().await;
        let endpoints =
            storage.builtin("", "v1", "endpoints").and_then(|res| storage.peek(res, "default", "kubernetes"));
        let endpoints = endpoints.map(|stored| stored.object()).unwrap_or_default();
        let mut addresses = endpoints["subsets"][0]["addresses"].as_array().into_iter().flatten();
        let has_peers = addresses.any(|address| address["ip"].as_str() != own.as_deref());
        tokio::time::sleep(if has_peers { delay.max(WITHDRAWAL_DELAY) } else { delay }).await;
        close.trigger();
        storage.wake_watchers();
    }));
    closing
}

async fn become_ready(state: Shared) {
    state.authorizer.synced().await;
    for (group, version, plural) in REQUIRED_CACHES {
        if let Some(res) = state.resource(group, version, plural) {
            state.storage.cache(res).synced().await;
        }
    }
    // Requests wait for the bootstrap, so none gets a 404 for an aggregated group that is not known yet.
    state.aggregator.synced().await;
    let mut backoff = Backoff::default();
    while let Err(error) = bootstrap::run(state.clone()).await {
        tracing::warn!(%error, "failed to create bootstrap objects; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
    }
    tokio::spawn(task::lasting("APIService registration", bootstrap::api_services::run(state.clone())));
    while let Err(error) = state.definitions.refresh().await {
        tracing::warn!(%error, "failed to load CustomResourceDefinitions; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
    }
    tokio::spawn(task::lasting("flow control", bootstrap::flowcontrol::run(state.clone())));
    tokio::spawn(task::lasting("identity lease", bootstrap::identity::run(state.clone())));
    tokio::spawn(task::lasting("endpoint reconciler", bootstrap::master_leases::run(state.clone())));
    tokio::spawn(task::lasting("bootstrap objects", bootstrap::restore::run(state.clone())));
    state.ready.store(true, Ordering::Release);
    tracing::info!("ready");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeadm_flags_are_accepted() {
        let parse = |more: &str| {
            let given = "--advertise-address=10.0.0.1 --authorization-mode=Node,RBAC --client-ca-file=ca --enable-bootstrap-token-auth=true \
                --etcd-cafile=ca --etcd-certfile=c --etcd-keyfile=k --etcd-servers=https://127.0.0.1:2379 --kubelet-client-certificate=c \
                --kubelet-client-key=k --proxy-client-cert-file=c --proxy-client-key-file=k --requestheader-allowed-names=front-proxy-client \
                --requestheader-client-ca-file=ca --requestheader-extra-headers-prefix=X-Remote-Extra- --requestheader-group-headers=X-Remote-Group \
                --requestheader-username-headers=X-Remote-User --secure-port=6443 --service-account-issuer=https://kubernetes.default.svc.cluster.local \
                --service-account-key-file=p --service-account-signing-key-file=k --service-cluster-ip-range=10.96.0.0/12 --tls-cert-file=c \
                --tls-private-key-file=k";
            Config::read(["kube-apiserver"].into_iter().chain(given.split_whitespace()).chain(more.split(' ')))
        };
        let settled = "--allow-privileged=true --enable-admission-plugins=NodeRestriction \
                       --kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname";
        assert!(parse(settled).is_ok(), "{:?}", parse(settled).err());
        for other in [
            "--allow-privileged=false",
            "--enable-admission-plugins=AlwaysDeny",
            "--enable-admission-plugins=Priority --disable-admission-plugins=Priority",
            "--request-timeout=0",
            "--service-account-max-token-expiration=59m",
            "--service-account-jwks-uri=http://keys",
        ] {
            assert!(parse(other).is_err(), "{other}");
        }
    }
}
