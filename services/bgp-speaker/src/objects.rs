//! Watches Services, Nodes and EndpointSlices, in the forms in which other services of the node do, so that the watch
//! proxy can share them. Only the fields that decide routes are decoded.

use std::sync::Arc;

use apimachinery::field_mask::FieldMask::{self, Keep, Only};
use apimachinery::tree;
use client::list_watch::{self, Decode, Selection, Sink};
use client::{Client, resource};
use load_balancer_class::{EXCLUDED, SERVICE_LABEL};
use serde_json::Value;
use tokio::sync::watch;

use crate::apply;
use crate::routes::{Event, Key, Kind, Table};

const LABELS: FieldMask = Only(&[(EXCLUDED, Keep), (SERVICE_LABEL, Keep)]);
const METADATA: FieldMask = Only(&[("namespace", Keep), ("name", Keep), ("resourceVersion", Keep), ("labels", LABELS)]);
const FIELDS: &FieldMask = &Only(&[
    ("metadata", METADATA),
    ("spec", Only(&[("type", Keep), ("loadBalancerClass", Keep), ("externalTrafficPolicy", Keep), ("podCIDRs", Keep)])),
    ("status", Only(&[("loadBalancer", Keep), ("conditions", Keep), ("addresses", Keep)])),
    ("addressType", Keep),
    ("endpoints", Only(&[("nodeName", Keep), ("conditions", Only(&[("ready", Keep)]))])),
]);

/// Records one kind of objects in the table. `client::follow` would hold the names of all a second time.
struct Recorder<'a>(Kind, &'a watch::Sender<Table>);

fn key(object: &Value) -> Key {
    (tree::str_at(object, &["metadata", "namespace"]).into(), tree::str_at(object, &["metadata", "name"]).into())
}

impl Sink for Recorder<'_> {
    type Object = Value;

    fn decoder(&self) -> Decode<Value> {
        Arc::new(|json| FIELDS.decode(json))
    }

    fn version(object: &Value) -> &str {
        tree::str_at(object, &["metadata", "resourceVersion"])
    }

    fn begin(&mut self) {
        apply(self.1, Event::Listing(self.0));
    }

    async fn page(&mut self, objects: Vec<Value>) {
        for object in objects {
            self.applied(object).await;
        }
    }

    async fn end(&mut self) {
        apply(self.1, Event::Synced(self.0));
    }

    /// Every API server has these resources, so this is a fault, and must not withdraw a route.
    async fn absent(&mut self) {}

    async fn applied(&mut self, object: Value) {
        apply(self.1, Event::Object(self.0, key(&object), object));
    }

    async fn deleted(&mut self, object: Value) {
        apply(self.1, Event::Object(self.0, key(&object), Value::Null));
    }

    fn is_closed(&self) -> bool {
        false
    }
}

/// While no API server answers there are no events, so the routes stay as they are.
pub async fn follow_all(client: &Client, table: &watch::Sender<Table>) {
    let follow = |kind, client: Client, resource, fields: &str| {
        let selection = Selection { field_selector: fields.to_owned(), ..Selection::default() };
        async move { list_watch::run(&client, resource, &selection, &mut Recorder(kind, table)).await }
    };
    let services = follow(Kind::Service, client.clone(), resource::SERVICES, "spec.type=LoadBalancer");
    let nodes = follow(Kind::Node, client.with_node_view(), resource::NODES, "");
    let slices = async {
        if table.subscribe().wait_for(|table| table.needs_slices).await.is_ok() {
            follow(Kind::Slice, client.with_node_view(), resource::ENDPOINTSLICES, "").await;
        }
    };
    tokio::join!(services, nodes, slices);
}
