//! The users whose credentials for the machine API are revoked.
//!
//! The set of names only grows, so copies merge without clocks or a quorum. Each machine keeps a copy on its STATE
//! partition, and adds the names that the control-plane machines stream to it. Names from workers are never accepted,
//! because a worker could lock everyone out. After a start, a machine admits only administrators until it has
//! learned the names that were revoked while it was down.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::fs::WriteOptions;
use daemon::{Failure, Shutdown};
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use machine_api::v1::{RevocationsRequest, RevocationsResponse};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::host::blocking::{STATE_WRITES, uncancellable};
use crate::host::files::{self, FileError};
use crate::identity::discovery;
use crate::machine::{Machine, MemberState, RevocationSync};

/// The file with the revoked names, one per line.
pub(crate) const FILE: &str = "/var/lib/corten/revoked";
/// The longest time for which users' API calls wait after a start, while the machine asks for missed revocations.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the list of control-plane machines is checked for changes, since not every change causes an event.
const PEERS_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

pub(crate) fn load(machine: &Machine) {
    match std::fs::read_to_string(machine.paths.at(FILE)) {
        Ok(text) => machine.revoked.send_modify(|names| names.extend(text.lines().map(str::to_owned))),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => machine.console_warn(&format!("revoked credentials may be accepted: {FILE}: {error}")),
    }
}

/// Revokes names at once, and then stores them. If they cannot be stored, they stay revoked until machined stops.
pub(crate) async fn add(machine: &Machine, more: impl IntoIterator<Item = String>) -> Result<(), FileError> {
    machine.revoked.send_modify(|names| names.extend(more));
    let revoked = machine.revoked.subscribe();
    let path = machine.paths.at(FILE);
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    let store = move || {
        // The job reads the latest set, so that concurrent calls cannot overwrite the file with an outdated set.
        let text: String = revoked.borrow().iter().flat_map(|name| [name.as_str(), "\n"]).collect();
        files::replace(&path, text.as_bytes(), WriteOptions::PRIVATE.durable())
    };
    uncancellable(STATE_WRITES.run(store)).await
}

/// Returns the future that streams revocations from the other control-plane machines. Users' API calls wait for the
/// future to catch up from the moment this function is called, even if the future has not been spawned yet.
pub(crate) fn follow(
    machine: Arc<Machine>,
    peers: impl Fn() -> BTreeSet<String>,
    shutdown: Shutdown,
) -> impl Future<Output = ()> {
    machine.revocation_sync.send_replace(RevocationSync::CatchingUp);
    async move {
        tokio::select! {
            () = shutdown.wait() => {}
            () = follow_all(&machine, peers) => {}
        }
        machine.revocation_sync.send_replace(RevocationSync::Stopped);
    }
}

async fn follow_all(machine: &Machine, peers: impl Fn() -> BTreeSet<String>) {
    let mut backoff = RETRY;
    while !catch_up(machine, &peers()).await {
        let previous = machine.revocation_sync.send_replace(RevocationSync::Stale);
        if previous != RevocationSync::Stale {
            tracing::info!("only administrators are admitted until the control plane has sent its revocations");
        }
        sleep(backoff.next_delay()).await;
    }
    machine.revocation_sync.send_replace(RevocationSync::Current);
    let mut api_servers = machine.membership.api_servers.subscribe();
    loop {
        let hosts = peers();
        let streams = join_all(hosts.iter().map(|host| follow_one(machine, host)));
        let discovered = async {
            while peers() == hosts {
                // `changed` cannot fail, because the channel's sender lives as long as the machine.
                let _ = timeout(PEERS_INTERVAL, api_servers.changed()).await;
            }
        };
        tokio::select! {
            // Without hosts, `streams` ends at once. `pending` keeps that from becoming a busy loop.
            _ = join(streams, std::future::pending::<()>()) => {}
            () = discovered => {}
        }
    }
}

/// Asks all hosts for their revocations, and returns true if this machine cannot have missed any now.
///
/// The machine has caught up if one of these conditions holds:
///
/// - A host that is up to date itself has answered.
/// - All hosts have answered.
/// - This machine is part of a quorum of the store (Corten's etcd). This condition is needed because some hosts may be
///   gone for good.
async fn catch_up(machine: &Machine, hosts: &BTreeSet<String>) -> bool {
    let has_quorum = *machine.membership.state.borrow() == MemberState::Member;
    let ask = |host| timeout(CATCH_UP_TIMEOUT, subscribe(machine, host));
    let mut answers = hosts.iter().map(String::as_str).map(ask).collect::<FuturesUnordered<_>>();
    let mut have_all_answered = true;
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Ok(Subscription { is_stale: false, .. })) => return true,
            // The host has answered, but may have missed revocations itself.
            Ok(Ok(_)) => {}
            _ => have_all_answered = false,
        }
    }
    have_all_answered || has_quorum
}

async fn follow_one(machine: &Machine, host: &str) {
    let mut backoff = RETRY;
    loop {
        match subscribe(machine, host).await {
            Ok(Subscription { mut stream, .. }) => {
                backoff.reset();
                while let Ok(Some(update)) = stream.message().await {
                    learn(machine, update).await;
                }
            }
            Err(error) => tracing::debug!("revocations of {host}: {}", daemon::chain(&*error)),
        }
        sleep(backoff.next_delay()).await;
    }
}

struct Subscription {
    stream: Streaming<RevocationsResponse>,
    /// True if the other machine may have missed revocations itself.
    is_stale: bool,
}

/// Opens a machine's stream and applies its first message.
async fn subscribe(machine: &Machine, host: &str) -> Result<Subscription, Failure> {
    let mut client = discovery::connect(&machine.paths, host).await?;
    let mut stream = client.revocations(RevocationsRequest {}).await?.into_inner();
    let first = stream.message().await?.ok_or("its stream has ended")?;
    let is_stale = first.is_stale;
    learn(machine, first).await;
    Ok(Subscription { stream, is_stale })
}

async fn learn(machine: &Machine, update: RevocationsResponse) {
    let names = BTreeSet::from_iter(update.users);
    let new: Vec<String> = names.difference(&machine.revoked.borrow()).cloned().collect();
    // Machines follow each other, so announcing an unchanged set would cause an endless loop.
    if new.is_empty() {
        return;
    }
    tracing::info!("the credentials of {new:?} are revoked");
    if let Err(error) = add(machine, new).await {
        machine.console_warn(&format!("failed to store a revocation: {error}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn revocations_are_merged_and_outlast_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::new(dir.path().to_owned());
        add(&machine, ["jane".to_owned()]).await.unwrap();
        let update = || RevocationsResponse { users: vec!["Joe Doe".to_owned()], is_stale: false };
        learn(&machine, update()).await;
        // Learning the same name again must not notify the subscribers.
        let changes = machine.revoked.subscribe();
        learn(&machine, update()).await;
        assert!(!changes.has_changed().unwrap());
        let restarted = Machine::new(dir.path().to_owned());
        load(&restarted);
        assert_eq!(*restarted.revoked.borrow(), BTreeSet::from(["Joe Doe", "jane"].map(str::to_owned)));
    }

    #[tokio::test]
    async fn catching_up_without_an_answer_succeeds_only_with_a_quorum() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::new(dir.path().to_owned());
        // Nothing listens on this port.
        let silent = BTreeSet::from(["127.0.0.1:1".to_owned()]);
        // Without any hosts, there is nothing to miss.
        assert!(catch_up(&machine, &BTreeSet::new()).await);
        assert!(!catch_up(&machine, &silent).await);
        machine.membership.state.send_replace(MemberState::Member);
        assert!(catch_up(&machine, &silent).await);
    }
}
