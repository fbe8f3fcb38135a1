//! The RPCs with which nodes find and read each other's container images. All but PeerRead go to the tracker of a
//! control-plane machine.

use std::sync::Arc;
use std::time::Instant;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use machine_api::v1::{
    PeerAnnounceResponse, PeerAnnouncement, PeerLocateRequest, PeerLocateResponse, PeerReadRequest, PeerResolveRequest,
    PeerResolveResponse, PeerTurnRequest, PeerTurnResponse, PeerVerifyRequest, PeerVerifyResponse,
};
use node_services::tenure::Tenure;
use tonic::{Request, Status, Streaming};

use super::access::caller;
use super::images::stopped;
use super::{Api, DataStream};
use crate::machine::Machine;
use crate::machine::tracker::Announcement;

pub(super) type Confirmations = BoxStream<'static, Result<PeerAnnounceResponse, Status>>;

/// Keeps a node in the tracker for as long as its stream lasts. The stream also ends if the node is revoked.
struct Session {
    machine: Arc<Machine>,
    node: String,
}

impl Session {
    fn announce(&self, announcement: PeerAnnouncement) -> Result<(), Status> {
        let invalid = || Status::invalid_argument("the address or the architecture is invalid");
        let announcement = Announcement::new(announcement).ok_or_else(invalid)?;
        self.machine.peers.tracker.lock().announce(&self.node, announcement);
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.machine.peers.tracker.lock().disconnect(&self.node);
    }
}

pub(super) fn announce(api: &Api, request: Request<Streaming<PeerAnnouncement>>) -> Result<Confirmations, Status> {
    let tracker = api.running()?.node.hostname.clone();
    let node = caller(&request)?.common_name.clone();
    api.machine.peers.tracker.lock().connect(&node);
    let session = Session { machine: api.machine.clone(), node };
    let confirmations = request.into_inner().map(move |announcement| {
        session.announce(announcement?)?;
        Ok(PeerAnnounceResponse { tracker: tracker.clone() })
    });
    Ok(confirmations.take_until(stopped(&api.machine)).boxed())
}

pub(super) fn turn(machine: &Machine, request: &Request<PeerTurnRequest>) -> Result<PeerTurnResponse, Status> {
    let node = &caller(request)?.common_name;
    let PeerTurnRequest { image, is_finished } = request.get_ref();
    let mut tracker = machine.peers.tracker.lock();
    if *is_finished {
        tracker.finish_turn(node, image);
        return Ok(PeerTurnResponse { is_granted: false });
    }
    Ok(PeerTurnResponse { is_granted: tracker.ask_for_turn(node, image, Instant::now()) })
}

pub(super) fn locate(machine: &Machine, request: &Request<PeerLocateRequest>) -> Result<PeerLocateResponse, Status> {
    let node = &caller(request)?.common_name;
    Ok(PeerLocateResponse { holders: machine.peers.tracker.lock().locate(node, request.get_ref().blob) })
}

pub(super) fn resolve(machine: &Machine, request: &Request<PeerResolveRequest>) -> Result<PeerResolveResponse, Status> {
    let node = &caller(request)?.common_name;
    machine.peers.tracker.lock().resolve(node, request.get_ref()).map_err(|error| Status::not_found(error.to_string()))
}

pub(super) fn verify(machine: &Machine, request: &PeerVerifyRequest) -> PeerVerifyResponse {
    let revokes = |tenure: &Tenure| tenure.revokes(&request.fingerprint, request.issued_at);
    PeerVerifyResponse { is_revoked: machine.tenures.borrow().get(&request.name).is_some_and(revokes) }
}

pub(super) async fn read(machine: &Arc<Machine>, request: Request<PeerReadRequest>) -> Result<DataStream, Status> {
    let caller = caller(&request)?.clone();
    crate::images::peers::upload(machine.clone(), caller, request.into_inner(), stopped(machine)).await
}
