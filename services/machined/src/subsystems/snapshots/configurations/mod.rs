//! Keeps an encrypted backup of all machines' configurations in the bucket of the snapshots, if
//! `cluster.snapshots.recoveryKey` is set. The crate `config-backup` defines the format.
//!
//! Only the store's leader writes. The other control-plane machines read the newest backup for their health check.
//! No event announces that another machine's configuration has changed, so the leader polls. It does so more often
//! after a change that it can see, because a patch reaches the machines one by one.

mod collect;
mod job;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use config_backup::PublicKey;
use daemon::backoff::Backoff;
use machine_config::Bucket;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Destination, current_member, with_timeout};
use crate::config::Running;
use crate::machine::Machine;
use crate::machine::reports::ConfigBackup;
use crate::subsystems::firewall::nodes::{self, Nodes};
use job::Job;

/// The user name under which the leader calls the machines.
pub(crate) const USER: &str = "system:config-backup";
/// The time between passes, which starts over after each visible change.
const INTERVAL: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(300)).jitter(0.0);
/// The pause after a pass grows with the cluster, so that frequent changes of Nodes cause a bounded load.
const PAUSE_PER_MACHINE: Duration = Duration::from_millis(20);
const LEADER_INTERVAL: Duration = Duration::from_secs(5);

/// Runs on a control-plane machine, and starts over when the bucket, the key or the cluster's name changes.
pub(crate) async fn run(machine: Arc<Machine>, mut running: watch::Receiver<Arc<Running>>) {
    let settings_of = |running: &Running| {
        let cluster = &running.config.cluster;
        let snapshots = cluster.snapshots.as_ref()?;
        Some((cluster.name.clone(), snapshots.s3.clone()?, snapshots.recovery_key.clone()?))
    };
    loop {
        let wanted = settings_of(&running.borrow_and_update());
        machine.reports.configurations.send_replace(wanted.as_ref().map(|_| ConfigBackup::default()));
        let changes = running.clone();
        let working = async {
            // The key was validated with the configuration.
            if let Some((_, bucket, key)) = &wanted
                && let Ok(key) = key.parse::<PublicKey>()
            {
                let nodes = watch::Sender::new(Nodes::default());
                let leadership = watch::Sender::new(None);
                let triggers =
                    Triggers { running: changes.clone(), nodes: nodes.subscribe(), leadership: leadership.subscribe() };
                tokio::join!(
                    nodes::follow(&machine.paths, &nodes),
                    follow_leadership(&machine, &changes, &leadership),
                    keep_current(&machine, bucket, &key, triggers),
                );
            }
            std::future::pending::<()>().await;
        };
        let changed = async {
            let is_sender_gone = running.wait_for(|new| settings_of(new) != wanted).await.is_err();
            if is_sender_gone {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = working => {}
            () = changed => {}
        }
    }
}

/// The changes that call for a pass at once, and for further passes soon afterwards.
struct Triggers {
    running: watch::Receiver<Arc<Running>>,
    nodes: watch::Receiver<Nodes>,
    leadership: watch::Receiver<Option<bool>>,
}

async fn keep_current(machine: &Machine, bucket: &Bucket, key: &PublicKey, mut triggers: Triggers) {
    let mut job = Job::new(machine, bucket, key);
    let mut interval = INTERVAL;
    let mut snapshots = machine.reports.snapshots.subscribe();
    let destination = Destination::Bucket(bucket).to_string();
    loop {
        let running = triggers.running.borrow_and_update().clone();
        triggers.nodes.mark_unchanged();
        triggers.leadership.mark_unchanged();
        let last_snapshot = snapshots.borrow().get(&destination).and_then(|status| status.newest);
        let machines = job.pass(&running).await;
        sleep(PAUSE_PER_MACHINE.saturating_mul(u32::try_from(machines).unwrap_or(u32::MAX))).await;
        let new_snapshot = async {
            let _ = snapshots.wait_for(|all| all.get(&destination).is_some_and(|it| it.newest > last_snapshot)).await;
        };
        let delay = interval.next_delay();
        tokio::select! {
            Ok(()) = triggers.running.changed() => interval.reset(),
            Ok(()) = triggers.nodes.changed() => interval.reset(),
            Ok(()) = triggers.leadership.changed() => interval.reset(),
            () = new_snapshot => {}
            () = sleep(delay) => {}
        }
    }
}

/// Polls the store, which has no event for a change of its leader.
async fn follow_leadership(
    machine: &Machine,
    running: &watch::Receiver<Arc<Running>>,
    leadership: &watch::Sender<Option<bool>>,
) {
    loop {
        let current = running.borrow().clone();
        let new = is_leader(machine, &current).await;
        leadership.send_if_modified(|old| std::mem::replace(old, new) != new);
        sleep(LEADER_INTERVAL).await;
    }
}

/// Returns `None` if this machine's member of the store does not answer, or has no quorum.
async fn is_leader(machine: &Machine, running: &Running) -> Option<bool> {
    with_timeout(current_member(machine, running)).await.ok().map(|(_, is_leader)| is_leader)
}
