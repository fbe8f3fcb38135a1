//! Follows the APIServices: publishes them, keeps a monitor running for each remote one, and marks local ones as
//! available.

use super::availability::Verdict;
use super::monitor::{Monitor, record};
use super::{Aggregator, ApiService, Server};
use crate::cache_controller::for_caches;
use crate::config::Config;
use crate::storage::Storage;
use crate::storage::scope::Scope;
use api_resources::discovery::{Priority, Registration};
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::meta;
use apimachinery::tree::{int_at, str_at};
use controller::{Action, All};
use daemon::Failure;
use daemon::task;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::task::JoinSet;

/// The servers by the name of their APIService, each with its monitor, which ends when it is dropped.
type Monitored = HashMap<String, (Arc<Server>, JoinSet<()>)>;

struct Reconciler {
    aggregator: Arc<Aggregator>,
    storage: Storage,
    flags: Config,
    monitored: Monitored,
}

/// Runs for the life of the process, since requests are forwarded during a shutdown too.
pub async fn run(aggregator: Arc<Aggregator>, storage: Storage, flags: Config) {
    let Ok(res) = api_services(&storage) else { return };
    let cache = storage.cache(res);
    let reconciler = Reconciler { aggregator, storage: storage.clone(), flags, monitored: Monitored::new() };
    let reconciler = tokio::sync::Mutex::new(reconciler);
    let reconcile_all = async |All| {
        let mut reconciler = reconciler.lock().await;
        let (stored, ..) = cache.snapshot_and_cursor(&Scope::All);
        let objects: Vec<Value> = stored.iter().map(|stored| stored.object()).collect();
        reconciler.adopt(&objects);
        reconciler.mark_local(&objects).await.map_err(Failure::from)?;
        Ok(Action::AwaitChange)
    };
    for_caches("APIServiceRegistrationController", std::slice::from_ref(&cache)).await.run(reconcile_all).await;
}

pub(super) fn api_services(storage: &Storage) -> Result<&Resource, ApiError> {
    storage.require("apiregistration.k8s.io", "apiservices")
}

impl Reconciler {
    fn adopt(&mut self, objects: &[Value]) {
        let mut before = std::mem::take(&mut self.monitored);
        let mut api_services = Vec::new();
        for object in objects {
            let registration = registration(object);
            // Nothing may displace a built-in group version, on which the cluster itself depends.
            let is_builtin = self
                .storage
                .builtin_registry()
                .resources()
                .iter()
                .any(|res| res.group() == registration.group && res.version() == registration.version);
            let server = self.monitor(object, &mut before).filter(|_| !is_builtin);
            api_services.push(ApiService { registration, server });
        }
        *self.aggregator.api_services.lock() = api_services;
        self.aggregator.publish();
        self.aggregator.synced.send_replace(true);
    }

    /// Keeps or starts the monitor of an APIService's server. Returns `None` for a local APIService.
    fn monitor(&mut self, object: &Value, before: &mut Monitored) -> Option<Arc<Server>> {
        let (server, task) = match before.remove(meta::name(object)) {
            Some((server, task)) if server.is_named_by(object, &self.flags) => {
                if !server.verdict.lock().agrees_with(&Verdict::stored(object)) {
                    server.doubted.notify_one();
                }
                (server, task)
            }
            previous => {
                let server =
                    Arc::new(Server::new(object, &self.flags, previous.as_ref().map(|(server, _)| &**server))?);
                let aggregator = self.aggregator.clone();
                let storage = self.storage.clone();
                let mut task = JoinSet::new();
                task.spawn(task::lasting(
                    "APIService monitor",
                    Monitor { aggregator, storage, server: server.clone() }.run(),
                ));
                (server, task)
            }
        };
        self.monitored.insert(server.name.clone(), (server.clone(), task));
        Some(server)
    }

    async fn mark_local(&self, objects: &[Value]) -> Result<(), ApiError> {
        let local = Verdict::local();
        for object in objects.iter().filter(|object| !self.monitored.contains_key(meta::name(object))) {
            if Verdict::stored(object) != local {
                record(&self.storage, meta::name(object), meta::uid(object), &local).await?;
            }
        }
        Ok(())
    }
}

fn registration(api_service: &Value) -> Registration {
    let spec = &api_service["spec"];
    let [group, version] = ["groupPriorityMinimum", "versionPriority"].map(|field| int_at(spec, &[field]).unwrap_or(0));
    Registration {
        group: str_at(spec, &["group"]).to_owned(),
        version: str_at(spec, &["version"]).to_owned(),
        priority: Priority { group, version },
        remote: None,
    }
}
