//! Watch fan-out benchmark: latency from one put to each of a thousand watchers.

use std::time::{Duration, Instant};

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::Failure;
use crate::load::Measurement;
use crate::target::Target;

/// Name of the row in the output.
pub const NAME: &str = "watch-fan-out";
const STREAMS: usize = 10;
const WATCHERS_PER_STREAM: usize = 100;
/// Delay between puts, so that every fan-out starts on an idle server.
const PAUSE: Duration = Duration::from_millis(20);
const KEY: &[u8] = b"/fan-out";

/// Measures the time from a put's start to each watcher's event.
///
/// # Errors
/// Fails if a request is rejected or an event is not delivered.
pub async fn run(target: &Target, time: Duration) -> Result<Measurement, Failure> {
    let connections = target.streams(STREAMS + 1).await?;
    let (arrivals, mut events) = mpsc::unbounded_channel();
    let mut streams = Vec::new();
    for channel in &connections[1..] {
        streams.push(watch(channel, arrivals.clone()).await?);
    }
    let mut kv = KvClient::new(connections[0].clone());
    let mut latencies = Vec::new();
    let start = Instant::now();
    while start.elapsed() < time {
        let put = pb::PutRequest { key: KEY.into(), value: vec![b'v'; 256].into(), ..Default::default() };
        let sent = Instant::now();
        kv.put(put).await?;
        for _ in 0..STREAMS * WATCHERS_PER_STREAM {
            let Some(at) = tokio::time::timeout(Duration::from_secs(30), events.recv()).await? else { break };
            latencies.push(at.duration_since(sent));
        }
        tokio::time::sleep(PAUSE).await;
    }
    let took = start.elapsed();
    Ok(Measurement::new(format!("{NAME}, {} watchers", STREAMS * WATCHERS_PER_STREAM), latencies, took))
}

/// Opens one gRPC stream with its watchers, and sends the arrival time of each event to `arrivals`. The stream stays
/// open as long as the returned sender exists.
async fn watch(
    channel: &Channel,
    arrivals: mpsc::UnboundedSender<Instant>,
) -> Result<mpsc::Sender<pb::WatchRequest>, Failure> {
    let (requests, receiver) = mpsc::channel(WATCHERS_PER_STREAM);
    for _ in 0..WATCHERS_PER_STREAM {
        let create = pb::WatchCreateRequest { key: KEY.into(), ..Default::default() };
        requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    }
    let mut responses = WatchClient::new(channel.clone()).watch(ReceiverStream::new(receiver)).await?.into_inner();
    for _ in 0..WATCHERS_PER_STREAM {
        let created = responses.message().await?.is_some_and(|response| response.created);
        if !created {
            return Err("a watch was not created".into());
        }
    }
    tokio::spawn(async move {
        while let Ok(Some(response)) = responses.message().await {
            let now = Instant::now();
            for _ in &response.events {
                if arrivals.send(now).is_err() {
                    return;
                }
            }
        }
    });
    Ok(requests)
}
