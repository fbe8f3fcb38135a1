//! The people whose credentials for the machine API are revoked.
//!
//! The set of names only grows, so copies merge without clocks or a quorum. Each machine keeps one on STATE and adds
//! what the control-plane machines stream to it. It never listens to a worker, which could lock everyone out.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::{Failure, Shutdown};
use futures_util::future::{join, join_all, select_ok};
use machine_api::v1::{RevocationsRequest, RevocationsResponse};
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::apply::Applier;
use crate::converge::Running;
use crate::credentials::{MACHINE_CA, MACHINE_CRT, MACHINE_KEY};
use crate::discovery;
use crate::files::{self, FileError};
use crate::machine::{Following, Machine};

/// One name per line.
const FILE: &str = "/var/lib/corten/revoked";
/// The longest time for which people's calls wait at a start, while the machine asks what it has missed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which the streams are opened anew, which replaces those to machines that have vanished or left.
const STREAM_LIFETIME: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

pub(crate) fn load(machine: &Machine) {
    match std::fs::read_to_string(machine.paths.at(FILE)) {
        Ok(text) => machine.revoked.send_modify(|names| names.extend(text.lines().map(str::to_owned))),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => machine.console_warn(&format!("revoked credentials may be accepted: {FILE}: {error}")),
    }
}

/// Revokes names. If they cannot be stored, they stay revoked until machined stops.
pub(crate) fn add(machine: &Machine, more: impl IntoIterator<Item = String>) -> Result<(), FileError> {
    let mut stored = Ok(());
    // Written under the channel's lock, so that an older set cannot replace a newer one.
    machine.revoked.send_modify(|names| {
        names.extend(more);
        let text: String = names.iter().flat_map(|name| [name.as_str(), "\n"]).collect();
        stored = files::replace(&machine.paths.at(FILE), text.as_bytes(), true, true);
    });
    stored
}

/// Starts following the other control-plane machines.
pub(crate) fn follow(machine: Arc<Machine>, applier: Arc<Applier>, shutdown: Shutdown) {
    machine.following.send_replace(Following::CatchingUp);
    tokio::spawn(async move {
        tokio::select! {
            () = shutdown.wait() => {}
            () = follow_all(&machine, &applier) => {}
        }
        machine.following.send_replace(Following::Stopped);
    });
}

/// Lists the hosts that may be other control-plane machines.
fn sources(machine: &Machine, running: &Running) -> BTreeSet<String> {
    let is_own = |ip: IpAddr| ip.is_loopback() || running.node.addresses.contains(&ip);
    let remembered = discovery::remembered(&machine.paths).into_iter().map(|ip| ip.to_string());
    let hosts = remembered.chain([running.config.cluster.endpoint.host.clone()]);
    hosts.filter(|host| !host.parse().is_ok_and(is_own)).collect()
}

async fn follow_all(machine: &Machine, applier: &Applier) {
    let sources = || sources(machine, &applier.running());
    let first = sources();
    if !first.is_empty() {
        // One answer is enough, since the others may be gone for good.
        let _ = timeout(CATCH_UP_TIMEOUT, select_ok(first.iter().map(|host| Box::pin(subscribe(machine, host))))).await;
    }
    machine.following.send_replace(Following::Current);
    let mut api_servers = machine.membership.api_servers.subscribe();
    loop {
        let hosts = sources();
        let streams = join_all(hosts.iter().map(|host| timeout(STREAM_LIFETIME, follow_one(machine, host))));
        let discovered = async { while api_servers.changed().await.is_ok() && sources() == hosts {} };
        tokio::select! {
            _ = join(streams, sleep(STREAM_LIFETIME)) => {}
            () = discovered => {}
        }
    }
}

async fn follow_one(machine: &Machine, host: &str) {
    let mut backoff = RETRY;
    loop {
        match subscribe(machine, host).await {
            Ok(mut stream) => {
                while let Ok(Some(update)) = stream.message().await {
                    learn(machine, update);
                }
            }
            Err(error) => tracing::debug!("revocations of {host}: {}", daemon::chain(&*error)),
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Opens a machine's stream and applies its first message.
async fn subscribe(machine: &Machine, host: &str) -> Result<Streaming<RevocationsResponse>, Failure> {
    let [ca, cert, key] = [MACHINE_CA, MACHINE_CRT, MACHINE_KEY].map(|path| machine.paths.at(path));
    let tls = daemon::tls::client_config(&ca, Some((&cert, &key)))?;
    let mut client = machine_client::open_as(host, Some(discovery::CONTROL_PLANE_NAME), (*tls).clone()).await?;
    let mut stream = client.revocations(RevocationsRequest {}).await?.into_inner();
    learn(machine, stream.message().await?.unwrap_or_default());
    Ok(stream)
}

fn learn(machine: &Machine, update: RevocationsResponse) {
    let names = BTreeSet::from_iter(update.users);
    let new: Vec<String> = names.difference(&machine.revoked.borrow()).cloned().collect();
    // Machines follow each other, so announcing a set that has not grown would never end.
    if new.is_empty() {
        return;
    }
    tracing::info!("the credentials of {new:?} are revoked");
    if let Err(error) = add(machine, new) {
        machine.console_warn(&format!("failed to store a revocation: {error}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocations_are_merged_and_outlast_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::new(dir.path().to_owned());
        add(&machine, ["jane".to_owned()]).unwrap();
        let update = || RevocationsResponse { users: vec!["Joe Doe".to_owned()] };
        learn(&machine, update());
        let changes = machine.revoked.subscribe();
        learn(&machine, update());
        assert!(!changes.has_changed().unwrap());
        let restarted = Machine::new(dir.path().to_owned());
        load(&restarted);
        assert_eq!(*restarted.revoked.borrow(), BTreeSet::from(["Joe Doe", "jane"].map(str::to_owned)));
    }
}
