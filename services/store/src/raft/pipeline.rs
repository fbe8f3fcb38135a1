//! Pipelined replication to one member: requests are sent while earlier ones wait for the other member's disk.
//!
//! The stream preserves the order of requests and answers. Entries that arrive while [`MAX_IN_FLIGHT`] requests are in
//! flight share the next one, so the network batches by itself like the log's sync.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::transport::Transport;
use super::wire::{self, pb};
use super::{LogId, Types};
use crate::error::Error;

/// Maximum number of requests in flight.
const MAX_IN_FLIGHT: usize = 16;

type Outcome = Result<StreamAppendResult<Types>, RPCError<Types>>;

/// A request in flight.
struct InFlight {
    previous: Option<LogId>,
    last: Option<LogId>,
    deadline: Instant,
}

/// A replication stream. It owns openraft's side of the requests, so that dropping it ends them.
pub struct Pipeline<S> {
    member: u64,
    transport: Transport,
    limit: Duration,
    /// Requests from openraft and the channel to the connection; `None` after the last request.
    open: Option<(S, mpsc::Sender<pb::AppendRequest>)>,
    responses: Streaming<pb::AppendResponse>,
    in_flight: VecDeque<InFlight>,
}

enum Event {
    Response(Result<Option<pb::AppendResponse>, Status>),
    Request(Option<AppendEntriesRequest<Types>>),
    TimedOut,
}

impl<S> Pipeline<S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin,
{
    /// Creates the channel for requests: the stream for the connection, and its sender.
    pub fn requests() -> (ReceiverStream<pb::AppendRequest>, mpsc::Sender<pb::AppendRequest>) {
        let (feed, requests) = mpsc::channel(MAX_IN_FLIGHT);
        (ReceiverStream::new(requests), feed)
    }

    /// Creates a pipeline for an open stream; `limit` is the time limit of each answer.
    pub fn new(
        member: u64,
        transport: Transport,
        limit: Duration,
        input: S,
        feed: mpsc::Sender<pb::AppendRequest>,
        responses: Streaming<pb::AppendResponse>,
    ) -> Self {
        Pipeline { member, transport, limit, open: Some((input, feed)), responses, in_flight: VecDeque::new() }
    }

    /// Returns the results of the requests in order, up to the first that is not a success.
    pub fn results(self) -> impl Stream<Item = Outcome> + Send {
        stream::unfold(Some(self), |pipeline| async {
            let mut pipeline = pipeline?;
            let outcome = pipeline.next().await?;
            let goes_on = matches!(outcome, Ok(Ok(_)));
            Some((outcome, goes_on.then_some(pipeline)))
        })
    }

    async fn next(&mut self) -> Option<Outcome> {
        loop {
            match self.event().await {
                Event::Response(Ok(Some(response))) => return Some(self.handle_response(response)),
                Event::Response(Ok(None)) if self.open.is_none() && self.in_flight.is_empty() => return None,
                Event::Response(Ok(None)) => return Some(Err(self.unreachable("the stream ended"))),
                Event::Response(Err(status)) => {
                    let status = self.transport.stop_if_removed(status);
                    return Some(Err(self.unreachable(status.message())));
                }
                Event::Request(None) => self.open = None,
                Event::Request(Some(request)) => {
                    if let Err(error) = self.send(&request) {
                        return Some(Err(self.unreachable(error)));
                    }
                }
                Event::TimedOut => {
                    let error = NetworkError::from_string(format!("member {:x} does not answer", self.member));
                    return Some(Err(error.into()));
                }
            }
        }
    }

    async fn event(&mut self) -> Event {
        let deadline = self.in_flight.front().map(|oldest| oldest.deadline);
        let free = self.in_flight.len() < MAX_IN_FLIGHT;
        tokio::select! {
            biased;
            response = self.responses.message() => Event::Response(response),
            request = async { self.open.as_mut()?.0.next().await }, if free && self.open.is_some() => Event::Request(request),
            () = async { tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)).await }, if deadline.is_some() => Event::TimedOut,
        }
    }

    fn send(&mut self, request: &AppendEntriesRequest<Types>) -> Result<(), Error> {
        let Some((_, feed)) = &self.open else { return Ok(()) };
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let request = wire::from_append(request, self.transport.route(self.member))?;
        // The channel has capacity for all requests in flight. If the connection is gone, the answers tell why.
        let _ = feed.try_send(request);
        self.in_flight.push_back(InFlight { previous, last, deadline: Instant::now() + self.limit });
        Ok(())
    }

    fn handle_response(&mut self, response: pb::AppendResponse) -> Outcome {
        let Some(oldest) = self.in_flight.pop_front() else {
            return Err(self.unreachable("received a response without a pending request"));
        };
        let response = wire::to_append_response(response).map_err(|error| self.unreachable(error))?;
        if response.is_conflict() && oldest.previous.is_none() {
            return Err(self.unreachable("a conflict before the first entry"));
        }
        Ok(response.into_stream_result(oldest.previous, oldest.last))
    }

    fn unreachable(&self, error: impl std::fmt::Display) -> RPCError<Types> {
        Unreachable::from_string(format!("member {:x}: {error}", self.member)).into()
    }
}
