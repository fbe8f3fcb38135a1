//! Watches Services, Nodes and EndpointSlices, in the forms in which other services of the node do, so that the watch
//! proxy can share them. Only the fields that decide routes are decoded.

use apimachinery::field_mask::FieldMask::{self, Keep, Only};
use client::follow::{Delta, Identity, PartialMetadata, PartialObject, follow};
use client::{Client, resource};
use load_balancer_class::{EXCLUDED, SERVICE_LABEL};
use serde::de::{DeserializeSeed as _, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use tokio::sync::{mpsc, watch};

use crate::routes::{Event, Kind, Table};

const LABELS: FieldMask = Only(&[(EXCLUDED, Keep), (SERVICE_LABEL, Keep)]);
const METADATA: FieldMask =
    Only(&[("namespace", Keep), ("name", Keep), ("uid", Keep), ("resourceVersion", Keep), ("labels", LABELS)]);
const FIELDS: &FieldMask = &Only(&[
    ("metadata", METADATA),
    ("spec", Only(&[("type", Keep), ("loadBalancerClass", Keep), ("externalTrafficPolicy", Keep), ("podCIDRs", Keep)])),
    ("status", Only(&[("loadBalancer", Keep), ("conditions", Keep), ("addresses", Keep)])),
    ("addressType", Keep),
    ("endpoints", Only(&[("nodeName", Keep), ("conditions", Only(&[("ready", Keep)]))])),
]);

struct Object(Identity, Value);

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let fields = FIELDS.deserialize(source)?;
        Ok(Object(Identity::deserialize(&fields["metadata"]).map_err(D::Error::custom)?, fields))
    }
}

impl PartialObject for Object {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.0
    }
}

fn event(kind: Kind, delta: Delta<Object>) -> Event {
    match delta {
        Delta::Applied(Object(identity, fields)) => Event::Object(kind, identity, fields),
        Delta::Deleted(identity) => Event::Object(kind, identity, Value::Null),
        Delta::Synced => Event::Synced(kind),
    }
}

/// While no API server answers there are no events, so the routes stay as they are.
pub async fn follow_all(client: &Client, events: &mpsc::Sender<Event>, mut table: watch::Receiver<Table>) {
    let view = || client.with_node_view();
    let balancers = "spec.type=LoadBalancer";
    let services = follow(client.clone(), resource::SERVICES, balancers, events.clone(), |d| event(Kind::Service, d));
    let nodes = follow(view(), resource::NODES, "", events.clone(), |d| event(Kind::Node, d));
    let slices = async {
        if table.wait_for(|table| table.needs_slices).await.is_ok() {
            follow(view(), resource::ENDPOINTSLICES, "", events.clone(), |d| event(Kind::Slice, d)).await;
        }
    };
    tokio::join!(services, nodes, slices);
}
