//! `cortenctl cluster restore` rebuilds a cluster on blank machines, from its bucket and its recovery file.
//!
//! It reads the [`backups`], derives the configurations of the new [`machines`] from the recorded ones, and brings
//! these machines up as `cluster create` does, except that the store starts from a snapshot. It then fills the missing
//! [`volumes`]. The bucket is only read.
//!
//! What remains to be done is observed, as in `cluster create`. Only the choice of backups is saved, because the
//! restored cluster soon adds its own backups to the bucket.

mod backups;
mod claims;
mod machines;
mod volumes;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use machine_api::v1::{LeaveRequest, MachinesRequest};
use machine_config::{RecoveryFile, Secrets};
use storage_api::BackupId;

use self::backups::{Backups, Choice};
use self::machines::{Machines, Placement};
use super::directory::{self, ClusterDirectory};
use super::plan::{Goal, Plan};
use super::session::Session;
use super::target::{self, MachinePatches, Role, Target};
use super::{Common, check_and_plan, hand_over, kubeconfig, perform, print_plan, site};
use crate::commands::gen_config::{self, Patches};
use crate::{Global, confirm, documents, labels, progress};

const SURVIVOR: &str = "if the others are lost, that machine has newer data than any backup, so follow \"Recover from a \
                        lost quorum\" in docs/cluster/high-availability.md";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    common: Common,
    /// Path to the recovery file that `gen recovery-file` wrote
    #[arg(long, value_name = "FILE")]
    recovery_file: PathBuf,
    /// Restore the machine with this host name, on the server at ADDR if given; can be repeated [default: all machines,
    /// at their former addresses]
    #[arg(long, value_name = "HOSTNAME[=ADDR]")]
    machine: Vec<Placement>,
    #[command(flatten)]
    patches: Patches,
    #[command(flatten)]
    machine_patches: MachinePatches,
    /// Name of the store snapshot to restore [default: the newest]
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
    /// Restore a PersistentVolumeClaim from the backup with this ID instead of its newest backup; can be repeated
    #[arg(long, value_name = "ID")]
    backup: Vec<BackupId>,
    /// Rehearse the restore in a separate cluster named NAME-drill. The running cluster is not affected, and the copy
    /// starts pods only on request
    #[arg(long, requires = "machine")]
    drill: bool,
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// File to merge the kubeconfig into [default: the first in $KUBECONFIG, else ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

pub(super) async fn run(args: &Args, global: &Global) -> anyhow::Result<()> {
    let kubeconfig = kubeconfig::destination(args.kubeconfig.as_deref())?;
    let recovery = read_recovery_file(args)?;
    let mut common = args.common.clone();
    if args.drill {
        common.name += "-drill";
    }
    let existing = (!directory::is_unused(common.dir())).then(|| ClusterDirectory::open(&common)).transpose();
    let existing = existing.context("--dir must name a new directory, or the cluster's directory")?;
    let saved = Choice::load(common.dir())?;
    let backups = Backups::find(&recovery, saved, args.snapshot.as_deref(), &args.backup, args.drill).await?;

    let drill_secrets = args.drill.then(|| drill_secrets(existing.as_ref())).transpose()?;
    let machines = Machines::new(&backups.machines, args, drill_secrets.as_ref())?;
    let directory = cluster_directory(&common, existing, &machines)?;
    let targets = &machines.targets;
    let session = Session::new(&common, &directory, targets, global)?;
    let silent = if args.drill { Vec::new() } else { check_is_gone(&session, &backups, targets).await? };
    let snapshot = directory.path.join("restore.snapshot");
    let networks = site::observe(&session, targets).await?;
    let plan = check_and_plan(&session, targets, &networks, Goal::Restore { snapshot: &snapshot }).await?;
    ensure!(
        !plan.restores_store() || args.drill || !backups.is_superseded,
        "{} is left from an earlier restore, and the bucket has newer backups: delete it",
        Choice::file(common.dir()).display()
    );
    if !plan.restores_store() && !backups.is_resumed {
        check_is_serving(&session).await?;
    }
    print_sources(&backups, &machines, &plan);
    if !silent.is_empty() {
        progress::warn(&format!(
            "no answer from {}; these servers must stay off until they are erased",
            silent.join(", ")
        ));
    }
    print_plan(&directory, plan.lines().chain(last_steps(args, &kubeconfig)));
    if args.dry_run {
        return Ok(());
    }
    confirm::ask(global, &format!("restore cluster {} as planned", common.name))?;

    directory.save()?;
    backups.choice.save(&directory.path)?;
    if plan.restores_store() {
        backups.download_snapshot(&snapshot).await?;
    }
    perform::all(&session, &plan).await?;
    // The file is missing if an earlier run has removed it.
    let _ = std::fs::remove_file(&snapshot);
    directory.add_endpoints(targets)?;
    if args.drill {
        session
            .retry(&targets[0], "removing other Nodes", async || remove_other_nodes(&session, targets).await)
            .await?;
    }
    // The user needs the credentials even more if a volume fails.
    let mut warnings = Vec::new();
    let outcome = volumes::restore(&session, &backups, &machines, &mut warnings).await;
    hand_over(&common.name, &session, &kubeconfig).await?;
    warnings.iter().for_each(|warning| progress::warn(warning));
    outcome.context("not all volumes are restored (run the same command again to resume)")?;
    Choice::forget(&directory.path)
}

fn read_recovery_file(args: &Args) -> anyhow::Result<RecoveryFile> {
    let (name, text) = (args.recovery_file.display().to_string(), documents::read(&args.recovery_file)?);
    labels::print_label(&args.recovery_file, &text);
    let file = RecoveryFile::parse(&name, &text)?;
    ensure!(
        file.cluster == args.common.name,
        "{name} belongs to cluster {}, not to {}",
        file.cluster,
        args.common.name
    );
    Ok(file)
}

/// A drill has authorities of its own, since production's machines would otherwise join its store.
fn drill_secrets(existing: Option<&ClusterDirectory>) -> anyhow::Result<Secrets> {
    let Some(directory) = existing else { return gen_config::new_secrets() };
    let config = directory.configs.controlplane.check()?;
    ensure!(config.cluster.drill.is_some(), "{} is not the directory of a drill", directory.path.display());
    Secrets::of(config).context("controlplane.yaml holds no keys")
}

/// Returns the `existing` directory if it has the restored cluster's keys, or else prepares a new one.
fn cluster_directory(
    common: &Common,
    existing: Option<ClusterDirectory>,
    machines: &Machines,
) -> anyhow::Result<ClusterDirectory> {
    let Some(mut directory) = existing else {
        return ClusterDirectory::new(common, machines.templates()?, &target::endpoints(&machines.targets));
    };
    let restored = machines.targets[0].config.check()?;
    ensure!(
        directory.context.ca.contains(restored.machine.ca_cert.trim()),
        "{} has different keys than the backup: name a new directory with --dir",
        directory.path.display()
    );
    let endpoint = restored.cluster.endpoint.to_string();
    if directory.endpoint != endpoint {
        progress::warn(&format!("set cluster.endpoint to {endpoint} in the files in {}", directory.path.display()));
        directory.endpoint = endpoint;
    }
    Ok(directory)
}

/// Fails if a former control plane that is not part of this restore still has the store. Two clusters would then run
/// with the same keys, addresses and backups. Returns the addresses at which no store has answered.
async fn check_is_gone(session: &Session<'_>, backups: &Backups, targets: &[Target]) -> anyhow::Result<Vec<String>> {
    // Only an earlier run can have moved one of the new machines to its static address.
    let is_restored_at = |address: &String| {
        let is_at = |target: &Target| backups.is_resumed && target.static_addresses.contains(address);
        targets.iter().any(|target| target.address == *address || is_at(target))
    };
    let others = backups.machines.iter().filter(|it| it.role() == Role::ControlPlane && !is_restored_at(&it.address));
    let answers = join_all(others.map(async |other| (other, session.has_store(&other.address).await))).await;
    if let Some((other, _)) = answers.iter().find(|(_, has_store)| *has_store) {
        bail!(
            "{} at {} still has the cluster's store: add --drill to make a copy beside the cluster; {SURVIVOR}",
            other.name,
            other.address
        );
    }
    Ok(answers.into_iter().map(|(other, _)| other.address.clone()).collect())
}

/// Fails if the store that one of the machines has kept does not work, since no other machine could join it.
async fn check_is_serving(session: &Session<'_>) -> anyhow::Result<()> {
    let listed = session.control_plane().await?.machines(MachinesRequest {}).await;
    listed.map(drop).with_context(|| format!("a control plane has a store, but the cluster is down: {SURVIVOR}"))
}

/// Prints what is restored, with the age of each part.
fn print_sources(backups: &Backups, machines: &Machines, plan: &Plan<'_>) {
    let age = |time: jiff::Timestamp| labels::with_age(&time.to_string());
    progress::println(if backups.is_resumed { "Backups, as chosen by the earlier run:" } else { "Backups:" });
    progress::println(&format!("  configurations, unchanged since {}", age(backups.choice.time)));
    for recorded in &backups.machines {
        let target = machines.target(&recorded.name);
        let place = target.map_or("is left out".to_owned(), |target| format!("goes to {}", target.address));
        let (name, role) = (&recorded.name, recorded.role().name());
        progress::println(&format!("    {name} ({role} at {}, {}) {place}", recorded.address, recorded.version));
    }
    if plan.restores_store() {
        progress::println(&format!("  snapshot of the store from {}", age(backups.snapshot_time())));
    } else {
        progress::println("  no snapshot, because a control plane has the store already");
    }
    for backup in volumes::newest_of_each_claim(backups) {
        progress::println(&format!("  volume of {}/{} from {}", backup.namespace, backup.claim, age(backup.time)));
    }
}

fn last_steps(args: &Args, kubeconfig: &Path) -> Vec<String> {
    let mut steps = Vec::new();
    if args.drill {
        steps.push("remove the other Nodes from the drill".to_owned());
    }
    steps.push("restore each PVC whose volume is missing from its backup".to_owned());
    steps.push(format!("merge the kubeconfig into {}, as its current context", kubeconfig.display()));
    steps
}

/// Removes production's Nodes from a drill, so that their pods are scheduled on the drill's machines.
async fn remove_other_nodes(session: &Session<'_>, targets: &[Target]) -> anyhow::Result<()> {
    let mut client = session.control_plane().await?;
    for machine in client.machines(MachinesRequest {}).await?.into_inner().machines {
        if targets.iter().all(|target| target.hostname.as_ref() != Some(&machine.name)) {
            client.leave(LeaveRequest { hostname: machine.name, ..LeaveRequest::default() }).await?;
        }
    }
    Ok(())
}
