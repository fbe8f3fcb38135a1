//! Periodic etcd compaction. As upstream, API servers coordinate through one key so that only one compacts per
//! interval.

use super::etcd::{self, Store, StoreError};
use std::time::Duration;
use store_api::etcdserverpb::compare::{CompareTarget, TargetUnion};

const KEY: &[u8] = b"compact_rev_key";

pub async fn run(store: Store, interval: Duration, shutdown: daemon::Shutdown) {
    if interval.is_zero() {
        return shutdown.wait().await;
    }
    let mut version = 0;
    let mut revision = 0;
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            () = tokio::time::sleep(interval) => {}
        }
        match round(&store, version, revision).await {
            Ok(next) => (version, revision) = next,
            Err(error) => tracing::warn!(%error, "compaction failed"),
        }
    }
}

/// Tries to bump the key's version; the winner compacts to the revision seen one interval ago. Returns the key's
/// version and the current revision.
async fn round(store: &Store, version: i64, revision: i64) -> Result<(i64, i64), StoreError> {
    let mine = etcd::compare(KEY, CompareTarget::Version, TargetUnion::Version(version));
    let reply =
        store.txn(vec![mine], vec![etcd::put(KEY, revision.to_string().into(), 0)], vec![etcd::get(KEY)]).await?;
    let now = reply.header.as_ref().map_or(0, |h| h.revision);
    if !reply.succeeded {
        return Ok((etcd::first_entry(reply).map_or(0, |entry| entry.version), now));
    }
    if revision > 0 {
        match store.compact(revision).await {
            Ok(()) => tracing::debug!(revision, "history compacted"),
            Err(StoreError::Compacted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok((version + 1, now))
}
