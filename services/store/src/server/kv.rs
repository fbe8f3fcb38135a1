//! The KV service.

use std::sync::Arc;

use daemon::task;
use prost::Message;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::kv_server;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::auth::caller;
use super::mismatch;
use crate::auth::AuthStore;
use crate::command::{Operation, Outcome};
use crate::error::{Error, Rejection};
use crate::member::Member;
use crate::mvcc::{Chunks, Mvcc, check, unstreamable};
use crate::permissions;

type ChunkSender = mpsc::Sender<Result<pb::RangeStreamResponse, Status>>;

pub struct Kv(pub Arc<Member>);

impl Kv {
    fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        let fits = request.encoded_len() <= self.0.config.max_request_bytes;
        if fits { Ok(()) } else { Err(Error::from(Rejection::RequestTooLarge).into()) }
    }

    /// Checks a read, and returns the revision of the auth store if authentication is enabled.
    fn authorize(&self, allowed: impl FnOnce(&AuthStore) -> Result<(), Rejection>) -> Result<Option<u64>, Status> {
        if !self.0.state.auth.enabled() {
            return Ok(None);
        }
        let auth_store = self.0.state.auth.store();
        allowed(&auth_store).map_err(rejected)?;
        Ok(Some(auth_store.revision()))
    }

    /// Rejects a read if permissions have changed since they were checked.
    fn check_auth_revision(&self, auth_revision: Option<u64>) -> Result<(), Status> {
        let changed = auth_revision.is_some_and(|revision| self.0.state.auth.store().revision() != revision);
        if changed { Err(rejected(Rejection::AuthOldRevision)) } else { Ok(()) }
    }

    /// Checks a range request and waits until it may be answered. Returns it with the result of [`Self::authorize`].
    async fn admit_range(&self, request: Request<pb::RangeRequest>) -> Result<(pb::RangeRequest, Option<u64>), Status> {
        let caller = caller(&self.0, &request).await?;
        let request = request.into_inner();
        check::range(&request).map_err(rejected)?;
        self.0.check_serving(request.serializable).map_err(rejected)?;
        if !request.serializable {
            self.0.consensus.read_barrier().await?;
        }
        self.0.state.metrics.ranges.increment();
        let auth_revision =
            self.authorize(|auth_store| auth_store.check_read(caller.as_ref(), &request.key, &request.range_end))?;
        Ok((request, auth_revision))
    }

    /// Sends chunks until the last one, or until the client has gone.
    async fn send_chunks(
        &self,
        mut chunks: Chunks,
        auth_revision: Option<u64>,
        out: &ChunkSender,
    ) -> Result<(), Status> {
        while let Ok(slot) = out.reserve().await {
            let (mut chunk, rest) = self.read(move |mvcc| Ok((chunks.read(mvcc)?, chunks))).await?;
            chunks = rest;
            self.check_auth_revision(auth_revision)?;
            let is_last = chunk.header.is_some();
            if is_last {
                chunk.header = self.0.complete_header(chunk.header);
            }
            slot.send(Ok(pb::RangeStreamResponse { range_response: Some(chunk) }));
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// Runs a read on a blocking thread, since RocksDB may wait for the disk.
    async fn read<T, F>(&self, read: F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: FnOnce(&Mvcc) -> Result<T, Error> + Send + 'static,
    {
        let mvcc = self.0.state.mvcc.clone();
        let result = tokio::task::spawn_blocking(move || read(&mvcc)).await;
        Ok(result.map_err(|e| Status::internal(e.to_string()))??)
    }
}

fn rejected(rejection: Rejection) -> Status {
    Error::from(rejection).into()
}

#[tonic::async_trait]
impl kv_server::Kv for Kv {
    type RangeStreamStream = ReceiverStream<Result<pb::RangeStreamResponse, Status>>;

    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let (request, auth_revision) = self.admit_range(request).await?;
        // A single key is mostly in memory, and looking there takes less time than a change of threads.
        let at_once = request.range_end.is_empty().then(|| self.0.state.mvcc.range_in_memory(&request));
        let mut response = match at_once {
            Some(Ok(response)) => response,
            None | Some(Err(Error::NotInMemory)) => self.read(move |mvcc| mvcc.range(&request)).await?,
            Some(Err(error)) => return Err(error.into()),
        };
        self.check_auth_revision(auth_revision)?;
        response.header = self.0.complete_header(response.header);
        Ok(Response::new(response))
    }

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (request, auth_revision) = self.admit_range(request).await?;
        if let Some(feature) = unstreamable(&request) {
            return Err(Status::unimplemented(format!("RangeStream does not support {feature}")));
        }
        let chunks = Chunks::new(&self.0.state.mvcc, request);
        let (out, responses) = mpsc::channel(1);
        let kv = Kv(self.0.clone());
        tokio::spawn(task::isolated(async move {
            if let Err(status) = kv.send_chunks(chunks, auth_revision, &out).await {
                // The client may have gone.
                let _ = out.send(Err(status)).await;
            }
        }));
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let caller = caller(&self.0, &request).await?;
        let request = request.into_inner();
        check::put(&request).map_err(rejected)?;
        self.check_size(&request)?;
        let Outcome::Put(mut response) = self.0.propose(Operation::Put(request), caller).await? else {
            return Err(mismatch());
        };
        response.header = self.0.complete_header(response.header);
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let caller = caller(&self.0, &request).await?;
        let request = request.into_inner();
        check::delete_range(&request).map_err(rejected)?;
        self.check_size(&request)?;
        let Outcome::DeleteRange(mut response) = self.0.propose(Operation::DeleteRange(request), caller).await? else {
            return Err(mismatch());
        };
        response.header = self.0.complete_header(response.header);
        Ok(Response::new(response))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let caller = caller(&self.0, &request).await?;
        let request = request.into_inner();
        check::txn(&request, self.0.config.max_txn_ops).map_err(rejected)?;
        let mut response = if check::writes(&request) {
            self.check_size(&request)?;
            match self.0.propose(Operation::Txn(request), caller).await? {
                Outcome::Txn(response) => response,
                _ => return Err(mismatch()),
            }
        } else {
            self.0.check_serving(check::serializable(&request)).map_err(rejected)?;
            if !check::serializable(&request) {
                self.0.consensus.read_barrier().await?;
            }
            let auth_revision = self.authorize(|auth_store| {
                let keys_on = |lease| self.0.state.leases.lock().keys(lease);
                permissions::check(auth_store, caller.as_ref(), &Operation::Txn(request.clone()), keys_on)
            })?;
            let response = match self.0.state.mvcc.read_txn_in_memory(&request) {
                Err(Error::NotInMemory) => self.read(move |mvcc| mvcc.read_txn(&request)).await?,
                at_once => at_once?,
            };
            self.check_auth_revision(auth_revision)?;
            self.0.state.metrics.txn(&response);
            response
        };
        response.header = self.0.complete_header(response.header);
        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let caller = caller(&self.0, &request).await?;
        let request = request.into_inner();
        let Outcome::Compact(mut response) = self.0.propose(Operation::Compact(request), caller).await? else {
            return Err(mismatch());
        };
        if request.physical {
            let mut done = self.0.state.compacted.subscribe();
            if done.wait_for(|done| *done >= request.revision).await.is_err() {
                return Err(rejected(Rejection::Stopped));
            }
        }
        response.header = self.0.complete_header(response.header);
        Ok(Response::new(response))
    }
}
