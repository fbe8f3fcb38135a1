//! Announces this node's inventory to the tracker of every control-plane machine, and puts questions to one of them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use daemon::Failure;
use machine_client::Client;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status};

use super::inventory;
use crate::identity::discovery;
use crate::images::replication;
use crate::machine::Machine;
use crate::machine::peers::{Suspect, TrackerConnection};

/// The timeout for a tracker's answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// For how long a tracker is skipped after it has failed. A machine without power keeps its connection for a minute.
const AVOID_FOR: Duration = Duration::from_secs(10);

pub(super) async fn follow(machine: &Machine, hosts: impl Fn() -> BTreeSet<String>, address: IpAddr) {
    replication::with_each_host(machine, hosts, "announcing images", |host| announce(machine, host, address)).await;
}

/// Removes a tracker from the list when its connection ends.
struct Listed<'a> {
    machine: &'a Machine,
    host: &'a str,
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.machine.peers.trackers.send_modify(|trackers| _ = trackers.remove(self.host));
    }
}

/// Sends the inventory after each change. Returns when the tracker ends the stream.
async fn announce(machine: &Machine, host: String, address: IpAddr) -> Result<(), Failure> {
    let mut client = discovery::connect(&machine.paths, &host).await?;
    let (sender, receiver) = mpsc::channel(1);
    let mut confirmations = client.peer_announce(ReceiverStream::new(receiver)).await?.into_inner();
    let mut inventories = machine.peers.inventory.subscribe();
    let _listed = Listed { machine, host: &host };
    loop {
        let inventory = inventories.borrow_and_update().clone();
        sender.send(inventory::announcement(&inventory, address)).await?;
        let Some(confirmation) = confirmations.message().await? else { return Ok(()) };
        let tracker =
            TrackerConnection { name: confirmation.tracker, client: client.clone(), generation: inventory.generation };
        machine.peers.trackers.send_modify(|trackers| _ = trackers.insert(host.clone(), tracker));
        tokio::select! {
            changed = inventories.changed() => changed?,
            ended = confirmations.message() => return Ok(ended.map(drop)?),
        }
    }
}

/// Lists the trackers that have not failed recently. They are sorted by name, so that all nodes ask the same one.
fn working(machine: &Machine) -> Vec<TrackerConnection> {
    let mut trackers = Vec::from_iter(machine.peers.trackers.borrow().values().cloned());
    trackers.retain(|tracker| !machine.peers.is_avoided(&Suspect::Tracker(tracker.name.clone())));
    trackers.sort_by(|a, b| a.name.cmp(&b.name));
    trackers.dedup_by(|a, b| a.name == b.name);
    trackers
}

/// Waits briefly until the tracker that the nodes ask knows the current inventory.
pub(super) async fn wait_until_announced(machine: &Machine) {
    let generation = machine.peers.inventory.borrow().generation;
    let mut changes = machine.peers.trackers.subscribe();
    let announced = async {
        while working(machine).first().is_some_and(|tracker| tracker.generation < generation) {
            // The sender lives as long as the machine.
            let _ = changes.changed().await;
        }
    };
    let _ = timeout(TIMEOUT, announced).await;
}

/// Makes a call to the first tracker that answers. `NotFound` counts as an answer.
pub(super) async fn call<T, F>(machine: &Machine, rpc: impl Fn(Client) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    for TrackerConnection { name, client, .. } in working(machine) {
        match timeout(TIMEOUT, rpc(client)).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))) {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) if status.code() == Code::NotFound => return Err(status),
            Err(status) => tracing::info!("the image tracker on {name} has failed: {}", status.message()),
        }
        machine.peers.avoid(Suspect::Tracker(name), AVOID_FOR);
    }
    Err(Status::unavailable("no control-plane machine answers"))
}
