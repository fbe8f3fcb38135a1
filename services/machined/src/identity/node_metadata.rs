//! An informer for the metadata of a single Node, for the loops that follow its annotations or wait for it to register.

use api_types::{ObjectMeta, impl_object};
use client::Client;
use client::resource::NODES;
use controller::Informer;
use serde::Deserialize;

/// A Node without its spec and status.
#[derive(Deserialize)]
pub(crate) struct NodeMetadata {
    pub(crate) metadata: ObjectMeta,
}

impl_object!(NodeMetadata, NODES);

impl NodeMetadata {
    /// Starts an informer that caches only the Node with this name.
    pub(crate) fn informer(client: &Client, name: &str) -> Informer<Self> {
        Informer::<Self>::builder(client).fields(format!("metadata.name={name}")).start()
    }
}
