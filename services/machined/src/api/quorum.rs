//! Checks what this machine's reboot would do to the quorum of the store (Corten's etcd), and transfers the leadership
//! before an upgrade.

use std::time::Duration;

use machine_api::v1::{Quorum, StoreMember};
use tokio::time::timeout;
use tonic::Status;

use super::{Running, store};
use crate::machine::Machine;
use crate::subsystems::membership::{self, quorum::voters};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the store's voters and names those that are down. Returns `None` if this machine's member does not vote.
pub(super) async fn observe(machine: &Machine, running: &Running) -> Result<Option<Quorum>, Status> {
    Ok(survey(machine, running).await?.map(|(quorum, _)| quorum))
}

/// If this machine's member is the leader, hands the leadership to another voter. Clients then do not have to wait for
/// an election during the reboot.
pub(super) async fn transfer_leadership(machine: &Machine, running: &Running) {
    let transfer = async {
        match survey(machine, running).await? {
            Some((quorum, healthy_voters)) if quorum.is_leader && !healthy_voters.is_empty() => {
                let moved = timeout(TIMEOUT, store::move_leader(machine, running, healthy_voters[0])).await;
                match moved {
                    Ok(Ok(_)) => Ok(()),
                    Ok(Err(status)) => Err(status),
                    Err(_) => Err(Status::deadline_exceeded("timed out")),
                }
            }
            _ => Ok(()),
        }
    };
    if let Err(status) = transfer.await {
        machine.console_warn(&format!("upgrade: the store's leadership was not handed over: {}", status.message()));
    }
}

/// Like [`observe`], but also returns the IDs of the other voters that are up.
async fn survey(machine: &Machine, running: &Running) -> Result<Option<(Quorum, Vec<u64>)>, Status> {
    let queries = async { tokio::try_join!(store::status(machine, running), membership::cluster(machine, running)) };
    let (this_member, cluster) =
        timeout(TIMEOUT, queries).await.map_err(|_| Status::unavailable("the store has no quorum"))??;
    if !cluster.has_quorum {
        return Err(Status::unavailable("the store has no quorum"));
    }
    if this_member.learner {
        return Ok(None);
    }
    let (up, down): (Vec<&StoreMember>, Vec<_>) =
        voters(&cluster.members).filter(|member| member.id != this_member.id).partition(|member| member.healthy);
    let quorum = Quorum {
        voters: voters(&cluster.members).count() as u32,
        down: down.iter().map(|member| member.name.clone()).collect(),
        is_leader: this_member.leader == this_member.id,
    };
    Ok(Some((quorum, up.iter().map(|member| member.id).collect())))
}
