//! store: the cluster store's members, their state, and its snapshots.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use machine_api::v1::{
    Data, StoreAlarmsRequest, StoreMember, StoreMoveLeaderRequest, StoreRemoveMemberRequest, StoreRequest,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::create_secret;
use crate::Global;
use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::output::{self, Output};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Store {
    /// List the members of the store
    Members {
        #[command(flatten)]
        output: Output,
    },
    /// Remove a member whose machine is gone, and delete its Node
    RemoveMember {
        /// Name or ID of the member, as shown by `members`
        member: String,
    },
    /// Show the status of each member
    Status {
        #[command(flatten)]
        output: Output,
    },
    /// Save a snapshot of the store to a file
    Snapshot {
        /// Path to write to; must not exist
        file: PathBuf,
    },
    /// Restore the store from a snapshot, with this machine as its only member
    Restore {
        /// Path to the snapshot file
        file: PathBuf,
    },
    /// Defragment the store to reclaim disk space
    Defrag,
    /// List or disarm active alarms
    Alarm {
        #[arg(value_enum, default_value = "list")]
        action: Alarm,
        #[command(flatten)]
        output: Output,
    },
    /// Transfer leadership to another member; must be sent to the current leader
    MoveLeader {
        /// ID of the new leader, as shown by `members`
        #[arg(value_parser = id)]
        to: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Alarm {
    List,
    Disarm,
}

fn id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| format!("{text:?} is not a hexadecimal member ID"))
}

pub(crate) async fn run(args: Store, global: &Global) -> anyhow::Result<()> {
    match args {
        Store::Members { output } => members(output, global).await,
        Store::RemoveMember { member } => {
            let mut client = connect::control_plane(global).await?;
            let removed = client.store_remove_member(StoreRemoveMemberRequest { member }).await?.into_inner();
            println!("removed member {:x} at {}", removed.id, removed.peer_urls.join(","));
            Ok(())
        }
        Store::Status { output } => status(output, global).await,
        Store::Snapshot { file } => snapshot(&file, global).await,
        Store::Restore { file } => restore(&file, global).await,
        Store::Defrag => {
            let work = async |node: &str, mut client: Client| {
                client.store_defragment(StoreRequest {}).await?;
                println!("{node}: defragmented");
                Ok(())
            };
            Machines::of_control_plane(global)?.each(work).await.1
        }
        Store::Alarm { action, output } => {
            let mut client = connect::control_plane(global).await?;
            let request = StoreAlarmsRequest { clear: action == Alarm::Disarm };
            let alarms = client.store_alarms(request).await?.into_inner().alarms;
            let rows: Vec<_> = alarms.iter().map(|alarm| alarm.splitn(2, ' ').map(str::to_owned).collect()).collect();
            output::print(output, &["ID", "ALARM"], &rows)
        }
        Store::MoveLeader { to } => {
            connect::control_plane(global).await?.store_move_leader(StoreMoveLeaderRequest { to }).await?;
            println!("leadership transferred to {to:x}");
            Ok(())
        }
    }
}

fn member_row(member: StoreMember) -> Vec<String> {
    let name = if member.name.is_empty() { "(not started)".to_owned() } else { member.name };
    let votes = if member.learner { "no" } else { "yes" };
    let healthy = if member.healthy { "yes" } else { "no" };
    let (peer_urls, client_urls) = (member.peer_urls.join(","), member.client_urls.join(","));
    vec![format!("{:x}", member.id), name, votes.into(), healthy.into(), peer_urls, client_urls]
}

async fn members(output: Output, global: &Global) -> anyhow::Result<()> {
    let list = connect::control_plane(global).await?.store_members(StoreRequest {}).await?.into_inner().members;
    let rows: Vec<_> = list.into_iter().map(member_row).collect();
    output::print(output, &["ID", "NAME", "VOTES", "HEALTHY", "PEER URLS", "CLIENT URLS"], &rows)
}

async fn status(output: Output, global: &Global) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    let work = async |_: &str, mut client: Client| Ok(client.store_status(StoreRequest {}).await?.into_inner());
    let (members, outcome) = Machines::of_control_plane(global)?.each(work).await;
    for (node, s) in members {
        let role = if s.learner {
            "learner"
        } else if s.leader == s.id {
            "leader"
        } else {
            "follower"
        };
        let numbers = [s.term, s.applied_index].map(|number| number.to_string());
        let [term, index] = numbers;
        let (revision, size) = (s.revision.to_string(), s.size_bytes.to_string());
        rows.push(vec![node, format!("{:x}", s.id), role.into(), term, index, revision, size, s.errors.join("; ")]);
    }
    let heading = ["NODE", "ID", "ROLE", "TERM", "APPLIED INDEX", "REVISION", "SIZE BYTES", "ERRORS"];
    output::print(output, &heading, &rows)?;
    outcome
}

async fn snapshot(file: &Path, global: &Global) -> anyhow::Result<()> {
    let name = || file.display().to_string();
    let mut chunks = connect::control_plane(global).await?.store_snapshot(StoreRequest {}).await?.into_inner();
    // Use a temporary name until the download is complete.
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    anyhow::ensure!(!file.exists(), "{} already exists", file.display());
    let mut out = tokio::fs::File::from_std(create_secret(&part).with_context(name)?);
    while let Some(chunk) = chunks.message().await? {
        out.write_all(&chunk.bytes).await.with_context(name)?;
    }
    out.sync_all().await.with_context(name)?;
    tokio::fs::rename(&part, file).await.with_context(name)?;
    println!("{}", file.display());
    Ok(())
}

async fn restore(file: &Path, global: &Global) -> anyhow::Result<()> {
    let client = Machines::of_control_plane(global)?.one().await?;
    let source = tokio::fs::File::open(file).await.with_context(|| file.display().to_string())?;
    println!("{}", send(client, source).await?);
    Ok(())
}

async fn send(mut client: Client, mut source: tokio::fs::File) -> anyhow::Result<String> {
    let (sender, receiver) = mpsc::channel(4);
    let feeding = async move {
        loop {
            let mut bytes = vec![0; machine_api::CHUNK];
            let n = source.read(&mut bytes).await?;
            bytes.truncate(n);
            // A closed channel means that the RPC has failed; its error has the reason.
            if n == 0 || sender.send(Data { bytes }).await.is_err() {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    let (fed, response) = tokio::join!(feeding, client.store_restore(ReceiverStream::new(receiver)));
    let message = response?.into_inner().message;
    fed?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_named_by_their_ids_in_hexadecimal() {
        let row = member_row(StoreMember { id: 0xbeef, learner: true, ..StoreMember::default() });
        assert_eq!(row[..3], ["beef", "(not started)", "no"]);
        assert_eq!(id(&row[0]), Ok(0xbeef));
        assert!(id("m0").is_err());
    }
}
