//! Batched revision reads.
//!
//! Reading a cached object only requires checking that its revision is still current, and concurrent checks are
//! coalesced into one transaction. A caller that arrives while one is in flight joins the next, so reads stay
//! linearizable.

use super::channel::Channel;
use super::etcd::{StoreError, require_leader, with_timeout};
use daemon::task;
use parking_lot::Mutex;
use std::sync::Arc;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::kv_client::KvClient;
use tokio::sync::oneshot;

/// etcd's default for `--max-txn-ops`.
const MAX_BATCH: usize = 128;

/// Result of a revision read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    /// The revision of the newest committed write anywhere.
    pub store: i64,
    /// The key's mod revision; `None` if it does not exist.
    pub key: Option<i64>,
}

type PendingRead = (Vec<u8>, oneshot::Sender<Result<Revisions, StoreError>>);

#[derive(Default)]
struct Queue {
    waiting: Vec<PendingRead>,
    /// A task is draining the queue.
    draining: bool,
}

/// Coalesces revision reads; cheap to clone.
#[derive(Clone)]
pub struct RevisionReader {
    kv: KvClient<Channel>,
    queue: Arc<Mutex<Queue>>,
}

impl RevisionReader {
    pub fn new(kv: KvClient<Channel>) -> Self {
        Self { kv, queue: Arc::default() }
    }

    /// Reads the current revision of `key` in the next batch.
    pub async fn get(&self, key: Vec<u8>) -> Result<Revisions, StoreError> {
        let (response, receiver) = oneshot::channel();
        let spawn_task = {
            let mut queue = self.queue.lock();
            queue.waiting.push((key, response));
            !std::mem::replace(&mut queue.draining, true)
        };
        if spawn_task {
            // A separate task, so that cancelling this caller does not strand the others.
            tokio::spawn(task::finite("revision reads", drain_queue(self.kv.clone(), self.queue.clone())));
        }
        receiver.await.unwrap_or_else(|_| Err(StoreError::Unavailable("the server is shutting down".into())))
    }
}

async fn drain_queue(kv: KvClient<Channel>, queue: Arc<Mutex<Queue>>) {
    loop {
        let batch = {
            let mut queue = queue.lock();
            let next = queue.waiting.len().min(MAX_BATCH);
            if next == 0 {
                queue.draining = false;
                return;
            }
            queue.waiting.drain(..next).collect::<Vec<_>>()
        };
        let (keys, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let mut responses = match read_batch(&kv, keys).await {
            Ok(revisions) => revisions.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error); callers.len()],
        };
        for (caller, response) in callers.into_iter().zip(responses.drain(..)) {
            // The caller may have been cancelled.
            let _ = caller.send(response);
        }
    }
}

/// Runs one read-only transaction, retrying once after a lost connection.
async fn read_batch(kv: &KvClient<Channel>, keys: Vec<Vec<u8>>) -> Result<Vec<Revisions>, StoreError> {
    let count = keys.len();
    let request = pb::TxnRequest { success: keys.into_iter().map(read).collect(), ..Default::default() };
    let reply = match with_timeout(kv.clone().txn(require_leader(request.clone()))).await {
        Err(StoreError::Unavailable(_)) => with_timeout(kv.clone().txn(require_leader(request))).await?,
        other => other?,
    };
    let store = reply.header.as_ref().map_or(0, |header| header.revision);
    let revisions: Vec<_> = reply.responses.into_iter().filter_map(|op| found(op, store)).collect();
    if revisions.len() == count {
        Ok(revisions)
    } else {
        Err(StoreError::Other("the store returned too few responses".into()))
    }
}

fn read(key: Vec<u8>) -> pb::RequestOp {
    let range = pb::RangeRequest { key: key.into(), keys_only: true, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
}

fn found(op: pb::ResponseOp, store: i64) -> Option<Revisions> {
    match op.response? {
        pb::response_op::Response::ResponseRange(range) => {
            Some(Revisions { store, key: range.kvs.first().map(|kv| kv.mod_revision) })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::connector::{Connector, Member};
    use futures_util::future::join_all;
    use std::time::Duration;
    use store_api::etcdserverpb::kv_server::{Kv, KvServer};
    use tokio::net::TcpListener;
    use tokio::sync::{Semaphore, mpsc};
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response, Status};

    /// A fake store that reports each batch's size and responds when given a permit. It is at revision 7, and a key's
    /// revision is its length.
    struct Slow {
        calls: mpsc::UnboundedSender<usize>,
        permits: Arc<Semaphore>,
    }

    #[tonic::async_trait]
    impl Kv for Slow {
        type RangeStreamStream = tokio_stream::Empty<Result<pb::RangeStreamResponse, Status>>;

        async fn range_stream(
            &self,
            _: Request<pb::RangeRequest>,
        ) -> Result<Response<Self::RangeStreamStream>, Status> {
            Err(Status::unimplemented("range stream"))
        }

        async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
            let request = request.into_inner();
            self.calls.send(request.success.len()).unwrap();
            self.permits.acquire().await.unwrap().forget();
            let responses = request.success.into_iter().map(|op| {
                let Some(pb::request_op::Request::RequestRange(range)) = op.request else { panic!("not a read") };
                assert!(range.keys_only);
                let length = i64::try_from(range.key.len()).unwrap();
                let found = store_api::mvccpb::KeyValue { key: range.key, mod_revision: length, ..Default::default() };
                let kvs = if length == 0 { vec![] } else { vec![found] };
                let range = pb::RangeResponse { kvs, ..Default::default() };
                pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(range)) }
            });
            let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
            Ok(Response::new(pb::TxnResponse { header, succeeded: true, responses: responses.collect() }))
        }

        async fn range(&self, _: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
            Err(Status::unimplemented("range"))
        }

        async fn put(&self, _: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
            Err(Status::unimplemented("put"))
        }

        async fn delete_range(
            &self,
            _: Request<pb::DeleteRangeRequest>,
        ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
            Err(Status::unimplemented("delete"))
        }

        async fn compact(&self, _: Request<pb::CompactionRequest>) -> Result<Response<pb::CompactionResponse>, Status> {
            Err(Status::unimplemented("compact"))
        }
    }

    #[tokio::test]
    async fn concurrent_reads_share_the_next_batch() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (calls, mut called) = mpsc::unbounded_channel();
        let permits = Arc::new(Semaphore::new(0));
        let server = KvServer::new(Slow { calls, permits: permits.clone() });
        let serving = tonic::transport::Server::builder().add_service(server);
        tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
        let url = format!("http://{address}");
        let connector = Connector::new(vec![Member::parse(&url).unwrap()], None).unwrap();
        let channel = Channel::new(url.parse().unwrap(), connector);
        let revisions = RevisionReader::new(KvClient::new(channel));

        let first = tokio::spawn({
            let revisions = revisions.clone();
            async move { revisions.get(vec![b'k'; 3]).await.unwrap() }
        });
        assert_eq!(called.recv().await, Some(1));
        let rest = tokio::spawn({
            let revisions = revisions.clone();
            async move { join_all((0..300).map(|length| revisions.get(vec![b'k'; length]))).await }
        });
        while revisions.queue.lock().waiting.len() < 300 {
            tokio::task::yield_now().await;
        }
        permits.add_permits(4);
        assert_eq!(first.await.unwrap(), Revisions { store: 7, key: Some(3) });
        for (length, version) in (0..).zip(rest.await.unwrap()) {
            assert_eq!(version.unwrap(), Revisions { store: 7, key: (length > 0).then_some(length) });
        }
        assert_eq!((called.recv().await, called.recv().await, called.recv().await), (Some(128), Some(128), Some(44)));
        assert!(called.try_recv().is_err() && !revisions.queue.lock().draining);

        // Nobody is left waiting when the store is gone.
        permits.close();
        assert!(tokio::time::timeout(Duration::from_secs(30), revisions.get(vec![1])).await.unwrap().is_err());
    }
}
