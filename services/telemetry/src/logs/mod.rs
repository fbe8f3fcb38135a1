//! Keeps the logs of this node's pods, services and kernel, serves queries of them, and ships them to external servers.
//!
//! [`collect`] adds files to the [`store`] and evicts old ones. All files there are in the [`cri`] log format. A
//! [`query`] or a [`shipping`] destination buffers no lines, and holds only positions in those files. The same files
//! therefore serve as the retained logs and as the backlog of every destination.

mod collect;
mod cri;
mod query;
mod reader;
mod shipping;
mod store;
#[cfg(test)]
mod tests;
mod throttled_warning;
mod time;
mod writes;

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use daemon::metrics::{Family, Page};
use daemon::{Outcome, Shutdown};
use futures_util::Stream;
use futures_util::future::join_all;
use telemetry_api::Settings;
use telemetry_api::logs::Query;

use self::collect::Collector;
pub use self::collect::Inputs;
use self::query::Queries;
pub use self::query::QueryError;
use self::shipping::{Destination, Shipper};
use self::store::{Segment, Store};
use crate::pods::Pods;

#[derive(Debug)]
pub struct Logs {
    store: Arc<Store>,
    queries: Queries,
    destinations: Vec<Arc<Destination>>,
}

impl Logs {
    /// Opens the store in `directory`. The returned future collects and ships lines. It ends at shutdown, once the
    /// positions of all destinations are saved.
    pub async fn start(
        directory: &Path,
        inputs: &Inputs,
        node: &str,
        settings: &Settings,
        pods: Arc<Pods>,
        shutdown: Shutdown,
    ) -> io::Result<(Self, impl Future<Output = Outcome> + Send + use<>)> {
        let store = Arc::new(Store::open(directory)?);
        let destinations = Destination::open_all(&store, &directory.join("cursors"), &settings.log_destinations);
        let destinations: Vec<_> = destinations.into_iter().map(Arc::new).collect();
        let shipper = |destination| Shipper::new(&store, destination, node, &settings.external_labels);
        let shippers = destinations.iter().map(shipper).collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        let collector = Collector::new(&store, inputs, pods, settings.logs, &destinations)?.start().await;
        let work = async move {
            let shipping = join_all(shippers.into_iter().map(|shipper| shipper.run(shutdown.clone())));
            tokio::select! {
                failed = collector.run() => Ok(failed?),
                // Wait for the shutdown too, because `shipping` ends at once if there are no destinations.
                _ = async { tokio::join!(shipping, shutdown.wait()) } => Ok(()),
            }
        };
        let queries = Queries::new(Arc::clone(&store), node.to_owned());
        Ok((Logs { store, queries, destinations }, work))
    }

    /// Streams the matching lines in JSON, oldest first.
    pub fn query(&self, query: Query) -> Result<impl Stream<Item = Bytes> + Send + use<>, QueryError> {
        self.queries.start(query)
    }

    pub fn metrics(&self, page: &mut Page) {
        // A stream is the log of one container or service, and its segments are its files. Only released segments, to
        // which the store holds the only link, count against the size limit.
        let released_bytes =
            |stream: &Arc<store::Stream>| stream.segments.lock().iter().map(Segment::released_bytes).sum::<u64>();
        let kept: u64 = self.store.streams().iter().map(released_bytes).sum();
        page.single(
            Family::gauge("telemetry_log_kept_bytes", "Bytes of retained logs that count against the size limit."),
            kept,
        );
        shipping::metrics(&self.destinations, &self.store, page);
    }
}
