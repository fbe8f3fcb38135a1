//! The Cluster service. The leader changes the membership; other members forward the request to it.

use std::sync::Arc;

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::cluster_server;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::auth;
use crate::auth::AuthStore;
use crate::error::{Error, Rejection};
use crate::member::Member;
use crate::raft::Consensus;
use crate::raft::transport::never_sent;

pub struct Cluster(pub Arc<Member>);

/// Policy for retries after the leader was lost, when it is unknown whether the change happened.
enum Retry {
    /// The change is not idempotent.
    Never,
    /// The change is idempotent.
    Idempotent,
    /// A second attempt fails with this error if the first one succeeded.
    UntilError(Rejection),
}

impl Retry {
    /// Tells whether to retry after an error.
    fn should_retry(&self, status: &Status) -> bool {
        let definite = [Rejection::Unhealthy, Rejection::Timeout, Rejection::Stopped, Rejection::NoLeader];
        !matches!(self, Retry::Never)
            && status.code() == Code::Unavailable
            && definite.iter().all(|rejection| rejection.text() != status.message())
    }

    fn has_succeeded(&self, status: &Status) -> bool {
        matches!(self, Retry::UntilError(rejection) if is(status, *rejection))
    }
}

fn is(status: &Status, rejection: Rejection) -> bool {
    status.code() == rejection.code() && status.message() == rejection.text()
}

/// State of the attempts at one change.
struct Attempts<'m> {
    consensus: &'m Consensus,
    /// Set for forwarded requests, which are tried only once: the forwarding member decides about retries.
    forwarded: bool,
    retry: Retry,
    deadline: Instant,
    is_result_unknown: bool,
}

impl Attempts<'_> {
    /// Waits for the next attempt. Returns true if the error shows that an earlier attempt has succeeded.
    ///
    /// # Errors
    /// There is no point in another attempt.
    async fn after(&mut self, failure: Status) -> Result<bool, Status> {
        if self.forwarded {
            return Err(failure);
        }
        if self.is_result_unknown && self.retry.has_succeeded(&failure) {
            return Ok(true);
        }
        // A former leader has done nothing; after other errors the result is unknown.
        let nothing = is(&failure, Rejection::NotLeader) || never_sent(&failure);
        if !nothing && !self.retry.should_retry(&failure) {
            return Err(failure);
        }
        self.is_result_unknown |= !nothing;
        self.consensus.wait_for_change(self.deadline).await?;
        Ok(false)
    }
}

/// Executes a change on the leader. Continues with the result of `here` if this member leads, or with `None` if an
/// earlier attempt had succeeded. Forwarded requests are never forwarded again.
macro_rules! on_leader {
    ($self:ident, $request:ident, $call:ident, $retry:expr, $here:expr) => {{
        auth::check(&$self.0, &$request, AuthStore::check_admin).await?;
        let forwarded = super::is_forwarded(&$request);
        let request = $request.into_inner();
        let consensus = &$self.0.consensus;
        let deadline = Instant::now() + consensus.limit();
        let mut attempts = Attempts { consensus, forwarded, retry: $retry, deadline, is_result_unknown: false };
        loop {
            if forwarded && !consensus.is_leader() {
                return Err(Error::from(Rejection::NotLeader).into());
            }
            let there = consensus
                .on_leader(async |_, link| ClusterClient::new(link).$call(super::forwarded(request.clone())).await);
            let failure = match there.await {
                Ok(Some(answer)) => {
                    let mut answer = answer.into_inner();
                    answer.header = Some($self.0.header(0));
                    return Ok(Response::new(answer));
                }
                Ok(None) => match $here(request.clone()).await {
                    Ok(made) => break Some(made),
                    Err(error) => error.into(),
                },
                Err(failure) => failure,
            };
            if attempts.after(failure).await? {
                break None;
            }
        }
    }};
}

impl Cluster {
    fn members(&self) -> Vec<pb::Member> {
        let member = |(id, node, is_learner): (u64, crate::raft::membership::MemberNode, bool)| pb::Member {
            id,
            name: node.name,
            peer_urls: node.peer_urls,
            client_urls: node.client_urls,
            is_learner,
        };
        self.0.consensus.members().into_iter().map(member).collect()
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Cluster {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        auth::check(&self.0, &request, AuthStore::check_user).await?;
        if request.into_inner().linearizable {
            self.0.consensus.read_barrier().await?;
        }
        // As in etcd the header has no revision, since the member list is not part of the key space.
        Ok(Response::new(pb::MemberListResponse { header: Some(self.0.header(0)), members: self.members() }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let add = |r: pb::MemberAddRequest| self.0.changes.add(&self.0.consensus, r.peer_urls, r.is_learner);
        let id = on_leader!(self, request, member_add, Retry::Never, add);
        self.0.complete_membership_changes();
        let members = self.members();
        let member = members.iter().find(|member| Some(member.id) == id).cloned();
        Ok(Response::new(pb::MemberAddResponse { header: Some(self.0.header(0)), member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let remove = |r: pb::MemberRemoveRequest| self.0.changes.remove(&self.0.consensus, r.id);
        on_leader!(self, request, member_remove, Retry::UntilError(Rejection::MemberNotFound), remove);
        Ok(Response::new(pb::MemberRemoveResponse { header: Some(self.0.header(0)), members: self.members() }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let update = |r: pb::MemberUpdateRequest| self.0.changes.update(&self.0.consensus, r.id, r.peer_urls);
        on_leader!(self, request, member_update, Retry::Idempotent, update);
        Ok(Response::new(pb::MemberUpdateResponse { header: Some(self.0.header(0)), members: self.members() }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let promote = |r: pb::MemberPromoteRequest| self.0.changes.promote(&self.0.consensus, r.id);
        on_leader!(self, request, member_promote, Retry::UntilError(Rejection::NotLearner), promote);
        Ok(Response::new(pb::MemberPromoteResponse { header: Some(self.0.header(0)), members: self.members() }))
    }
}
