//! The aggregation layer: an APIService that names a Service hands its group version to another API server.
//!
//! [`controller`] follows the APIServices and starts a [`monitor`] for each [`Server`], which judges its
//! [`availability`] and fetches its documents. Requests read the result as a [`View`], so they never wait for a server
//! other than the one that they address. [`proxy`] forwards them.

mod availability;
pub mod controller;
mod monitor;
mod proxy;
mod server;

pub use proxy::Forward;
pub use server::Server;

use crate::request_info::Attributes;
use api_resources::discovery::{Aggregated, Catalog, Registration};
use api_resources::openapi::{self, aggregated::Contributions};
use api_resources::registry::Registry;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::watch;

#[derive(Default)]
pub struct Aggregator {
    view: ArcSwap<View>,
    /// The input of the view. Locked while that is replaced, so that an older one never follows a newer one.
    api_services: Mutex<Vec<ApiService>>,
    synced: watch::Sender<bool>,
    /// Group versions that this server answers without an APIService, until one with a Service takes their group over.
    fallbacks: Vec<Registration>,
}

struct ApiService {
    registration: Registration,
    /// Absent if this server serves the group version itself.
    server: Option<Arc<Server>>,
}

/// The APIServices and the documents of their servers at one moment.
#[derive(Default)]
pub struct View {
    pub servers: Vec<Arc<Server>>,
    pub openapi: Contributions,
    registrations: Vec<Registration>,
    /// The fallbacks whose groups have no server. They are among the registrations too.
    fallbacks: Vec<Registration>,
    /// The aggregated discovery document for `/apis`, with the registry that it was made from.
    discovery: Mutex<Option<(Weak<Registry>, Aggregated)>>,
}

impl Aggregator {
    pub fn new(fallbacks: Vec<Registration>) -> Self {
        Self { fallbacks, ..Self::default() }
    }

    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Finds the server that answers a request: one for its resources, its discovery or its OpenAPI 3.0 document.
    pub fn route(&self, request: &Attributes) -> Option<Arc<Server>> {
        let view = self.view.load();
        if view.servers.is_empty() {
            return None;
        }
        let (group, version) = group_version(request)?;
        view.servers.iter().find(|server| server.group == group && server.version == version).cloned()
    }

    /// Tells whether this server answers a group version as a fallback.
    pub fn falls_back(&self, group: &str, version: &str) -> bool {
        self.view.load().fallbacks.iter().any(|one| one.group == group && one.version == version)
    }

    /// Tells whether the APIServices have been read once.
    pub fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    pub async fn synced(&self) {
        // The sender lives as long as `self`.
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// Replaces the view after a change of the APIServices or of a server's documents.
    fn publish(&self) {
        let api_services = self.api_services.lock();
        let registration = |one: &ApiService| Registration {
            remote: one.server.as_ref().map(|server| server.documents.lock().discovery.clone()),
            ..one.registration.clone()
        };
        let servers: Vec<_> = api_services.iter().filter_map(|one| one.server.clone()).collect();
        let contribution = |server: &Arc<Server>| {
            (openapi::group_version(&server.group, &server.version), server.documents.lock().openapi.clone())
        };
        let mut fallbacks = self.fallbacks.clone();
        fallbacks.retain(|fallback| servers.iter().all(|server| server.group != fallback.group));
        self.view.store(Arc::new(View {
            openapi: Contributions::new(servers.iter().map(contribution).collect()),
            registrations: api_services.iter().map(registration).chain(fallbacks.iter().cloned()).collect(),
            fallbacks,
            discovery: Mutex::default(),
            servers,
        }));
    }
}

impl View {
    pub fn catalog<'a>(&'a self, registry: &'a Registry) -> Catalog<'a> {
        Catalog::new(registry.resources(), &self.registrations)
    }

    /// Returns the aggregated discovery document for `/apis`.
    pub fn aggregated_discovery(&self, registry: &Arc<Registry>) -> Aggregated {
        let mut cached = self.discovery.lock();
        cached.take_if(|(source, _)| source.as_ptr() != Arc::as_ptr(registry));
        cached.get_or_insert_with(|| (Arc::downgrade(registry), self.catalog(registry).aggregated(false))).1.clone()
    }
}

fn group_version(request: &Attributes) -> Option<(&str, &str)> {
    let Some(path) = &request.path else { return Some((&request.group, &request.version)) };
    let below = path.strip_prefix("/openapi/v3").unwrap_or(path).strip_prefix("/apis/")?;
    below.trim_end_matches('/').split_once('/')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request_info::RequestInfo;
    use crate::transport::query::Query;

    #[test]
    fn requests_are_routed_by_group_version() {
        for (path, is_routed) in [
            ("/apis/a.io/v1/things/x", true),
            ("/apis/a%2Eio/v1/things", true),
            ("/apis/a.io/v1/", true),
            ("/openapi/v3/apis/a.io/v1", true),
            ("/openapi/v3/apis/a.io/v1/things", false),
            ("/apis/a.io", false),
            ("/apis/a.io/v10", false),
            ("/api/v1/pods", false),
        ] {
            let info = RequestInfo::resolve(&http::Method::GET, path, &Query::parse(None));
            assert_eq!(group_version(&info.attributes) == Some(("a.io", "v1")), is_routed, "{path}");
        }
    }
}
