//! Handles a member whose data may lack writes, because the machine has started from one half of its mirrored disk.
//!
//! Raft relies on a member never forgetting an entry or a vote that it has acknowledged. Such a member is therefore
//! replaced by a new one, but only while the other members have a quorum. Its data is set aside, and never deleted.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use disk_layout::mirror::WriteLoss;
use tonic::Status;

use super::data::{self, Record};
use super::peers::{self, View};
use super::plan::{self, Step};
use super::{Next, admin, internal, stop};
use crate::config::Running;
use crate::machine::Machine;

pub(super) const WAITING: &str = "this machine's store may have lost writes with a disk of its mirror: it starts in a \
                                  minute if it is the only member, and otherwise when the other members have a quorum \
                                  or after cortenctl store restore";
/// How long a member that may have lost writes looks for a quorum before it keeps its data. Right after a boot, a
/// switch port may not forward yet, and the other members may be electing a leader.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Recovery {
    /// Start the store with its data.
    Keep,
    Wait,
    /// Remove the member with this ID through the member on this host, and then set the data aside.
    Replace(u64, String),
    /// The cluster no longer has this member, so only the data has to be set aside.
    SetAside,
    /// An administrator has removed this member, so the machine must stay out of the cluster.
    Decommission,
}

/// `url` is this machine's peer URL. The views are those of other members, since this machine's store is not running.
/// `waited` is the time since the first attempt.
fn decide(loss: WriteLoss, record: Option<&Record>, url: &str, views: &[View], waited: Duration) -> Recovery {
    // A member writes its record before it has any peer.
    let Some(record) = record else { return Recovery::Keep };
    match plan::reconcile(record, url, views) {
        // The machine marks the loss as accepted before it removes its own member, so this removal is not its own.
        Step::Decommission if loss == WriteLoss::Possible => return Recovery::Decommission,
        Step::Decommission | Step::Rejoin(_) => return Recovery::SetAside,
        _ => {}
    }
    let cluster = plan::cluster(record, views);
    if let Some(cluster) = &cluster
        && let Some(own) = cluster.members.iter().find(|member| member.id == record.member)
        && let Ok(via) = plan::check_removal(cluster, own)
    {
        return Recovery::Replace(own.id, via);
    }
    let has_timed_out = waited >= QUORUM_TIMEOUT;
    let is_last_voter = plan::is_last_voter(cluster.as_ref(), Some(record));
    let keeps_data = match loss {
        // A mere possibility does not justify an outage, since every boot with a newly failed disk raises it.
        WriteLoss::Possible => is_last_voter || has_timed_out,
        // The only voter has no better copy to wait for. However, the record is as stale as the disk, so it does not
        // know of members that have joined since. They get time to answer.
        WriteLoss::Accepted => is_last_voter && has_timed_out,
    };
    if keeps_data { Recovery::Keep } else { Recovery::Wait }
}

/// Takes the next step. The caller must hold the lock `Membership::changes`.
pub(super) async fn recover(
    machine: &Machine,
    running: &Running,
    loss: WriteLoss,
    record: Option<&Record>,
    views: &[View],
) -> Result<Next, Status> {
    static FIRST_ATTEMPT: OnceLock<Instant> = OnceLock::new();
    let waited = FIRST_ATTEMPT.get_or_init(Instant::now).elapsed();
    let paths = &machine.paths;
    match decide(loss, record, &peers::url(running.node.ip), views, waited) {
        Recovery::Wait => return Ok(Next::Soon),
        Recovery::Keep => {
            data::QUEUE.run_with(paths, |paths| data::set_write_loss(paths, None)).await.map_err(internal)?;
            machine.console_warn("the store starts with its own data, because no other members have a quorum");
            return Ok(Next::After(Duration::ZERO));
        }
        Recovery::Replace(id, via) => {
            // The removal may take effect even if its answer is lost, and the store must not start after that.
            let certain = Some(WriteLoss::Accepted);
            data::QUEUE.run_with(paths, move |paths| data::set_write_loss(paths, certain)).await.map_err(internal)?;
            peers::remove(paths, &via, id).await?;
        }
        Recovery::SetAside => {}
        Recovery::Decommission => {
            let cluster = record.and_then(|record| plan::cluster(record, views));
            return admin::notice_removal(machine, running, cluster).await.map(|()| Next::Soon);
        }
    }
    stop(machine).await?;
    let old = data::QUEUE.run_with(paths, data::set_aside).await.map_err(internal)?;
    machine.console_info(&format!("joining the store as a new member; its previous data is kept in {}", old.display()));
    Ok(Next::After(Duration::ZERO))
}

#[cfg(test)]
mod tests {
    use machine_api::v1::StoreMember;

    use super::*;

    fn url(id: u64) -> String {
        format!("https://10.0.0.{id}:2380")
    }

    #[test]
    fn a_member_is_replaced_only_while_the_others_have_a_quorum() {
        use WriteLoss::{Accepted, Possible};
        let replace = || Recovery::Replace(2, "10.0.0.1".to_owned());
        // This machine has member 2. Each row has the loss, whether the record knows of other voters, the cluster's
        // voters, and those that answer. They have a quorum if they are a majority.
        for (loss, has_voting_peer, voters, answering, expected) in [
            (Accepted, true, vec![1, 2, 3], vec![1, 3], replace()),
            (Possible, true, vec![1, 2, 3], vec![1, 3], replace()),
            (Accepted, true, vec![1, 2, 3], vec![1], Recovery::Wait),
            (Accepted, true, vec![1, 2, 3], vec![], Recovery::Wait),
            (Possible, true, vec![1, 2, 3], vec![1], Recovery::Keep),
            (Accepted, true, vec![1, 3], vec![1, 3], Recovery::SetAside),
            (Possible, true, vec![1, 3], vec![1, 3], Recovery::Decommission),
            (Accepted, false, vec![2], vec![], Recovery::Keep),
            // The cluster has grown since the stale record was written.
            (Accepted, false, vec![1, 2, 3], vec![1], Recovery::Wait),
        ] {
            let member = |id: &u64| StoreMember {
                id: *id,
                name: format!("m{id}"),
                peer_urls: vec![url(*id)],
                ..StoreMember::default()
            };
            let view = |id: &u64| View {
                host: format!("10.0.0.{id}"),
                cluster: 7,
                member: *id,
                revision: 100,
                has_quorum: 2 * answering.len() > voters.len(),
                members: voters.iter().map(member).collect(),
            };
            let views: Vec<View> = answering.iter().map(view).collect();
            let record = Record { cluster: 7, member: 2, has_voting_peer, revision: 90, ..Record::default() };
            let got = decide(loss, Some(&record), &url(2), &views, QUORUM_TIMEOUT);
            assert_eq!(got, expected, "{loss:?} {voters:?} {answering:?}");
        }
    }

    #[test]
    fn a_member_that_may_have_peers_does_not_keep_its_data_after_one_unanswered_survey() {
        for (loss, has_voting_peer, expected) in [
            (WriteLoss::Possible, true, Recovery::Wait),
            (WriteLoss::Possible, false, Recovery::Keep),
            (WriteLoss::Accepted, false, Recovery::Wait),
        ] {
            let record = Record { cluster: 7, member: 2, has_voting_peer, ..Record::default() };
            assert_eq!(decide(loss, Some(&record), &url(2), &[], Duration::ZERO), expected, "{loss:?}");
        }
    }
}
