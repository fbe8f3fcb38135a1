//! The cluster store: the etcd v3 gRPC API over openraft and RocksDB, compatible with etcd's clients.
//!
//! Owns the data directory and everything in it. Must never know of Kubernetes, acknowledge a change before it is
//! durable on a quorum, serve a corrupt record, or continue after a failed write or sync.
//!
//! Start reading at [`run`], then [`member`] (the parts of a member), [`raft`] (how a write is replicated) and [`mvcc`]
//! (what a write does). Byte layouts are in [`schema`] and [`wal`] only. Communication between members is in
//! [`raft::transport`], changes of the membership in [`raft::membership`], and snapshots for members that are far
//! behind in [`raft::transfer`]. `offline` has the commands for snapshot files, `corruption` the comparison of the
//! members' data.

mod auth;
mod command;
mod compactor;
mod config;
mod corruption;
mod engine;
mod error;
mod lease;
mod member;
mod metrics;
mod mvcc;
mod offline;
mod permissions;
mod raft;
pub mod schema;
mod server;
mod snapshot;
mod space;
mod wal;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use component_flags::{CommandLine, STORE};
use daemon::task;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use config::Config;
use member::{Member, ShutdownHandle};
use raft::writer::Fatal;
use server::Server;

pub use raft::writer::Faults;

/// Runs one member until `shutdown` or a fatal failure.
///
/// # Errors
/// Invalid flags, corrupt data, a failed disk, or an address that cannot be listened on.
pub fn run(args: Vec<String>, shutdown: daemon::Shutdown) -> daemon::Running {
    run_on(args, shutdown, Faults::default())
}

/// Does the same as [`run`] with a disk whose failures tests can trigger.
///
/// # Errors
/// The same as for [`run`].
pub fn run_on(args: Vec<String>, shutdown: daemon::Shutdown, faults: Faults) -> daemon::Running {
    Box::pin(run_member(args, shutdown, faults))
}

async fn run_member(args: Vec<String>, shutdown: daemon::Shutdown, faults: Faults) -> daemon::Outcome {
    if args.get(1).is_some_and(|first| first == "snapshot") {
        let command = offline::Offline::try_parse_from(args)?;
        return Ok(daemon::task::blocking(move || offline::run(command)).await?);
    }
    let config = Config::try_parse_from(CommandLine::new(STORE, args)?.args)?;
    if config.check_config {
        return Ok(config.validate()?);
    }
    let config = config.with_join_file()?;
    config.validate()?;
    let fatal = Fatal::new();
    space::release_ballast(&config.data_dir);
    let (member, closing) = Member::open(config, fatal.clone(), faults).await?;
    space::hold_ballast(&member.config.data_dir);
    let consensus = member.consensus.clone();
    let (stop, stopped) = daemon::Shutdown::pair();
    let mut serving = std::pin::pin!(serve(member, closing.core(), stopped));
    let failed = tokio::select! {
        reason = fatal.wait() => Some(reason),
        () = async move {
            shutdown.wait().await;
            consensus.hand_over().await;
        } => None,
        outcome = serving.as_mut() => {
            task::begin_shutdown();
            close(closing).await;
            return outcome;
        }
    };
    task::begin_shutdown();
    // Connections must end in both cases, since each of them keeps the database open.
    stop.trigger();
    let outcome = serving.await;
    close(closing).await;
    failed.map_or(outcome, |reason| Err(reason.into()))
}

/// Time to close a member before the process aborts.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

async fn close(closing: ShutdownHandle) {
    if tokio::time::timeout(CLOSE_TIMEOUT, closing.close()).await.is_err() {
        tracing::error!("timed out closing the member; aborting");
        // A regular exit would wait for the same threads in RocksDB's exit handlers, without a limit.
        std::process::abort();
    }
}

/// Serves other members and, once this one has joined the cluster, clients, until `shutdown`.
async fn serve(member: Arc<Member>, core: Handle, shutdown: daemon::Shutdown) -> daemon::Outcome {
    let retention = member.config.retention()?;
    let mut tasks = JoinSet::new();
    let server = Server::for_peers(member.clone(), shutdown.clone());
    for url in member.config.peer_listeners() {
        // Most messages of other members are for consensus. On its thread they cause no context switch.
        tasks.spawn_on(task::finite("peer server", server.clone().serve(url)), &core);
    }
    drop(server);
    tokio::select! {
        () = shutdown.wait() => return Ok(()),
        failed = failure(&mut tasks) => return failed,
        joined = member.join() => joined?,
    }
    tracing::info!(
        member = %format!("{:x}", member.identity.member),
        cluster = %format!("{:x}", member.identity.cluster),
        revision = member.state.mvcc.revision(),
        "member is ready"
    );
    let server = Server::for_clients(member.clone(), shutdown.clone());
    for url in &member.config.listen_client_urls {
        tasks.spawn(task::finite("client server", server.clone().serve(url.clone())));
    }
    drop(server);
    for url in &member.config.listen_metrics_urls {
        tasks.spawn(task::finite(
            "metrics server",
            Server::for_monitors(member.clone(), shutdown.clone()).serve(url.clone()),
        ));
    }
    let compact = compactor::run(member.clone(), retention, shutdown.clone());
    let lead = task::lasting("leases", member.clone().lead(shutdown.clone()));
    let compare = corruption::run(member, shutdown);
    tasks.spawn(task::finite("maintenance", async move {
        futures_util::future::join3(lead, compare, compact).await;
        Ok(())
    }));
    finish(&mut tasks).await
}

/// Resolves when a task fails; pending forever if none does.
async fn failure(tasks: &mut JoinSet<daemon::Outcome>) -> daemon::Outcome {
    match tasks.join_next().await {
        Some(ended) => ended?,
        None => std::future::pending().await,
    }
}

/// Waits for all tasks and returns the first failure.
async fn finish(tasks: &mut JoinSet<daemon::Outcome>) -> daemon::Outcome {
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}
