//! `cortenctl store` manages the store, which is Corten's implementation of etcd: its members, status, alarms and
//! snapshots. The subcommands correspond to those of etcdctl.

mod changed_volumes;
pub(super) mod restore;
pub(super) mod snapshots;

use std::path::PathBuf;

use anyhow::Context as _;
use machine_api::v1::{
    StoreAlarmsRequest, StoreMember, StoreMoveLeaderRequest, StoreRemoveMemberRequest, StoreRequest,
};

use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::output::{self, Output};
use crate::{Global, confirm};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Store {
    /// List the members of the store
    Members {
        #[command(flatten)]
        output: Output,
    },
    /// Remove the member of a control plane node that is permanently gone, and delete its Node
    #[command(after_help = crate::help::examples(&["store remove-member cp-3"]))]
    RemoveMember {
        /// Name or ID of the member, as shown by `store members`
        member: String,
    },
    /// Show the status of each member
    Status {
        #[command(flatten)]
        output: Output,
    },
    /// Save a snapshot of the store to a local file
    #[command(after_help = crate::help::examples(&["store snapshot cluster.snapshot"]))]
    Snapshot {
        /// Path of the file to write, which must not exist
        file: PathBuf,
    },
    /// Save a snapshot of the store to the configured directory and S3 bucket now
    ///
    /// One control plane node writes the snapshot to the destinations in `cluster.snapshots`. The snapshot counts
    /// toward the retention, like a scheduled one. The command fails if any destination fails.
    #[command(after_help = crate::help::examples(&["store backup", "store backup -n 192.0.2.10"]))]
    Backup,
    /// List the scheduled snapshots, and the previous data that each restore has kept
    Backups {
        #[command(flatten)]
        output: Output,
    },
    /// Download a scheduled snapshot, which works even while the store is down
    Fetch {
        /// Name of the snapshot, as shown by `store backups` [default: the machine's newest snapshot]
        name: Option<String>,
        /// Path of the file to write, which must not exist [default: the snapshot's name]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Restore the store from a snapshot, with the selected machine as its only member
    ///
    /// All Kubernetes objects are replaced with those in the snapshot, and pods that are not in the snapshot are
    /// stopped. The previous data is kept for `cortenctl store undo-restore`. Snapshots taken by etcd cannot be
    /// restored, because their format differs.
    #[command(after_help = crate::help::examples(&["store restore cluster.snapshot -n 192.0.2.10"]))]
    Restore {
        /// Path to the snapshot file
        file: PathBuf,
        /// Accept a snapshot of another cluster, or one whose encryption keys the machine does not have
        #[arg(long)]
        force: bool,
    },
    /// Return to the data that a restore replaced, with the selected machine as the only member
    UndoRestore {
        /// Name of the replaced data, as shown by `store backups` [default: the data that the last restore replaced]
        name: Option<String>,
    },
    /// Defragment the store to reclaim disk space
    Defrag,
    /// List or disarm the store's active alarms
    Alarm {
        /// What to do with the alarms
        #[arg(value_enum, default_value = "list")]
        action: Alarm,
        #[command(flatten)]
        output: Output,
    },
    /// Transfer the store's leadership to another member. Name the current leader with -n
    MoveLeader {
        /// Hexadecimal ID of the new leader, as shown by `store members`
        #[arg(value_parser = parse_member_id, value_name = "ID")]
        to: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Alarm {
    /// List the active alarms
    List,
    /// Clear the active alarms
    Disarm,
}

fn parse_member_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| format!("{text:?} is not a hexadecimal member ID"))
}

pub(crate) async fn run(args: Store, global: &Global) -> anyhow::Result<()> {
    match args {
        Store::Members { output } => members(output, global).await,
        Store::RemoveMember { member } => remove_member(&member, global).await,
        Store::Status { output } => status(output, global).await,
        Store::Snapshot { file } => snapshots::take(&file, global).await,
        Store::Backup => snapshots::back_up(global).await,
        Store::Backups { output } => snapshots::list(output, global).await,
        Store::Fetch { name, output } => snapshots::fetch(name.as_deref(), output, global).await,
        Store::Restore { file, force } => restore::from_snapshot(&file, force, global).await,
        Store::UndoRestore { name } => restore::undo(name.as_deref(), global).await,
        Store::Defrag => {
            let work = async |node: &str, mut client: Client| {
                client.store_defragment(StoreRequest {}).await?;
                println!("{node}: defragmented");
                Ok(())
            };
            Machines::of_control_plane(global)?.run_sequentially(work).await.outcome()
        }
        Store::Alarm { action, output } => {
            let mut client = connect::control_plane(global).await?;
            let request = StoreAlarmsRequest { clear: action == Alarm::Disarm };
            let alarms = client.store_alarms(request).await?.into_inner().alarms;
            // Each alarm is a member ID and the alarm's name, separated by a space.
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

/// Formats a member for the table that [`members`] prints. A learner is a member that does not vote yet.
fn member_row(member: StoreMember) -> Vec<String> {
    let name = if member.name.is_empty() { "(not started)".to_owned() } else { member.name };
    let votes = if member.learner { "no" } else { "yes" };
    let healthy = if member.healthy { "yes" } else { "no" };
    let peer_urls = member.peer_urls.join(",");
    let client_urls = member.client_urls.join(",");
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
    let (members, outcome) = Machines::of_control_plane(global)?.run_sequentially(work).await.split();
    for (node, status) in members {
        let role = if status.learner {
            "learner"
        } else if status.leader == status.id {
            "leader"
        } else {
            "follower"
        };
        let term = status.term.to_string();
        let index = status.applied_index.to_string();
        let revision = status.revision.to_string();
        let size = status.size_bytes.to_string();
        rows.push(vec![
            node,
            format!("{:x}", status.id),
            role.into(),
            term,
            index,
            revision,
            size,
            status.errors.join("; "),
        ]);
    }
    let heading = ["NODE", "ID", "ROLE", "TERM", "APPLIED INDEX", "REVISION", "SIZE BYTES", "ERRORS"];
    output::print(output, &heading, &rows)?;
    outcome
}

/// Removes the member whose ID or name is `text`, after asking for confirmation. The request always names the ID, so
/// the machine removes exactly the member that the user has confirmed.
async fn remove_member(text: &str, global: &Global) -> anyhow::Result<()> {
    let mut client = connect::control_plane(global).await?;
    let members = client.store_members(StoreRequest {}).await?.into_inner().members;
    let by_id = members.iter().find(|member| format!("{:x}", member.id) == text);
    // A member that has not started has an empty name, which an empty argument must not match.
    let member = by_id.or_else(|| members.iter().find(|member| !text.is_empty() && member.name == text));
    let member = member.with_context(|| format!("the store has no member {text:?}: see cortenctl store members"))?;
    let id = format!("{:x}", member.id);
    let state = if member.healthy { "is running and healthy" } else { "is not healthy" };
    let action =
        format!("remove and block {} (member {id}, which {state}) until it is reset, and delete its Node", member.name);
    confirm::ask_in_cluster(global, &action)?;
    let removed = client.store_remove_member(StoreRemoveMemberRequest { member: id }).await?.into_inner();
    println!("removed member {:x} at {}", removed.id, removed.peer_urls.join(","));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_named_by_their_ids_in_hexadecimal() {
        let row = member_row(StoreMember { id: 0xbeef, learner: true, ..StoreMember::default() });
        // The first three columns are ID, NAME and VOTES.
        assert_eq!(row[..3], ["beef", "(not started)", "no"]);
        assert_eq!(parse_member_id(&row[0]), Ok(0xbeef));
        assert!(parse_member_id("m0").is_err());
    }
}
