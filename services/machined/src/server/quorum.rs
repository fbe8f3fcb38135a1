//! The effect of this machine's reboot on the store: the voters that remain, and the transfer of leadership.

use std::time::Duration;

use futures_util::future::join_all;
use machine_api::v1::{Quorum, StoreMember};
use store_api::etcdserverpb::StatusRequest;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::time::timeout;
use tonic::Status;

use super::{Running, store};
use crate::machine::Machine;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `None` for a member that does not vote.
pub(super) async fn observe(machine: &Machine, running: &Running) -> Result<Option<Quorum>, Status> {
    Ok(survey(machine, running).await?.map(|(quorum, _)| quorum))
}

/// Makes another voter the leader if this one is, which spares the clients an election.
pub(super) async fn hand_over(machine: &Machine, running: &Running) {
    let transfer = async {
        match survey(machine, running).await? {
            Some((quorum, others)) if quorum.is_leader && !others.is_empty() => {
                let moved = timeout(TIMEOUT, store::move_leader(machine, running, others[0])).await;
                moved.map_err(|_| Status::deadline_exceeded("timed out"))?.map(drop)
            }
            _ => Ok(()),
        }
    };
    if let Err(status) = transfer.await {
        machine.console_warn(&format!("upgrade: the store's leadership was not handed over: {}", status.message()));
    }
}

/// Also returns the IDs of the other voters that are up.
async fn survey(machine: &Machine, running: &Running) -> Result<Option<(Quorum, Vec<u64>)>, Status> {
    let local = async { tokio::try_join!(store::status(machine, running), store::members(machine, running)) };
    let (own, list) = timeout(TIMEOUT, local).await.map_err(|_| Status::unavailable("the store has no quorum"))??;
    if own.learner {
        return Ok(None);
    }
    let others: Vec<&StoreMember> = list.members.iter().filter(|it| !it.learner && it.id != own.id).collect();
    let answers = join_all(others.iter().map(|member| timeout(TIMEOUT, follows_a_leader(machine, member)))).await;
    let (mut up, mut down) = (Vec::new(), Vec::new());
    for (member, answer) in others.iter().zip(answers) {
        match answer {
            Ok(Some(true)) => up.push(member.id),
            _ => down.push(member.name.clone()),
        }
    }
    Ok(Some((Quorum { voters: others.len() as u32 + 1, down, is_leader: own.leader == own.id }, up)))
}

async fn follows_a_leader(machine: &Machine, member: &StoreMember) -> Option<bool> {
    let url: http::Uri = member.client_urls.first()?.parse().ok()?;
    let address = (url.host()?.trim_matches(['[', ']']).parse().ok()?, url.port_u16()?);
    let mut client = MaintenanceClient::new(store::connect_to(machine, address).await.ok()?);
    Some(client.status(StatusRequest {}).await.ok()?.into_inner().leader != 0)
}
