//! The handles and settings that every controller receives.

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use daemon::Shutdown;

use crate::config::{ClusterCidr, Concurrent, HpaConfig};
use crate::events::Events;
use crate::informers::Informers;
use crate::resources::Resources;
use crate::signers::{SigningConfig, SpiffeConfig};

/// Shared handles; cheap to clone.
#[derive(Clone)]
pub struct Context {
    pub client: Client,
    /// One informer per resource, shared by all controllers.
    pub informers: Informers,
    /// Every deletable resource of the cluster, found by discovery.
    pub resources: Arc<Resources>,
    pub events: Events,
    /// The bundle to publish as kube-root-ca.crt; empty if none.
    pub root_ca: Arc<str>,
    /// The signing CAs, if any is configured.
    pub signing: Option<Arc<SigningConfig>>,
    /// The CA for pods, if one is configured.
    pub spiffe: Option<Arc<SpiffeConfig>>,
    /// The networks from which pod CIDRs are allocated. Empty if allocation is disabled.
    pub cluster_cidrs: Arc<[ClusterCidr]>,
    /// The clean-up period of legacy service account tokens, in seconds.
    pub legacy_token_period: i64,
    pub node_monitor_grace_period: Duration,
    /// Number of terminated pods to keep; 0 keeps all.
    pub terminated_pod_gc_threshold: usize,
    pub autoscaling: HpaConfig,
    /// The numbers of workers that flags can set.
    pub concurrent: Concurrent,
    pub use_service_account_credentials: bool,
    pub shutdown: Shutdown,
}
