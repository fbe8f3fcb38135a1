//! Objects and messages for tests. An independent library reads and writes the messages.

use std::path::Path;
use std::sync::Arc;

use client::follow::Delta;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::forward::Forwarder;
use crate::objects::Object;
use crate::resolver::Resolver;
use crate::settings::{self, Identity, Settings};
use crate::zone::{Update, Zone};

fn applied(object: Value) -> Delta<Object> {
    Delta::Applied(serde_json::from_value(object).unwrap())
}

/// Creates a synced zone with the namespaces `n` and `bare`.
pub fn zone() -> Zone {
    let addresses = ["10.96.0.10", "fd00:96::a"].map(|address| address.parse().unwrap());
    let mut zone = Zone::new("cluster.local", &addresses).unwrap();
    for name in ["n", "bare"] {
        zone.update(Update::Namespace(applied(json!({"metadata": {"name": name}}))));
    }
    for collection in [Update::Namespace, Update::Service, Update::Slice] {
        zone.update(collection(Delta::Synced));
    }
    zone
}

pub fn service(name: &str, spec: Value) -> Update {
    Update::Service(applied(json!({"metadata": {"namespace": "n", "name": name}, "spec": spec})))
}

pub fn slice(name: &str, service: &str, ports: Value, endpoints: Value) -> Update {
    let metadata = json!({"namespace": "n", "name": name, "labels": {"kubernetes.io/service-name": service}});
    Update::Slice(applied(json!({"metadata": metadata, "ports": ports, "endpoints": endpoints})))
}

pub fn settings(data: &[(&str, &str)]) -> Result<Settings, settings::Error> {
    let identity = Identity { domain: "cluster.local".to_owned(), addresses: vec!["10.96.0.10:53".parse().unwrap()] };
    settings::parse(&data.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect(), &identity)
}

pub fn resolver(zone: Zone, data: &[(&str, &str)]) -> Arc<Resolver> {
    let resolver = Resolver::new(zone, Forwarder::new(Path::new("/nonexistent"), Vec::new()));
    resolver.configure(settings(data).unwrap());
    resolver
}

pub fn query(name: &str, rtype: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), rtype));
    message
}

pub fn record(owner: &str, ttl: u32, rtype: RecordType, data: &str) -> Record {
    Record::from_rdata(Name::from_ascii(owner).unwrap(), ttl, RData::try_from_str(rtype, data).unwrap())
}

/// Renders records as in a zone file, without the class.
pub fn render(records: &[Record]) -> String {
    let one = |r: &Record| format!("{} {} {} {}", r.name, r.ttl, r.record_type(), r.data);
    records.iter().map(one).collect::<Vec<_>>().join(", ")
}

pub fn framed(message: &Message) -> Vec<u8> {
    let bytes = message.to_vec().unwrap();
    [&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat()
}

pub async fn read_framed(stream: &mut (impl AsyncRead + Unpin)) -> Option<Message> {
    let mut bytes = vec![0; stream.read_u16().await.ok()?.into()];
    stream.read_exact(&mut bytes).await.ok()?;
    Some(Message::from_vec(&bytes).unwrap())
}
