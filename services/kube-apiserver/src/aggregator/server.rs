//! One aggregated API server, as the APIService of one group version names it.

use super::availability::Verdict;
use crate::config::Config;
use crate::webhook::{self, Client, ClientConfig, Credentials, ServiceReference};
use api_resources::discovery::Remote;
use api_resources::openapi::aggregated::Contribution;
use apimachinery::meta;
use apimachinery::tree::str_at;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use tokio::sync::Notify;

pub struct Server {
    /// The name of the APIService.
    pub name: String,
    pub(super) uid: String,
    pub(super) group: String,
    pub(super) version: String,
    pub(super) service: ServiceReference,
    config: ClientConfig,
    client: Result<Client, webhook::Error>,
    /// The stored condition until the first check, then the result of the last one.
    pub(super) verdict: Mutex<Verdict>,
    /// How often a check has found it unavailable after it was available, by reason.
    pub outages: Mutex<BTreeMap<String, u64>>,
    pub(super) documents: Mutex<Documents>,
    /// Asks the monitor for an early check.
    pub(super) doubted: Notify,
}

#[derive(Clone, Default)]
pub(super) struct Documents {
    pub(super) discovery: Remote,
    pub(super) openapi: Contribution,
}

impl Server {
    /// Reads an APIService; `None` for a local one. Documents are inherited from the `previous` server of that name, so
    /// that a new CA bundle does not interrupt discovery.
    pub(super) fn new(api_service: &Value, flags: &Config, previous: Option<&Server>) -> Option<Self> {
        let config = client_config(api_service, flags);
        let webhook::Server::Service(service) = config.server.clone() else { return None };
        Some(Self {
            name: meta::name(api_service).to_owned(),
            uid: meta::uid(api_service).to_owned(),
            group: str_at(api_service, &["spec", "group"]).to_owned(),
            version: str_at(api_service, &["spec", "version"]).to_owned(),
            service,
            client: Client::new(&config),
            config,
            verdict: Mutex::new(Verdict::stored(api_service)),
            outages: Mutex::new(previous.map(|server| server.outages.lock().clone()).unwrap_or_default()),
            documents: Mutex::new(previous.map(|server| server.documents.lock().clone()).unwrap_or_default()),
            doubted: Notify::new(),
        })
    }

    /// Tells whether [`Self::new`] would give an equivalent server.
    pub(super) fn is_named_by(&self, api_service: &Value, flags: &Config) -> bool {
        self.uid == meta::uid(api_service) && self.config == client_config(api_service, flags)
    }

    pub fn is_available(&self) -> bool {
        self.verdict.lock().is_available
    }

    pub(super) fn client(&self) -> Result<&Client, webhook::Error> {
        self.client.as_ref().map_err(Clone::clone)
    }
}

fn client_config(api_service: &Value, flags: &Config) -> ClientConfig {
    let credentials = Credentials::of_files(flags.proxy_client_cert_file.clone(), flags.proxy_client_key_file.clone());
    ClientConfig { credentials, ..ClientConfig::parse(&api_service["spec"]) }
}
