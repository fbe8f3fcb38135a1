//! The changes to the membership of the store (Corten's etcd) that an administrator requests: bootstrapping the
//! cluster, removing a member, and leaving before a reset.
//!
//! Each change holds the lock `membership.changes`, and increments the counter in that lock to show other tasks that
//! their observations may be outdated. A *view* is what one member reports about the cluster.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use client::resource::NODES;
use client::{Client, DeleteParams};
use machine_api::v1::{ResetRequest, StoreMember};
use node_services::tenure::Tenure;
use tokio::time::timeout;
use tonic::Status;

use super::plan::{self, Cluster, MembershipError};
use super::{Discovered, RETRY, data, discover, internal, observe, peers, probe, publish, start, stop};
use crate::config::Running;
use crate::identity::tenure::Record;
use crate::machine::{Machine, MemberState, Paths};
use crate::subsystems::api_proxy::API_PORT;

/// The timeout for deleting a Node. It allows for an election, in case the removed member was the leader.
const DELETE_TIMEOUT: Duration = Duration::from_secs(15);

/// Founds the cluster on this machine, unless there is any sign that the cluster already exists.
///
/// # Errors
/// Fails if this machine has store data, or if the store cannot be started. Also fails if another machine runs the
/// cluster, is bootstrapping it, or is too busy to answer.
pub(crate) async fn bootstrap(machine: &Machine, running: &Running) -> Result<(), Status> {
    let mut changes = machine.membership.changes.lock().await;
    let member_state = machine.membership.state.borrow().clone();
    if let (MemberState::Joining(_) | MemberState::Removed, Some(reason)) =
        (&member_state, member_state.inactive_reason())
    {
        return Err(Status::failed_precondition(format!("the cluster already exists; {reason}")));
    }
    if data::QUEUE.run_with(&machine.paths, data::exists).await {
        return Err(MembershipError::AlreadyMember.into());
    }
    // This lock tells other machines about the bootstrap. It is taken before probing them, so that if two machines
    // bootstrap at once, at least one sees the other.
    let _bootstrapping = machine.membership.bootstrapping.write().await;
    probe::check_no_cluster(machine, running).await?;
    *changes += 1;
    data::QUEUE.run_with(&machine.paths, data::bootstrap).await.map_err(internal)?;
    machine.stages.done("bootstrap", "founded the cluster");
    start(machine, running).await
}

/// Lists the names of the store's members. Fails unless a quorum confirms the list.
pub(crate) async fn member_names(machine: Arc<Machine>, running: Arc<Running>) -> Result<Vec<String>, Status> {
    let cluster = cluster(&machine, &running).await?;
    if !cluster.has_quorum {
        return Err(MembershipError::NoQuorum.into());
    }
    Ok(cluster.members.into_iter().map(|member| member.name).collect())
}

/// Describes the cluster of this machine's member. Fails if the machine is not a member, or if no member answers.
pub(crate) async fn cluster(machine: &Machine, running: &Running) -> Result<Cluster, Status> {
    if let Some(reason) = machine.membership.state.borrow().inactive_reason() {
        return Err(Status::failed_precondition(reason));
    }
    let (record, views) = observe(machine, running).await;
    let cluster = record.and_then(|record| plan::cluster(&record, &views));
    cluster.ok_or_else(|| {
        let seconds = peers::ANSWER_TIMEOUT.as_secs();
        let advice = "check the machine's load, and see cortenctl logs store";
        Status::unavailable(format!("no member of the store answers within {seconds} s: {advice}"))
    })
}

/// Checks that a restore here would not split the cluster. Returns the revision that the restored store must exceed.
pub(crate) async fn check_restore(machine: &Machine, running: &Running) -> Result<i64, Status> {
    let (record, mut views) = observe(machine, running).await;
    let Discovered { mut hosts, .. } = discover(machine, running, record.as_ref()).await;
    views.extend(peers::survey(&machine.paths, &hosts).await);
    let revision = plan::check_restore(record.as_ref(), &views)?;
    hosts.extend(record.into_iter().flat_map(|record| record.peers));
    probe::check_no_store(&machine.paths, &plan::unanswered(&hosts, &views)).await?;
    Ok(revision)
}

/// Removes the member with this name or hexadecimal ID, and its Node.
///
/// # Errors
/// Fails if the member is unknown, if its removal is refused, or if its Node cannot be deleted afterwards.
pub(crate) async fn remove(machine: &Machine, running: &Running, member: &str) -> Result<StoreMember, Status> {
    let mut changes = machine.membership.changes.lock().await;
    *changes += 1;
    let cluster = cluster(machine, running).await?;
    let member = plan::find(&cluster, member)?;
    let via = remove_member(machine, &cluster, member).await?;
    delete_node(machine, &via, &member.name).await.map(|()| member.clone())
}

/// Takes a machine that is about to be reset out of the cluster. Does nothing if `destroy_cluster` is set.
///
/// # Errors
/// Fails if the machine is the last voter and `destroy_cluster` is not set, or if its member cannot be removed and
/// `force` is not set.
pub(crate) async fn leave(machine: &Machine, running: &Running, request: &ResetRequest) -> Result<(), Status> {
    let mut changes = machine.membership.changes.lock().await;
    *changes += 1;
    let has_no_member = |paths: &Paths| !data::exists(paths) || data::is_removed(paths);
    if request.destroy_cluster || data::QUEUE.run_with(&machine.paths, has_no_member).await {
        return Ok(());
    }
    // The state says `Removed` but the disk does not: an earlier `decommission` was cancelled, so finish it.
    if *machine.membership.state.borrow() == MemberState::Removed {
        return decommission(machine).await;
    }
    let cluster = cluster(machine, running).await;
    // The member has just been removed, and has not stopped yet.
    if cluster.as_ref().is_ok_and(plan::is_removed) {
        return decommission(machine).await;
    }
    let record = data::QUEUE.run_with(&machine.paths, data::record).await;
    if plan::is_last_voter(cluster.as_ref().ok(), record.as_ref()) {
        return Err(MembershipError::LastMember.into());
    }
    let left = async {
        let cluster = cluster?;
        if !cluster.has_quorum {
            return Err(MembershipError::NoQuorum.into());
        }
        remove_member(machine, &cluster, plan::find(&cluster, &format!("{:x}", cluster.own))?).await
    };
    // A failure to delete the Node only causes a warning. A failure to leave the store is an error, unless `force` is
    // set, which turns it into a warning.
    let failure = match left.await {
        Ok(via) => delete_node(machine, &via, &running.node.hostname).await.err(),
        Err(status) if request.force => Some(status),
        Err(status) => {
            let text = format!("this machine cannot leave the store (--force resets it anyway): {}", status.message());
            return Err(Status::new(status.code(), text));
        }
    };
    if let Some(status) = failure {
        machine.console_warn(&format!("leaving the cluster: {}", status.message()));
    }
    Ok(())
}

/// Removes a member, and returns the host of a remaining member.
async fn remove_member(machine: &Machine, cluster: &Cluster, member: &StoreMember) -> Result<String, Status> {
    let via = plan::check_removal(cluster, member)?;
    peers::remove(&machine.paths, &via, member.id).await?;
    if member.id == cluster.own {
        decommission(machine).await?;
    }
    Ok(via)
}

/// Stops the control plane permanently. The kubelet thereby loses its API server, and cannot register its Node again.
async fn decommission(machine: &Machine) -> Result<(), Status> {
    publish(machine, MemberState::Removed);
    stop(machine).await?;
    data::QUEUE.run_with(&machine.paths, data::mark_removed).await.map_err(internal)
}

/// Decommissions this machine after its member was removed through another machine.
pub(super) async fn notice_removal(
    machine: &Machine,
    running: &Running,
    cluster: Option<Cluster>,
) -> Result<(), Status> {
    let was_connected = *machine.membership.state.borrow() == MemberState::Member;
    decommission(machine).await?;
    // If the kubelet was connected until now, it may have registered the Node again, so the Node is deleted once more.
    // The Node stays if a new member has taken the same name.
    let name = &running.node.hostname;
    let members = cluster.unwrap_or_default().members;
    let via = members.iter().find(|member| member.healthy).and_then(peers::host);
    let is_name_reused = members.iter().any(|member| member.name == *name);
    match via {
        Some(via) if was_connected && !is_name_reused => delete_node(machine, &via, name).await,
        _ => Ok(()),
    }
}

/// Creates a client of the API server on another member's machine.
pub(super) fn api_client(paths: &Paths, host: &str) -> Result<Client, Status> {
    let server = SocketAddr::new(host.parse::<IpAddr>().map_err(internal)?, API_PORT);
    Client::for_server(&paths.at("/etc/kubernetes/machined.conf"), &format!("https://{server}")).map_err(internal)
}

/// Revokes a node's certificates and deletes its Node, through the API server on the machine `via`. A member that never
/// started has no name and no Node.
async fn delete_node(machine: &Machine, via: &str, name: &str) -> Result<(), Status> {
    if name.is_empty() {
        return Ok(());
    }
    let client = api_client(&machine.paths, via)?;
    let mut backoff = RETRY;
    let mut reason = "no answer".to_owned();
    // The `Tenure` records which machine holds the node name. `vacate` revokes that machine, and also all certificates
    // for the name that were issued up to the given time. That time is normally 0, which revokes none of them, because
    // a replacement machine may already have certificates for this name. If the name has no tenure, the old machine is
    // unknown, so all certificates up to now are revoked.
    let vacate = |tenure: &mut Tenure| tenure.vacate(if *tenure == Tenure::default() { pki::now() } else { 0 });
    let deleted = async {
        loop {
            let attempt = async {
                Record::get(&client, name).await?.change(&client, vacate).await?;
                client.delete(NODES, None, name, &DeleteParams::default()).await
            };
            match attempt.await {
                Err(error) if !error.is_not_found() => reason = error.to_string(),
                _ => return,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    let outcome = timeout(DELETE_TIMEOUT, deleted).await;
    let remains = format!("the member was removed, but its Node remains ({reason}): kubectl delete node {name}");
    outcome.map_err(|_| Status::unavailable(remains))
}
