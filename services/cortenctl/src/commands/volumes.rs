//! `cortenctl volumes` lists, backs up, restores and moves the volumes of the built-in storage driver.
//!
//! There are two sources for a list. A control plane reports the volumes that the Kubernetes API knows, with their
//! states. Each machine reports the volumes that are on its own disks, which also works while the API server is down.

use std::time::Duration;

use anyhow::{Context as _, bail};
use disk_layout::format_size;
use machine_api::v1::*;
use storage_api::{BackupId, DATA};
use tonic::{Code, Streaming};

use super::volume_backups;
use super::volume_binding::{self, Among};
use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::output::{self, Output, Rows, one_line, printable};
use crate::{Global, confirm, labels, listing};

pub(super) const HEADING: &[&str] =
    &["CLAIM", "NAME", "DISK", "FORMAT", "SIZE BYTES", "STATE", "LAST BACKUP", "MESSAGE"];
/// How long to wait for information that the command can do without.
const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const CLAIM: &str = "NAMESPACE/PVC";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Volumes {
    /// List the cluster's volumes or, with -n, the volumes on the disks of those machines
    List {
        #[command(flatten)]
        output: Output,
    },
    /// List the volume backups in the bucket, oldest first
    Backups {
        /// List only the backups of this namespace or PersistentVolumeClaim
        #[arg(value_name = "NAMESPACE[/PVC]")]
        of: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Back up the volume of a PersistentVolumeClaim now
    #[command(after_help = crate::help::examples(&["volumes backup shop/data"]))]
    Backup {
        /// Namespace and name of the PersistentVolumeClaim
        #[arg(value_name = CLAIM, value_parser = parse_claim)]
        claim: VolumeClaim,
    },
    /// Protect a backup from being deleted when it expires
    Pin {
        /// ID of the backup, as shown by `volumes backups`
        #[arg(value_name = "ID")]
        backup: BackupId,
    },
    /// Allow a pinned backup to expire again
    Unpin {
        /// ID of the backup, as shown by `volumes backups`
        #[arg(value_name = "ID")]
        backup: BackupId,
    },
    /// Restore a PersistentVolumeClaim from a backup
    ///
    /// The backup replaces the current content of the PVC. The PVC is created if it does not exist.
    #[command(after_help = crate::help::examples(&[
        "volumes restore shop/data",
        "volumes restore shop/data --as data-copy --to worker-2",
    ]))]
    Restore(Restore),
    /// Move the volume of a PersistentVolumeClaim to another node, by backing it up and restoring it
    #[command(after_help = crate::help::examples(&["volumes move shop/data --to worker-2"]))]
    Move {
        /// Namespace and name of the PersistentVolumeClaim
        #[arg(value_name = CLAIM, value_parser = parse_claim)]
        claim: VolumeClaim,
        /// Name of the Node to move the volume to
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Bind a PersistentVolumeClaim to a volume that is already on a disk, creating the PVC if it does not exist
    Bind {
        /// Namespace and name of the PersistentVolumeClaim
        #[arg(value_name = CLAIM, value_parser = parse_claim)]
        claim: VolumeClaim,
        /// Name of the volume, as shown by `volumes list`
        #[arg(long, value_name = "NAME")]
        volume: String,
        /// StorageClass of the PVC, if it has to be created [default: that of the volume's last PVC]
        #[arg(long, value_name = "NAME")]
        storage_class: Option<String>,
    },
    /// Recover the deleted volume of a PersistentVolumeClaim, creating the PVC if it does not exist
    Undelete {
        /// Namespace and name of the PersistentVolumeClaim
        #[arg(value_name = CLAIM, value_parser = parse_claim)]
        claim: VolumeClaim,
        /// Name of the volume, as shown by `volumes list -n NODE` [default: the PVC's only deleted volume]
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
        /// StorageClass of the PVC, if it has to be created [default: that of the volume's last PVC]
        #[arg(long, value_name = "NAME")]
        storage_class: Option<String>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Namespace and name of the PersistentVolumeClaim
    #[arg(value_name = CLAIM, value_parser = parse_claim)]
    claim: VolumeClaim,
    /// ID of the backup, as shown by `volumes backups` [default: the PVC's newest backup from this cluster]
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    /// Use the newest backup from this other cluster, as named by `volumes backups`
    #[arg(long, value_name = "CLUSTER", conflicts_with = "backup")]
    from_cluster: Option<String>,
    /// Name of the Node to restore the volume on [default: the Node of the PVC's volume, else that of its first pod]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// StorageClass of the PVC, if it has to be created [default: that of the PVC that was backed up]
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
    /// Restore into the PVC with this name instead, in the same namespace
    #[arg(long = "as", value_name = "NEWCLAIM")]
    as_claim: Option<String>,
}

/// Parses `NAMESPACE/NAME`.
fn parse_claim(text: &str) -> anyhow::Result<VolumeClaim> {
    match text.split('/').collect::<Vec<_>>()[..] {
        [namespace, name] if !namespace.is_empty() && !name.is_empty() => {
            Ok(VolumeClaim { namespace: namespace.to_owned(), name: name.to_owned() })
        }
        _ => bail!("name the PVC with its namespace, as in default/data"),
    }
}

/// Formats a claim as `NAMESPACE/NAME`.
pub(super) fn format_claim(claim: Option<&VolumeClaim>) -> String {
    claim.map(|claim| format!("{}/{}", claim.namespace, claim.name)).unwrap_or_default()
}

pub(crate) async fn run(args: Volumes, global: &Global) -> anyhow::Result<()> {
    let connect = || connect::control_plane(global);
    match args {
        Volumes::List { output } if global.nodes.is_empty() => {
            let volumes = cluster_volumes(global).await?;
            let rows = volumes.into_iter().map(|volume| listing::of_node(&volume.node.clone(), row(volume)));
            output::print(output, &listing::with_node(HEADING), &rows.collect::<Rows>())
        }
        Volumes::List { output } => list_disks(output, global).await,
        Volumes::Backups { of, output } => {
            volume_backups::list(&mut connect().await?, &of.unwrap_or_default(), output).await
        }
        Volumes::Pin { backup } => volume_backups::pin(&mut connect().await?, &backup, true).await,
        Volumes::Unpin { backup } => volume_backups::pin(&mut connect().await?, &backup, false).await,
        Volumes::Backup { claim } => {
            print_progress(&claim, connect().await?.volume_back_up(claim.clone()).await?.into_inner()).await
        }
        Volumes::Restore(args) => restore(args, connect().await?, global).await,
        Volumes::Move { claim, to } => {
            let request = VolumeMoveRequest { claim: Some(claim.clone()), node: to };
            print_progress(&claim, connect().await?.volume_move(request).await?.into_inner()).await
        }
        Volumes::Bind { claim, volume, storage_class } => {
            volume_binding::bind(claim, Some(volume), storage_class, Among::All, global).await
        }
        Volumes::Undelete { claim, volume, storage_class } => {
            volume_binding::bind(claim, volume, storage_class, Among::Deleted, global).await
        }
    }
}

/// Asks a control plane for all volumes of the cluster. This ignores `--nodes`.
async fn cluster_volumes(global: &Global) -> anyhow::Result<Vec<Volume>> {
    let mut client = connect::control_plane(&global.without_nodes()).await?;
    let mut volumes = client.volumes(VolumesRequest {}).await?.into_inner().volumes;
    volumes.sort_by_cached_key(|volume| format_claim(volume.claim.as_ref()));
    Ok(volumes)
}

/// Prints the volumes on the disks of the selected machines, with their states if a control plane answers.
async fn list_disks(output: Output, global: &Global) -> anyhow::Result<()> {
    let lookup = tokio::time::timeout(OPTIONAL_LOOKUP_TIMEOUT, cluster_volumes(global)).await;
    let known = match lookup.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(volumes) => Some(volumes),
        Err(error) => {
            eprintln!("cortenctl: the states of the volumes cannot be shown: {}", one_line(&error));
            None
        }
    };
    let rows = async |client| {
        let volumes = on_disks(client).await?.into_iter();
        Ok(volumes.map(|volume| row(with_state(volume, known.as_deref()))).collect())
    };
    listing::print(global, output, HEADING, rows).await
}

/// Lists the volumes on a machine's disks, without their states.
pub(super) async fn rows(client: Client) -> anyhow::Result<Rows> {
    Ok(on_disks(client).await?.into_iter().map(row).collect())
}

async fn on_disks(mut client: Client) -> Result<Vec<Volume>, tonic::Status> {
    let found = client.volume_records(VolumesRequest {}).await?.into_inner();
    for failure in &found.failures {
        eprintln!("cortenctl: the list of volumes may be incomplete: {}", printable(failure));
    }
    let in_trash = |volume: Volume| Volume { state: format!("deleted {}", volume.deletion_time), ..volume };
    Ok(found.volumes.into_iter().chain(found.deleted.into_iter().map(in_trash)).collect())
}

/// Adds the state that the cluster reports for a volume on a disk. `cluster_volumes` is `None` if no control plane has
/// answered.
fn with_state(volume: Volume, cluster_volumes: Option<&[Volume]>) -> Volume {
    if !volume.deletion_time.is_empty() {
        return volume;
    }
    let Some(cluster_volumes) = cluster_volumes else { return volume };
    match cluster_volumes.iter().find(|known| known.name == volume.name) {
        Some(known) => Volume { state: known.state.clone(), problem: known.problem.clone(), ..volume },
        None => Volume { state: "not in the cluster".to_owned(), ..volume },
    }
}

fn row(volume: Volume) -> Vec<String> {
    let Volume { name, claim, disk, format, size_bytes, state, last_backup_time, backup_failure, problem, .. } = volume;
    let mut messages = Vec::new();
    if !problem.is_empty() {
        messages.push(problem);
    }
    if !backup_failure.is_empty() {
        messages.push(format!("the last backup has failed: {backup_failure}"));
    }
    let claim = format_claim(claim.as_ref());
    vec![claim, name, disk, format, size_bytes.to_string(), state, last_backup_time, messages.join("; ")]
}

async fn restore(args: Restore, mut client: Client, global: &Global) -> anyhow::Result<()> {
    if args.as_claim.is_none() {
        eprint!("{}", printable(&newer_data_warning(&args.claim, &volumes_if_known(&mut client).await)));
    }
    let VolumeClaim { namespace, name } = args.claim;
    let backup = match args.backup {
        Some(backup) => {
            volume_backups::warn_of_origin(&mut client, &backup).await;
            backup
        }
        None => volume_backups::newest(&mut client, &namespace, &name, args.from_cluster.as_deref()).await?,
    };
    let claim = VolumeClaim { namespace, name: args.as_claim.unwrap_or(name) };
    let time = labels::with_age(&backup.time.to_string());
    let claim_path = format_claim(Some(&claim));
    confirm::ask_in_cluster(
        global,
        &format!("replace any content of {claim_path} with the backup {backup} of {time}"),
    )?;
    let request = VolumeRestoreRequest {
        claim: Some(claim.clone()),
        backup: backup.to_string(),
        node: args.to.unwrap_or_default(),
        storage_class: args.storage_class.unwrap_or_default(),
        replaces: String::new(),
    };
    print_progress(&claim, client.volume_restore(request).await?.into_inner()).await
}

/// Lists the cluster's volumes for a warning. A failure is only printed, so that the command can go on.
async fn volumes_if_known(client: &mut Client) -> Vec<Volume> {
    let lookup = tokio::time::timeout(OPTIONAL_LOOKUP_TIMEOUT, client.volumes(VolumesRequest {})).await;
    match lookup.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("no answer"))) {
        Ok(response) => response.into_inner().volumes,
        // A machine that is too old for this call has no volumes.
        Err(status) if status.code() == Code::Unimplemented => Vec::new(),
        Err(status) => {
            eprintln!("cortenctl: cannot list the volumes: {}", one_line(&status.into()));
            Vec::new()
        }
    }
}

/// Returns a line for each volume of `claim` that a restore of the store has left on a disk or in the trash. Its data
/// is likely to be newer than any backup.
fn newer_data_warning(claim: &VolumeClaim, volumes: &[Volume]) -> String {
    let has_data = |volume: &&Volume| volume.claim.as_ref() == Some(claim) && volume.problem.contains(" --volume ");
    volumes.iter().filter(has_data).map(|it| format!("cortenctl: there may be newer data: {}\n", it.problem)).collect()
}

/// Prints the volumes that claims lose if `node` leaves the cluster.
pub(super) async fn warn_of_removal(client: &mut Client, node: &str) {
    let volumes = volumes_if_known(client).await;
    let lines: String = volumes.iter().filter(|volume| volume.node == node && volume.bound).map(summary).collect();
    if !lines.is_empty() {
        eprint!("{}", printable(&format!("These PVCs have their volumes on {node}:\n{lines}")));
    }
}

/// Prints the progress messages of an operation until it ends.
pub(super) async fn print_progress(claim: &VolumeClaim, mut progress: Streaming<VolumeProgress>) -> anyhow::Result<()> {
    let claim = format_claim(Some(claim));
    while let Some(line) = progress.message().await.with_context(|| claim.clone())? {
        output::text(&format!("{claim}: {}\n", printable(&line.message)))?;
    }
    Ok(())
}

/// Prints the volumes that a reset would erase. Errors are not returned, so that a machine that cannot list its volumes
/// can still be reset.
pub(super) async fn warn_of_erasure(machines: Machines) -> Machines {
    let warn = async |node: &str, client: Client| {
        let timed_out = |_| Err(tonic::Status::deadline_exceeded("no answer"));
        match tokio::time::timeout(OPTIONAL_LOOKUP_TIMEOUT, on_disks(client)).await.unwrap_or_else(timed_out) {
            Ok(volumes) => eprint!("{}", printable(&erasure_warning(node, &volumes))),
            // No warning is needed. A machine that is too old for this call (`Unimplemented`) has no volumes, and a
            // machine that is in the wrong state for it (`FailedPrecondition`) will refuse the reset too.
            Err(status) if matches!(status.code(), Code::Unimplemented | Code::FailedPrecondition) => {}
            Err(status) => eprintln!("cortenctl: cannot list the volumes of {node}: {}", one_line(&status.into())),
        }
    };
    machines.preview(warn).await
}

/// Returns the warning about the volumes that a reset of `node` erases, or an empty string if there are none. A reset
/// erases only the system's data partition, so volumes on other disks are not listed.
fn erasure_warning(node: &str, volumes: &[Volume]) -> String {
    let lines: String =
        volumes.iter().filter(|volume| volume.disk == DATA && volume.deletion_time.is_empty()).map(summary).collect();
    if lines.is_empty() {
        return String::new();
    }
    format!("A reset of {node} erases the volumes of these PVCs:\n{lines}")
}

/// Returns a line with a volume's claim, size and last backup.
fn summary(volume: &Volume) -> String {
    let backup = match volume.last_backup_time.as_str() {
        "" => "no backup".to_owned(),
        time => format!("last backup {}", labels::with_age(time)),
    };
    format!("  {}: {}, {backup}\n", format_claim(volume.claim.as_ref()), format_size(volume.size_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, disk: &str, last_backup_time: &str) -> Volume {
        let claim = parse_claim(&format!("shop/{name}")).ok();
        let [name, disk, last_backup_time] = [name, disk, last_backup_time].map(str::to_owned);
        Volume { name, claim, disk, last_backup_time, size_bytes: 1 << 30, ..Volume::default() }
    }

    #[test]
    fn a_claim_needs_its_namespace() {
        for (text, is_valid) in [("shop/data", true), ("data", false), ("/data", false), ("a/b/c", false)] {
            assert_eq!(parse_claim(text).is_ok(), is_valid, "{text}");
        }
    }

    #[test]
    fn a_reset_names_only_the_volumes_on_the_data_partition() {
        let volumes = [volume("a", DATA, ""), volume("b", DATA, "2020-01-02T03:04:05Z"), volume("c", "fast", "")];
        let text = erasure_warning("n1", &volumes);
        let size = format_size(1 << 30);
        assert!(text.contains(&format!("shop/a: {size}, no backup\n  shop/b: {size}, last backup 2020-")), "{text}");
        assert!(!text.contains("shop/c") && erasure_warning("n1", &volumes[2..]).is_empty(), "{text}");
    }

    #[test]
    fn a_restore_warns_of_data_that_a_command_would_bring_back() {
        let bind = "run `cortenctl volumes bind shop/a --volume new`";
        for (name, problem, is_named) in [("a", bind, true), ("b", bind, false), ("a", "its disk was reset", false)] {
            let volumes = [Volume { problem: problem.to_owned(), ..volume(name, DATA, "") }];
            let warning = newer_data_warning(&parse_claim("shop/a").unwrap(), &volumes);
            assert_eq!(warning.contains(problem), is_named, "{name}: {problem}");
        }
    }

    #[test]
    fn a_volume_is_marked_as_unknown_only_if_the_cluster_has_answered() {
        let known = [Volume { state: "bound".to_owned(), ..volume("a", DATA, "") }];
        // Each row has the volume's name, the cluster's volumes (`None` if it did not answer), and the expected state.
        for (name, known, state) in
            [("a", Some(&known[..]), "bound"), ("b", Some(&known), "not in the cluster"), ("b", None, "")]
        {
            assert_eq!(with_state(volume(name, DATA, ""), known).state, state);
        }
    }
}
