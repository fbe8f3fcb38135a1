//! The etcd v3 API as the server uses it: ranges, three transactions, watches, leases, compaction.

use super::channel::Channel;
use super::connector::{Connector, Member};
use super::keys;
use super::metrics::EtcdMetrics;
use super::revisions::RevisionReader;
use crate::config::Config;
use api_resources::resource::Resource;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::watch_client::WatchClient;
pub use store_api::mvccpb::KeyValue as Entry;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

/// Timeout of all calls except watches.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A lease is reused for this long, so that Events do not each need their own.
const LEASE_REUSE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the revision has been compacted")]
    Compacted,
    #[error("the revision is in the future")]
    FutureRevision,
    #[error("unavailable: {0}")]
    Unavailable(String),
    #[error("timed out")]
    Timeout,
    /// The value is over the store's limit.
    #[error("request too large")]
    TooLarge,
    #[error("the store does not have this call")]
    Unimplemented,
    /// A stored object cannot be decrypted or decoded.
    #[error("{0}")]
    Unreadable(String),
    #[error("{0}")]
    Other(String),
}

impl From<Status> for StoreError {
    fn from(status: Status) -> Self {
        // etcd has one code for both, and its clients tell them apart by these texts.
        let message = status.message();
        match status.code() {
            Code::OutOfRange if message.contains("compacted") => StoreError::Compacted,
            Code::OutOfRange if message.contains("future revision") => StoreError::FutureRevision,
            Code::Unavailable | Code::Cancelled | Code::Unknown => StoreError::Unavailable(daemon::chain(&status)),
            Code::Unimplemented => StoreError::Unimplemented,
            Code::DeadlineExceeded => StoreError::Timeout,
            Code::InvalidArgument | Code::ResourceExhausted | Code::OutOfRange if message.contains("too large") => {
                StoreError::TooLarge
            }
            _ => StoreError::Other(message.to_string()),
        }
    }
}

/// One page of a range.
#[derive(Debug)]
pub struct Page {
    /// The entries, in key order.
    pub entries: Vec<Entry>,
    /// The store's revision in the response header.
    pub revision: i64,
    pub more: bool,
    /// Number of keys in the whole range.
    pub count: i64,
}

/// Summary of the keys under a prefix at one revision.
#[derive(Clone, Copy, Debug)]
pub struct RangeSummary {
    /// The store's revision at the time of the read.
    pub store: i64,
    /// Highest mod revision of the existing keys; 0 if there are none.
    pub newest: i64,
    /// Number of existing keys.
    pub count: usize,
}

/// A connection to the store; cheap to clone.
#[derive(Clone)]
pub struct Store {
    kv: KvClient<Channel>,
    /// Uses the watch connection: chunks that wait to be decoded must not fill the window of the calls.
    range_streams: KvClient<Channel>,
    revisions: RevisionReader,
    leases: LeaseClient<Channel>,
    watches: WatchClient<Channel>,
    /// Uses the watch connection, so that it reaches the same member.
    maintenance: MaintenanceClient<Channel>,
    root: Arc<str>,
    lease: Arc<Mutex<Option<(i64, Instant)>>>,
    metrics: Arc<EtcdMetrics>,
    was_disk_full: Arc<AtomicBool>,
}

impl Store {
    /// Creates a client that connects lazily.
    pub fn connect(config: &Config) -> Result<Self, String> {
        let members = config.etcd_servers.iter().map(|url| Member::parse(url)).collect::<Result<Vec<_>, _>>()?;
        let identity = config.etcd_certfile.as_deref().zip(config.etcd_keyfile.as_deref());
        let tls = match &config.etcd_cafile {
            // gRPC servers may require ALPN to negotiate HTTP/2.
            Some(ca) => Some(daemon::tls::client_tls(ca, identity, &[b"h2"]).map_err(|e| e.to_string())?),
            None => None,
        };
        let connector = Connector::new(members, tls)?;
        let calls = channel(connector.clone());
        let streams = channel(connector);
        let kv = KvClient::new(calls.clone()).max_decoding_message_size(usize::MAX);
        Ok(Self {
            revisions: RevisionReader::new(kv.clone()),
            kv,
            range_streams: KvClient::new(streams.clone()).max_decoding_message_size(usize::MAX),
            leases: LeaseClient::new(calls),
            maintenance: MaintenanceClient::new(streams.clone()),
            watches: WatchClient::new(streams).max_decoding_message_size(usize::MAX),
            root: config.etcd_prefix.trim_end_matches('/').into(),
            lease: Arc::default(),
            metrics: Arc::default(),
            was_disk_full: Arc::default(),
        })
    }

    pub fn metrics(&self) -> &EtcdMetrics {
        &self.metrics
    }

    /// Awaits a call and records its latency.
    pub async fn timed<T>(
        &self,
        operation: &'static str,
        res: &Resource,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let started = Instant::now();
        let result = call.await;
        self.metrics.record(operation, res, started.elapsed(), result.is_err());
        result
    }

    pub fn key(&self, res: &Resource, namespace: &str, name: &str) -> Vec<u8> {
        format!("{}{}", self.prefix(res), keys::relative(res, namespace, name)).into_bytes()
    }

    /// The prefix of the keys with which API servers announce their addresses, as upstream.
    pub fn master_leases(&self) -> String {
        format!("{}/masterleases/", self.root)
    }

    /// The key whose existence forbids new objects of the CustomResourceDefinition with this UID.
    pub fn fence(&self, uid: &str) -> Vec<u8> {
        format!("{}/fences/{uid}", self.root).into_bytes()
    }

    /// The prefix of a resource's keys.
    pub fn prefix(&self, res: &Resource) -> String {
        keys::prefix(&self.root, res)
    }

    /// The newest state of one key.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Entry>, StoreError> {
        let request = pb::RangeRequest { key: key.to_vec().into(), ..Default::default() };
        Ok(self.range_with_retry(request).await?.kvs.into_iter().next())
    }

    /// Returns a key's mod revision, or `None` if it does not exist.
    pub async fn mod_revision(&self, key: Vec<u8>) -> Result<Option<i64>, StoreError> {
        Ok(self.revisions.get(key).await?.key)
    }

    /// The revision of the newest committed write anywhere.
    pub async fn revision(&self) -> Result<i64, StoreError> {
        // Any key will do: the header carries the revision.
        Ok(self.revisions.get(self.root.as_bytes().to_vec()).await?.store)
    }

    /// Fails if a revision has been compacted.
    pub async fn check_revision(&self, revision: i64) -> Result<(), StoreError> {
        let request = pb::RangeRequest { key: self.root.as_bytes().to_vec().into(), revision, ..Default::default() };
        self.range_with_retry(request).await.map(drop)
    }

    /// Summarizes the keys under `prefix`, to check a cache's freshness without progress notifications. It is costly:
    /// the store reads all values to sort them.
    pub async fn summary(&self, prefix: &str) -> Result<RangeSummary, StoreError> {
        let request = pb::RangeRequest {
            key: prefix.as_bytes().to_vec().into(),
            range_end: keys::range_end(prefix.as_bytes()).into(),
            limit: 1,
            sort_order: pb::range_request::SortOrder::Descend.into(),
            sort_target: pb::range_request::SortTarget::Mod.into(),
            keys_only: true,
            ..Default::default()
        };
        let reply = self.range_with_retry(request).await?;
        Ok(RangeSummary {
            store: reply.header.map_or(0, |h| h.revision),
            newest: reply.kvs.first().map_or(0, |kv| kv.mod_revision),
            count: usize::try_from(reply.count).unwrap_or_default(),
        })
    }

    /// Returns true if the member never sends a progress notification ahead of earlier events.
    pub async fn supports_progress_requests(&self) -> Result<bool, StoreError> {
        let mut member = self.maintenance.clone();
        let status = with_timeout(member.status(pb::StatusRequest {})).await?;
        Ok(progress_is_ordered(&status.version))
    }

    /// Returns true if the member reports a full disk. An alarm does not count: it holds for all members alike.
    pub async fn is_disk_full(&self) -> bool {
        let mut member = self.maintenance.clone();
        let status = with_timeout(member.status(pb::StatusRequest {})).await;
        let is_full = status.is_ok_and(|status| status.errors.iter().any(|error| error == store_api::DISK_FULL));
        self.was_disk_full.store(is_full, Ordering::Relaxed);
        is_full
    }

    /// Returns the bytes that the member has in use, and its quota.
    pub async fn size_and_quota(&self) -> Result<(i64, i64), StoreError> {
        let mut member = self.maintenance.clone();
        let status = with_timeout(member.status(pb::StatusRequest {})).await?;
        Ok((status.db_size_in_use, status.db_size_quota))
    }

    /// Returns the last answer of [`Self::is_disk_full`], which the endpoint reconciler asks every few seconds.
    pub fn was_disk_full(&self) -> bool {
        self.was_disk_full.load(Ordering::Relaxed)
    }

    /// Up to `limit` entries (0: all) from `start` on, below `prefix`, as of `revision` (0: newest).
    pub async fn page(&self, prefix: &str, start: &str, limit: i64, revision: i64) -> Result<Page, StoreError> {
        let request = pb::RangeRequest {
            key: format!("{prefix}{start}").into_bytes().into(),
            range_end: keys::range_end(prefix.as_bytes()).into(),
            limit,
            revision,
            ..Default::default()
        };
        let reply = self.range_with_retry(request).await?;
        Ok(Page {
            entries: reply.kvs,
            revision: reply.header.map_or(0, |h| h.revision),
            more: reply.more,
            count: reply.count,
        })
    }

    /// Starts to read all entries below `prefix` in one call, which etcd has since 3.7. See [`next_chunk`].
    pub async fn range_stream(&self, prefix: &str) -> Result<Streaming<pb::RangeStreamResponse>, StoreError> {
        let range_end = keys::range_end(prefix.as_bytes()).into();
        let request = pb::RangeRequest { key: prefix.as_bytes().to_vec().into(), range_end, ..Default::default() };
        let mut kv = self.range_streams.clone();
        with_timeout(kv.range_stream(require_leader(request))).await
    }

    /// Retries once after a lost connection, since reads are idempotent.
    async fn range_with_retry(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, StoreError> {
        match self.range(request.clone()).await {
            Err(StoreError::Unavailable(_)) => self.range(request).await,
            other => other,
        }
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, StoreError> {
        let mut kv = self.kv.clone();
        with_timeout(kv.range(require_leader(request))).await
    }

    /// Stores a key unless it exists or the key `fence` does, in which case the result is `None`.
    pub async fn create(
        &self,
        key: &[u8],
        value: Bytes,
        lease: i64,
        fence: Option<&[u8]>,
    ) -> Result<Option<i64>, StoreError> {
        let absent =
            |key| compare(key, pb::compare::CompareTarget::Create, pb::compare::TargetUnion::CreateRevision(0));
        let conditions = std::iter::once(key).chain(fence).map(absent).collect();
        let reply = self.txn(conditions, vec![put(key, value, lease)], vec![]).await?;
        Ok(reply.succeeded.then(|| revision_of(&reply)))
    }

    /// Replaces a key that must still be at `revision`; otherwise returns what is there.
    pub async fn swap(
        &self,
        key: &[u8],
        value: Bytes,
        revision: i64,
        lease: i64,
    ) -> Result<Result<i64, Option<Entry>>, StoreError> {
        let reply = self.txn(vec![at_revision(key, revision)], vec![put(key, value, lease)], vec![get(key)]).await?;
        Ok(outcome(reply))
    }

    /// Removes a key that must still be at `revision`; otherwise returns what is there.
    pub async fn remove(&self, key: &[u8], revision: i64) -> Result<Result<i64, Option<Entry>>, StoreError> {
        let delete = pb::DeleteRangeRequest { key: key.to_vec().into(), ..Default::default() };
        let delete = pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) };
        let reply = self.txn(vec![at_revision(key, revision)], vec![delete], vec![get(key)]).await?;
        Ok(outcome(reply))
    }

    pub async fn txn(
        &self,
        compare: Vec<pb::Compare>,
        success: Vec<pb::RequestOp>,
        failure: Vec<pb::RequestOp>,
    ) -> Result<pb::TxnResponse, StoreError> {
        let mut kv = self.kv.clone();
        with_timeout(kv.txn(require_leader(pb::TxnRequest { compare, success, failure }))).await
    }

    /// Discards the history before `revision`.
    pub async fn compact(&self, revision: i64) -> Result<(), StoreError> {
        let mut kv = self.kv.clone();
        with_timeout(kv.compact(pb::CompactionRequest { revision, physical: false })).await.map(|_| ())
    }

    /// A lease that lasts at least `ttl` seconds, shared for a minute.
    pub async fn lease(&self, ttl: i64) -> Result<i64, StoreError> {
        if let Some((id, granted_at)) = *self.lease.lock()
            && granted_at.elapsed() < LEASE_REUSE
        {
            return Ok(id);
        }
        let request = pb::LeaseGrantRequest { ttl: ttl + LEASE_REUSE.as_secs().cast_signed(), id: 0 };
        let mut leases = self.leases.clone();
        let id = with_timeout(leases.lease_grant(require_leader(request))).await?.id;
        *self.lease.lock() = Some((id, Instant::now()));
        Ok(id)
    }

    /// Grants a lease of `ttl` seconds that is not shared.
    pub async fn grant(&self, ttl: i64) -> Result<i64, StoreError> {
        let mut leases = self.leases.clone();
        Ok(with_timeout(leases.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })).await?.id)
    }

    /// Renews a lease, which writes nothing. Returns false if it has expired.
    pub async fn keep_alive(&self, id: i64) -> Result<bool, StoreError> {
        let mut leases = self.leases.clone();
        let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let mut replies = with_timeout(leases.lease_keep_alive(request)).await?;
        let reply = with_timeout(async { replies.message().await.map(tonic::Response::new) }).await?;
        Ok(reply.is_some_and(|reply| reply.ttl > 0))
    }

    /// Opens a watch stream that sends what `requests` yields.
    pub async fn watch(
        &self,
        requests: tokio_stream::wrappers::ReceiverStream<pb::WatchRequest>,
    ) -> Result<Streaming<pb::WatchResponse>, StoreError> {
        let mut watches = self.watches.clone();
        Ok(watches.watch(require_leader(requests)).await?.into_inner())
    }
}

/// Returns the next entries of a range stream. The last chunk comes with the revision of all.
pub async fn next_chunk(
    stream: &mut Streaming<pb::RangeStreamResponse>,
) -> Result<(Vec<Entry>, Option<i64>), StoreError> {
    let reply = with_timeout(async { stream.message().await.map(tonic::Response::new) }).await?;
    let chunk = reply.ok_or_else(|| StoreError::Unavailable("stream ended".into()))?.range_response.unwrap_or_default();
    let revision = chunk.header.map(|header| header.revision);
    if revision.is_some() {
        // A stream that is dropped before its end is reset, which servers count against the connection.
        with_timeout(async { stream.message().await.map(tonic::Response::new) }).await?;
    }
    Ok((chunk.kvs, revision))
}

fn channel(connector: Connector) -> Channel {
    // The connector decides where to go; the address only fills the :authority header.
    let endpoint = Endpoint::from_static("http://store")
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5))
        .keep_alive_while_idle(true)
        .initial_stream_window_size(Some(1 << 20))
        .initial_connection_window_size(Some(8 << 20));
    Channel::new(endpoint, connector)
}

/// etcd before 3.4.31, and 3.5 before 3.5.13, may answer a progress request ahead of events that are older (etcd issue
/// 15220); Kubernetes relies on such answers from the same versions on.
fn progress_is_ordered(version: &str) -> bool {
    let mut numbers = version.split(['.', '-', '+']).map_while(|part| part.parse::<u32>().ok());
    let mut next = || numbers.next().unwrap_or_default();
    match (next(), next(), next()) {
        (3, 4, patch) => patch >= 31,
        (3, 5, patch) => patch >= 13,
        (major, minor, _) => (major, minor) > (3, 5),
    }
}

/// Makes a request fail promptly on a member that is cut off from its cluster, so that the client can try another
/// server.
pub(super) fn require_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(store_api::REQUIRE_LEADER, tonic::metadata::MetadataValue::from_static("true"));
    request
}

/// Awaits a call for at most [`CALL_TIMEOUT`].
pub(super) async fn with_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, StoreError> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(reply) => Ok(reply?.into_inner()),
        Err(_) => Err(StoreError::Timeout),
    }
}

/// A condition on one key.
pub fn compare(key: &[u8], target: pb::compare::CompareTarget, value: pb::compare::TargetUnion) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_vec().into(),
        target_union: Some(value),
        ..Default::default()
    }
}

fn at_revision(key: &[u8], revision: i64) -> pb::Compare {
    compare(key, pb::compare::CompareTarget::Mod, pb::compare::TargetUnion::ModRevision(revision))
}

/// A write in a transaction.
pub fn put(key: &[u8], value: Bytes, lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.to_vec().into(), value, lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// A read in a transaction.
pub fn get(key: &[u8]) -> pb::RequestOp {
    let range = pb::RangeRequest { key: key.to_vec().into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
}

/// Returns the first entry of a transaction's first range response.
pub fn first_entry(reply: pb::TxnResponse) -> Option<Entry> {
    match reply.responses.into_iter().next()?.response? {
        pb::response_op::Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

fn revision_of(reply: &pb::TxnResponse) -> i64 {
    reply.header.as_ref().map_or(0, |h| h.revision)
}

fn outcome(reply: pb::TxnResponse) -> Result<i64, Option<Entry>> {
    if reply.succeeded { Ok(revision_of(&reply)) } else { Err(first_entry(reply)) }
}

#[cfg(test)]
mod tests {
    use super::progress_is_ordered;

    #[test]
    fn versions_with_reliable_progress_notify() {
        for version in ["3.4.31", "3.5.13", "3.5.21", "3.6.0", "3.6.0-rc.1", "4.0.0"] {
            assert!(progress_is_ordered(version), "{version}");
        }
        for version in ["3.3.99", "3.4.23", "3.4.30", "3.5.0", "3.5.12", "", "unknown"] {
            assert!(!progress_is_ordered(version), "{version}");
        }
    }
}
