//! Watches Services, Nodes and EndpointSlices, and records them in the [`Table`] from which routes are computed.
//!
//! The watches have the same selectors as those of the node's other daemons, so that the node's watch proxy can serve
//! all daemons from one upstream watch. No informer is used, because it would keep a second copy of each object on
//! every node.

use std::sync::Arc;

use api_types::{Meta as _, Object};
use client::list_watch::{self, Decode, Selection, Sink};
use client::{Client, nulls};
use tokio::sync::watch;

use crate::apply;
use crate::routes::{Event, Key, Kind, Table};

/// Turns the results of listing and watching one kind into events for the table.
struct Recorder<'a, T> {
    kind: Kind,
    /// Builds the event for an object that has been added or changed.
    applied: fn(Box<T>) -> Event,
    table: &'a watch::Sender<Table>,
}

impl<T: Object> Recorder<'_, T> {
    async fn run(mut self, client: Client, field_selector: &str) {
        let selection = Selection { field_selector: field_selector.to_owned(), ..Selection::default() };
        list_watch::run(&client, T::RESOURCE, &selection, &mut self).await;
    }
}

impl<T: Object> Sink for Recorder<'_, T> {
    type Object = Box<T>;

    fn decoder(&self) -> Decode<Box<T>> {
        Arc::new(|json| nulls::from_slice(json))
    }

    fn version(object: &Box<T>) -> &str {
        &object.metadata().resource_version
    }

    fn begin(&mut self) {
        apply(self.table, Event::Listing(self.kind));
    }

    async fn page(&mut self, objects: Vec<Box<T>>) {
        for object in objects {
            apply(self.table, (self.applied)(object));
        }
    }

    async fn end(&mut self, _version: &str) {
        apply(self.table, Event::Synced(self.kind));
    }

    /// Ignores a report that the resource is not served. Every API server serves these resources, so the report
    /// indicates a fault, and a fault must not withdraw any route.
    async fn absent(&mut self) {}

    async fn applied(&mut self, object: Box<T>) {
        apply(self.table, (self.applied)(object));
    }

    async fn deleted(&mut self, object: Box<T>) {
        apply(self.table, Event::Deleted(self.kind, Key::new(object.namespace(), object.name())));
    }

    fn is_closed(&self) -> bool {
        false
    }
}

/// Keeps the table up to date. While no API server answers there are no events, so the routes stay as they are.
pub async fn follow_all(client: &Client, table: &watch::Sender<Table>) {
    let services = Recorder { kind: Kind::Service, applied: Event::Service, table };
    let nodes = Recorder { kind: Kind::Node, applied: Event::Node, table };
    let slices = Recorder { kind: Kind::Slice, applied: Event::Slice, table };
    // EndpointSlices only matter once a Service has `externalTrafficPolicy: Local`.
    let follow_slices_once_needed = async {
        if table.subscribe().wait_for(|table| table.needs_slices).await.is_ok() {
            slices.run(client.with_node_view(), "").await;
        }
    };
    tokio::join!(
        services.run(client.clone(), "spec.type=LoadBalancer"),
        nodes.run(client.with_node_view(), ""),
        follow_slices_once_needed,
    );
}
