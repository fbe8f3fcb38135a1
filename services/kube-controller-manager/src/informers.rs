//! The shared informer factory.
//!
//! State that a controller derives from an informer's change channel can lag behind the informer. Before a controller
//! acts on the absence of an object, it must check the informer's cache itself.

use std::collections::HashMap;
use std::sync::Arc;

use client::{Client, Resource};
use controller::{Informer, InformerParams};
use parking_lot::Mutex;

use crate::{index, trim};

/// Starts each informer once, on first use.
#[derive(Clone)]
pub struct Informers {
    client: Client,
    started: Arc<Mutex<HashMap<Resource<'static>, Informer>>>,
}

impl Informers {
    pub fn new(client: Client) -> Self {
        Informers { client, started: Arc::default() }
    }

    /// Returns the shared informer for all objects of a resource.
    pub fn get(&self, resource: Resource<'static>) -> Informer {
        let mut started = self.started.lock();
        let params = InformerParams {
            mask: trim::mask(resource),
            trim: trim::of(resource),
            compact: trim::COMPACT.contains(&resource),
            index: index::of(resource),
            ..InformerParams::default()
        };
        let start = || Informer::start(self.client.clone(), resource, params);
        started.entry(resource).or_insert_with(start).clone()
    }

    /// Forgets the informer of a removed resource. It stops when its last user drops it.
    pub fn stop(&self, resource: Resource<'static>) {
        self.started.lock().remove(&resource);
    }
}
