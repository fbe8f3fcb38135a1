//! A long-running benchmark that overwrites a fixed set of keys many times and compacts the history periodically.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::kv_client::KvClient;
use tokio::task::JoinSet;

use crate::Failure;
use crate::connection::Connection;
use crate::load::Measurement;
use crate::target::Target;

/// Name of the row in the output.
pub const PUTS: &str = "puts-and-compaction";

const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 256;
const CLIENTS: usize = 100;
/// Number of puts between compactions.
const COMPACT_EVERY: u64 = 50_000;

/// Makes `count` puts, spread over [`KEYS`] keys, and compacts the history periodically. The caller measures the
/// members' memory afterwards.
///
/// # Errors
/// Fails if a request is rejected.
pub async fn puts(target: &Target, count: u64) -> Result<Measurement, Failure> {
    let connections = target.connect(CLIENTS).await?;
    let next = Arc::new(AtomicU64::new(0));
    let start = Instant::now();
    let mut clients = JoinSet::new();
    for channel in connections {
        clients.spawn(run_client(channel, next.clone(), count));
    }
    let mut times = Vec::new();
    while let Some(ended) = clients.join_next().await {
        times.extend(ended??);
    }
    let name = format!("{PUTS}, {count} puts");
    Ok(Measurement::new(name, times, start.elapsed()))
}

async fn run_client(channel: Connection, next: Arc<AtomicU64>, count: u64) -> Result<Vec<Duration>, Failure> {
    let mut kv = KvClient::new(channel);
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let mut times = Vec::new();
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= count {
            return Ok(times);
        }
        let put =
            pb::PutRequest { key: format!("{:08}", number % KEYS).into(), value: value.clone(), ..Default::default() };
        let start = Instant::now();
        let header = kv.put(put).await?.into_inner().header;
        times.push(start.elapsed());
        if (number + 1).is_multiple_of(COMPACT_EVERY) {
            let revision = header.ok_or("response has no header")?.revision;
            kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        }
    }
}
