//! Watches the API server for the Namespaces, Services and EndpointSlices from which the cluster's DNS zone is built,
//! and for the ConfigMap `kube-system/cluster-dns`, which configures the resolver.

use std::path::PathBuf;
use std::sync::Arc;

use client::follow::follow;
use client::{Client, EventQueue, EventRecorder, resource};
use controller::{Informer, InformerParams};
use daemon::fs::{WriteOptions, write_atomic};
use daemon::task;
use serde::Deserialize;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::resolver::Resolver;
use crate::settings::{self, Data, Identity};
use crate::zone::Update;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "cluster-dns";
const QUEUE_CAPACITY: usize = 32;

pub async fn follow_zone(client: Client, resolver: Arc<Resolver>) {
    let (sender, mut updates) = mpsc::channel(QUEUE_CAPACITY);
    tokio::spawn(task::lasting(
        "watch: namespaces",
        follow(client.clone(), resource::NAMESPACES, "", sender.clone(), Update::Namespace),
    ));
    tokio::spawn(task::lasting(
        "watch: services",
        follow(client.with_node_view(), resource::SERVICES, "", sender.clone(), Update::Service),
    ));
    tokio::spawn(task::lasting(
        "watch: endpointslices",
        follow(client.with_node_view(), resource::ENDPOINTSLICES, "", sender, Update::Slice),
    ));
    while let Some(update) = updates.recv().await {
        resolver.update(update);
    }
}

/// Keeps the last valid ConfigMap in force.
///
/// A copy on disk covers a start while the ConfigMap is invalid or the API server is down. Without it, private names
/// would go to the machine's servers, and without TLS.
pub struct Configurator {
    resolver: Arc<Resolver>,
    identity: Identity,
    checkpoint: PathBuf,
    /// The data that was read last, valid or not.
    seen: Data,
}

impl Configurator {
    pub fn new(resolver: Arc<Resolver>, identity: Identity, checkpoint: PathBuf) -> Self {
        Configurator { resolver, identity, checkpoint, seen: Data::new() }
    }

    /// Applies the copy on disk, if there is one.
    pub fn restore(&mut self) {
        let Ok(bytes) = std::fs::read(&self.checkpoint) else { return };
        let restored = serde_json::from_slice(&bytes).map_err(daemon::Failure::from).and_then(|data: Data| {
            self.resolver.configure(settings::parse(&data, &self.identity)?);
            Ok(data)
        });
        match restored {
            Ok(data) => self.seen = data,
            Err(error) => warn!(file = %self.checkpoint.display(), %error, "ignoring the copy of the ConfigMap"),
        }
    }

    pub async fn follow(mut self, client: Client) {
        let namespace = Some(NAMESPACE.to_owned());
        let field_selector = format!("metadata.name={NAME}");
        let params = InformerParams { namespace, field_selector, ..InformerParams::default() };
        let informer = Informer::start(client.clone(), resource::CONFIGMAPS, params);
        let host = nix::unistd::gethostname().ok();
        let recorder = EventRecorder::new(client, NAME, host.as_ref().and_then(|host| host.to_str()));
        let events = EventQueue::start();
        let mut changes = informer.subscribe();
        informer.synced().await;
        loop {
            let object = informer.get(NAMESPACE, NAME).unwrap_or_default();
            let data = Data::deserialize(&object["data"]).unwrap_or_default();
            if let Err(error) = self.apply(data).await {
                warn!(%error, "invalid ConfigMap");
                self.resolver.count_failed_reload();
                let message = format!("{error}. The last valid configuration stays in force.");
                events.note(&recorder, &object, "Warning", "InvalidConfiguration", message);
            }
            if changes.recv().await.is_none() {
                return;
            }
        }
    }

    async fn apply(&mut self, data: Data) -> Result<(), settings::Error> {
        if data == self.seen {
            return Ok(());
        }
        self.seen = data;
        self.resolver.configure(settings::parse(&self.seen, &self.identity)?);
        info!(keys = ?self.seen.keys(), "applied the ConfigMap");
        if let Err(error) = self.save().await {
            warn!(file = %self.checkpoint.display(), %error, "cannot keep a copy of the ConfigMap");
        }
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    async fn save(&self) -> std::io::Result<()> {
        let path = self.checkpoint.clone();
        let content = serde_json::to_vec(&self.seen)?;
        task::blocking(move || write_atomic(&path, &content, WriteOptions::PUBLIC.durable())).await
    }
}
