//! State shared by all requests and background tasks.

use crate::admission_config::AdmissionConfiguration;
use crate::aggregator::Aggregator;
use crate::allocator::Allocators;
use crate::apiextensions::Definitions;
use crate::audit::Auditor;
use crate::authn::{Authenticator, ExternalAuthenticators};
use crate::authz::Authorizer;
use crate::config::Config;
use crate::flowcontrol::RequestLimiter;
use crate::flowcontrol::watchers::Watchers;
use crate::metrics::Metrics;
use crate::proxy::{Backends, telemetry};
use crate::storage::Storage;
use crate::tokens::Tokens;
use api_resources::resource::Resource;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub struct State {
    pub config: Config,
    pub storage: Storage,
    pub definitions: Arc<Definitions>,
    pub tokens: Tokens,
    pub authenticators: Arc<ExternalAuthenticators>,
    /// RBAC and Node rules.
    pub authorizer: Authorizer,
    /// Connections to kubelets, pods and services.
    pub backends: Backends,
    /// What `telemetry` on the nodes has answered lately.
    pub telemetry: telemetry::Memory,
    /// The APIServices and their servers.
    pub aggregator: Arc<Aggregator>,
    /// Service addresses and node ports.
    pub allocators: Allocators,
    /// The settings of admission plugins.
    pub admission: AdmissionConfiguration,
    /// Limits the number of concurrent requests.
    pub limiter: RequestLimiter,
    /// Active watches, used to estimate the cost of writes.
    pub watchers: Watchers,
    /// Fires on SIGTERM and makes /readyz fail.
    pub shutdown: daemon::Shutdown,
    /// Fires `--shutdown-delay-duration` after `shutdown`, at least a second if there are other servers, and ends
    /// connections and long-running responses.
    pub closing: daemon::Shutdown,
    /// Set once the required caches have synced and the bootstrap objects exist.
    pub ready: AtomicBool,
    /// `None` if audit logging is disabled.
    pub audit: Option<Arc<Auditor>>,
    pub metrics: Arc<Metrics>,
}

pub type Shared = Arc<State>;

impl State {
    pub fn authenticator(&self) -> Authenticator<'_> {
        Authenticator {
            config: &self.config,
            storage: &self.storage,
            tokens: &self.tokens,
            external: &self.authenticators,
        }
    }

    /// Looks up a resource that the server itself depends on.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Resource> {
        self.storage.builtin(group, version, plural)
    }

    /// Returns true once startup has completed.
    pub fn is_started(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }
}
