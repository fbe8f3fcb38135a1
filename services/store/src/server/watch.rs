//! The Watch service.

use std::sync::Arc;

use daemon::{Shutdown, task};
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::watch_server;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::auth::credentials;
use crate::error::{Error, Rejection};
use crate::member::Member;
use crate::watch::Session;

/// Maximum number of responses in flight to a client. Beyond that its watchers wait.
const IN_FLIGHT: usize = 16;

pub struct Watch {
    pub member: Arc<Member>,
    pub shutdown: Shutdown,
}

#[tonic::async_trait]
impl watch_server::Watch for Watch {
    type WatchStream = ReceiverStream<Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (out, responses) = mpsc::channel(IN_FLIGHT);
        let failure = out.clone();
        let requires_leader = request.metadata().get(store_api::REQUIRE_LEADER).is_some_and(|value| value == "true");
        let state = &self.member.state;
        let consensus = self.member.consensus.clone();
        let auth = state.auth.clone();
        let credentials = credentials(&request);
        let allowed = Box::new(move |key: &[u8], end: &[u8]| {
            let caller = auth.caller(&credentials)?;
            auth.store().check_read(caller.as_ref(), key, end)
        });
        let session = Session::new(state.mvcc.clone(), state.hub.clone(), allowed, self.member.header(0), out)
            .with_max_watchers(self.member.config.max_watchers_per_stream);
        let progress = self.member.config.progress_interval();
        let serving = session.run(request.into_inner(), progress, self.shutdown.clone());
        let metrics = state.metrics.clone();
        tokio::spawn(task::isolated(async move {
            metrics.streams[0].increment();
            tokio::select! {
                biased;
                () = serving => {}
                () = consensus.leaderless(), if requires_leader => {
                    // A client that lags behind sees only the end of the stream.
                    let _ = failure.try_send(Err(Error::from(Rejection::NoLeader).into()));
                }
            }
            metrics.streams[1].increment();
        }));
        Ok(Response::new(ReceiverStream::new(responses)))
    }
}
