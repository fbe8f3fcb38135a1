//! `cortenctl cluster` [`apply`] makes a cluster match its cluster file, and `cluster diff` shows what it would do.
//! `cluster create` and `cluster add` are its short forms for blank machines, which they take from flags: they install,
//! configure and bootstrap them. `cluster` [`restore`] takes the same steps, with configurations and data from backups.
//!
//! No record of progress is kept. Each run [`observe`]s the machines, makes a [`plan`] of the missing steps, asks for
//! confirmation, and [`perform`]s the plan. An interrupted run is therefore resumed by running it again. Without a
//! cluster file, the cluster's keys are saved in a local [`directory`] before any machine gets them.

mod apply;
mod compare;
mod converge;
mod desired;
mod directory;
mod export;
mod kubeconfig;
mod members;
mod observe;
pub(super) mod patched;
mod perform;
mod plan;
mod restore;
mod session;
mod site;
mod target;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use machine_api::v1::{GetConfigRequest, MachinesRequest};
use machine_config::Document;

use super::gen_config::{CREDENTIALS, Patches};
use super::install::DiskFlags;
use crate::{Global, confirm, progress};
pub(crate) use apply::Drift;
use directory::{ClusterDirectory, Settings};
use plan::{Goal, Plan, State};
use session::Session;
use site::{Networks, Refuse};
use target::{MachineFlags, Target};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Cluster {
    /// Create, add, reconfigure and upgrade machines until the cluster matches cluster.yaml
    ///
    /// The command shows a plan and asks for confirmation. It removes a machine only if you name it with --remove. New
    /// machines have no certificate of the cluster yet, so they need --fingerprint or --insecure. To resume an
    /// interrupted run, run the command again.
    #[command(after_help = crate::help::examples(&[
        "cluster apply --insecure --kubeconfig ~/.kube/config --credentials ~/.corten/config",
        "cluster apply --remove worker-1",
    ]))]
    Apply(apply::Apply),
    /// Show how the cluster differs from cluster.yaml
    ///
    /// The exit code is 0 if the cluster matches the file, and 3 if it differs.
    Diff(apply::Diff),
    /// Write cluster.yaml and secrets.yaml for a running cluster
    Export(export::Export),
    /// Create a cluster from machines that are in maintenance mode
    ///
    /// The command installs and configures the machines, bootstraps the cluster, waits until the Nodes are Ready and
    /// merges the administrator's kubeconfig into yours. It saves the cluster's configurations and keys in a directory.
    /// To resume an interrupted run, run the command again.
    #[command(after_help = crate::help::examples(&[
        "cluster create demo --insecure --control-plane 192.0.2.10 --worker 192.0.2.11 --disk /dev/sda",
    ]))]
    #[command(mut_arg("control_plane", |flag| flag.required(true)))]
    Create {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        machines: MachineFlags,
        #[command(flatten)]
        settings: Settings,
        /// File to merge the kubeconfig into [default: the first in $KUBECONFIG, else ~/.kube/config]
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
    },
    /// Add machines that are in maintenance mode to a cluster
    ///
    /// The command installs and configures the machines with the files in the cluster's directory, and waits until
    /// their Nodes are Ready. To resume an interrupted run, run the command again.
    #[command(after_help = crate::help::examples(&["cluster add demo --insecure --worker 192.0.2.12 --disk /dev/sda"]))]
    Add {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        machines: MachineFlags,
    },
    /// Rebuild a lost cluster from its backups (disaster recovery)
    ///
    /// The command restores the machine configurations, the store and the volumes onto blank machines. It only reads
    /// the backup bucket. To resume an interrupted run, run the command again.
    #[command(after_help = crate::help::examples(&[
        "cluster restore demo --recovery-file recovery.yaml --insecure --disk /dev/sda --dry-run",
    ]))]
    Restore(restore::Args),
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Common {
    /// Name of the cluster
    name: String,
    #[command(flatten)]
    disk: DiskFlags,
    /// Directory for the cluster's configurations and keys [default: the name of the cluster]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Timeout for each step on a machine, such as a reboot
    #[arg(long, default_value = "20m", value_parser = apimachinery::duration::parse, value_name = "DURATION")]
    timeout: Duration,
}

impl Common {
    fn dir(&self) -> &Path {
        self.dir.as_deref().unwrap_or(Path::new(&self.name))
    }
}

pub(crate) async fn run(command: &Cluster, global: &Global) -> anyhow::Result<()> {
    let has_no_context =
        global.nodes.is_empty() && global.endpoints.is_empty() && global.config.is_none() && global.context.is_none();
    ensure!(
        has_no_context || matches!(command, Cluster::Export(_)),
        "leave out -n, -e, --config and --context: this command has its own flags for the machines and keys"
    );
    match command {
        Cluster::Apply(args) => apply::apply(args, global).await,
        Cluster::Diff(args) => apply::diff(args, global).await,
        Cluster::Export(args) => export::run(args, global).await,
        Cluster::Create { common, machines, settings, kubeconfig } => {
            create(common, machines, settings, &kubeconfig::destination(kubeconfig.as_deref())?, global).await
        }
        Cluster::Add { common, machines } => add(common, machines, global).await,
        Cluster::Restore(args) => restore::run(args, global).await,
    }
}

async fn create(
    args: &Common,
    machines: &MachineFlags,
    settings: &Settings,
    kubeconfig: &Path,
    global: &Global,
) -> anyhow::Result<()> {
    let mut directory = ClusterDirectory::open_or_generate(args, machines, settings)?;
    let draft = machines.targets(&directory.configs, &settings.patches)?;
    let session = Session::new(args, &directory, &draft, global)?;
    let networks = site::observe(&session, &draft).await?;
    let choices = if directory.is_new { site::choose(&draft, &networks)? } else { Vec::new() };
    directory.configs = directory.configs.with_subnets(&choices)?;
    let targets = machines.targets(&directory.configs, &settings.patches)?;
    let goal = Goal::Create { endpoints: &directory.context.endpoints };
    let plan = check_and_plan(&session, &targets, &networks, goal).await?;
    let merge_step = format!("merge the kubeconfig into {}, as its current context", kubeconfig.display());
    print_plan(&directory, choices.iter().map(ToString::to_string).chain(plan.lines()).chain([merge_step]));
    confirm::ask(global, &format!("create cluster {} as planned", args.name))?;
    directory.save()?;
    perform::all(&session, &plan).await?;
    directory.add_endpoints(&targets)?;
    hand_over(&args.name, &session, kubeconfig).await
}

/// Merges the kubeconfig, and tells the user how to reach the cluster.
async fn hand_over(name: &str, session: &Session<'_>, kubeconfig: &Path) -> anyhow::Result<()> {
    merge_kubeconfig(name, session, kubeconfig).await?;
    let credentials = std::path::absolute(session.directory.join(CREDENTIALS))?;
    println!("for cortenctl, set CORTENCONFIG={}", credentials.display());
    Ok(())
}

async fn merge_kubeconfig(name: &str, session: &Session<'_>, kubeconfig: &Path) -> anyhow::Result<()> {
    let issued = session.control_plane().await?.kubeconfig(super::kubeconfig::for_admin()).await?.into_inner();
    let context = kubeconfig::merge_into(kubeconfig, &issued.kubeconfig)?;
    progress::println(&format!("cluster {name} is ready: context {context} in {}", kubeconfig.display()));
    Ok(())
}

async fn add(args: &Common, machines: &MachineFlags, global: &Global) -> anyhow::Result<()> {
    let directory = ClusterDirectory::open(args).context("--dir must name the cluster's directory")?;
    let targets = machines.targets(&directory.configs, &Patches::default())?;
    let session = Session::new(args, &directory, &targets, global)?;
    let networks = site::observe(&session, &targets).await?;
    let plan = check_and_plan(&session, &targets, &networks, Goal::Add).await?;
    print_plan(&directory, plan.lines());
    confirm::ask(global, &format!("add these machines to cluster {}", args.name))?;
    perform::all(&session, &plan).await?;
    directory.add_endpoints(&targets)
}

/// Observes all machines, makes the plan, and checks it against the running cluster. Nothing is changed.
async fn check_and_plan<'a>(
    session: &Session<'_>,
    targets: &'a [Target],
    networks: &Networks,
    goal: Goal<'_>,
) -> anyhow::Result<Plan<'a>> {
    let refuse = match goal {
        // The subnets are final once a machine has joined.
        Goal::Create { .. } if networks.iter().all(Option::is_some) => Refuse::All,
        Goal::Create { .. } | Goal::Add => Refuse::UnusableMachines,
        Goal::Restore { .. } => Refuse::Nothing,
    };
    site::check(targets, networks, refuse)?.iter().for_each(|warning| progress::warn(warning));
    let observe = async |target: &'a Target| {
        let state = session.retry(target, "checking", async || observe::state(session, target).await).await;
        anyhow::Ok((target, state.with_context(|| target.address.clone())?))
    };
    let machines = try_join_all(targets.iter().map(&observe)).await?;
    let plan = plan::make(goal, &machines)?;
    // Without a bootstrap step the cluster exists already, so new machines must match its keys and use unique names.
    // Restored machines are meant to take the names of others.
    if !plan.bootstraps() && !matches!(goal, Goal::Restore { .. }) {
        let mut client = session.control_plane().await?;
        let running = client.get_config(GetConfigRequest {}).await?.into_inner().running;
        let running = Document::read("config", &running)?;
        for (target, _) in machines.iter().filter(|(_, state)| !matches!(state, State::Member { .. })) {
            let directory = || session.directory.display().to_string();
            plan::check_keys(target, running.tree()).with_context(directory)?;
            site::check_same_subnets(target, running.tree()).with_context(directory)?;
        }
        // Only a machine without a configuration gets a new host name.
        let is_new = |state: &State| matches!(state, State::Uninstalled(_) | State::Unconfigured { .. });
        let new: Vec<&Target> = machines.iter().filter(|(_, state)| is_new(state)).map(|(target, _)| *target).collect();
        if !new.is_empty() {
            // A failure to list the machines is only a warning, because a run that resumes just after the bootstrap
            // finds no API server yet.
            if let Ok(known) = client.machines(MachinesRequest {}).await {
                for target in new {
                    plan::check_unique(target, &known.get_ref().machines)?;
                }
            } else {
                progress::warn("the cluster cannot list its Nodes, so new host names are not checked");
            }
        }
    }
    Ok(plan)
}

fn print_plan(directory: &ClusterDirectory, steps: impl Iterator<Item = String>) {
    progress::println(&format!("Plan for the cluster at {}:", directory.endpoint));
    if directory.is_new {
        progress::println(&format!("  write the keys and configurations to {}", directory.path.display()));
    }
    for step in steps {
        progress::println(&format!("  {}", step.replace('\n', "\n  ")));
    }
}
