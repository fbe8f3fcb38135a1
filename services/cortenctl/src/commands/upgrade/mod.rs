//! `cortenctl upgrade` and `cortenctl rollback` change the operating system of machines.
//!
//! A machine has two system slots. An upgrade writes the image to the spare slot, drains the Node, and boots the new
//! system on trial: the machine returns to the old slot unless it becomes healthy. A rollback boots the other slot.
//!
//! This file checks all machines and orders them, [`step`] handles one machine, and [`batches`] runs the steps. All
//! state is on the machines and their Nodes, so an interrupted run is resumed by running it again.
//!
//! A [`Level`] is a minor version of Kubernetes, such as 1.37.

mod batches;
pub(super) mod disruption;
mod levels;
mod plan;
pub(crate) mod preflight;
mod step;
mod topology;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use apimachinery::duration;
use machine_api::v1::upgrade_options::Source;
use machine_api::v1::{UpgradeOptions, UpgradeStageRequest};
use release::{Level, MANIFEST_SUFFIX, Release};

use crate::machines::Machines;
use crate::{Global, confirm, connect, output, progress, sleeping_machines};
use batches::{Amount, Failures, Position};
use plan::Outage;
use preflight::{Preflight, Survey};
use step::{Plan, Step};
use topology::Topology;

#[derive(Debug, clap::Args)]
pub(crate) struct Upgrade {
    /// Signed image to install: a file or an HTTP(S) URL with its .manifest file next to it, or oci://REFERENCE
    #[arg(long)]
    image: String,
    /// Upgrade even if the new system writes data that the current one cannot read, which rules out a rollback
    #[arg(long)]
    no_way_back: bool,
    /// Continue even if a driver layer cannot be fetched for the image's kernel
    #[arg(long)]
    skip_missing_layers: bool,
    /// Upgrade to the next minor version of Kubernetes even if `check-upgrade` finds blocking problems
    #[arg(long)]
    ignore_findings: bool,
    /// The version that the image must have, if a cluster file names one.
    #[arg(skip)]
    expected_version: Option<String>,
    #[command(flatten)]
    preflight: Preflight,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Upgrade all machines of the cluster. `rollback` does not accept this flag
    #[arg(long)]
    cluster: bool,
    /// How many worker nodes of one zone to change at a time: a number, or a percentage such as 5%
    #[arg(long, default_value = "1", value_parser = Amount::parse, value_name = "AMOUNT")]
    max_unavailable: Amount,
    /// How many worker nodes may fail and be skipped before the command stops: a number or a percentage
    #[arg(long, default_value = "0", value_parser = Amount::parse, value_name = "AMOUNT")]
    max_failures: Amount,
    /// Check the machines, the manifest and a local image, and show the order of the machines, without changing
    /// anything
    #[arg(long)]
    dry_run: bool,
    /// How long the new system has to become healthy after it boots, from 10s to 12h
    #[arg(long, default_value = "10m", value_parser = duration::parse, value_name = "DURATION")]
    health_timeout: Duration,
    /// How long to wait for a machine's pods to be evicted
    #[arg(long, default_value = "5m", value_parser = duration::parse, value_name = "DURATION")]
    drain_timeout: Duration,
    /// Do not cordon or drain the Nodes. Use this if the Kubernetes API is down
    #[arg(long)]
    no_drain: bool,
    /// Reboot a control plane node even if the store loses its quorum during the reboot
    #[arg(long)]
    allow_outage: bool,
}

impl Upgrade {
    fn check_version(&self, plan: &Plan) -> anyhow::Result<()> {
        let Some(expected) = &self.expected_version else { return Ok(()) };
        let found = plan.version.as_ref().unwrap_or(&plan.status.version);
        ensure!(disruption::is_version(expected, found), "{} has version {found}, not {expected}", self.image);
        Ok(())
    }
}

/// The image to upgrade to: a local file to upload, or a URL or OCI reference that the machines fetch.
struct Image {
    options: UpgradeOptions,
    /// The content of a local file. Empty if the machines fetch the image themselves.
    bytes: Arc<[u8]>,
}

impl Image {
    fn open(args: &Upgrade) -> anyhow::Result<Self> {
        let name = args.image.as_str();
        let &Upgrade { no_way_back, skip_missing_layers, .. } = args;
        let (source, bytes) = match name.split_once("://") {
            Some(("oci", reference)) => (Source::Reference(reference.to_owned()), Vec::new()),
            Some(("http" | "https", _)) => (Source::Url(name.to_owned()), Vec::new()),
            _ => {
                let bytes = std::fs::read(name).with_context(|| name.to_owned())?;
                let manifest = crate::documents::read(Path::new(&format!("{name}{MANIFEST_SUFFIX}")));
                let manifest = manifest.context("sign the image with `cortenctl gen manifest`")?;
                ensure!(
                    !contradicts(&manifest, &bytes),
                    "{name} does not have the size and SHA-256 that its manifest names"
                );
                (Source::Manifest(manifest), bytes)
            }
        };
        let options = UpgradeOptions { source: Some(source), no_way_back, skip_missing_layers, dry_run: false };
        Ok(Self { options, bytes: bytes.into() })
    }

    /// Returns the image's Kubernetes minor version. The arguments come from a machine's reply to a dry run: `version`
    /// is the image's Corten version, and `reported` is its Kubernetes version. `reported` is empty if the machine, or
    /// the cortenctl that wrote the manifest, is too old to know that field.
    fn level(&self, version: &str, reported: &str) -> anyhow::Result<Level> {
        // If the image is a local file, its own os-release is the most reliable source.
        let os_release = pe::Program::parse(&self.bytes).ok().and_then(|program| program.section(".osrel"));
        match os_release {
            Some(text) => Ok(Release::from_os_release(&String::from_utf8_lossy(text))?.kubernetes),
            None if !reported.is_empty() => Ok(reported.parse()?),
            // The image is of the same release as this cortenctl, so both have the same Kubernetes version.
            None if version.trim_end_matches(".dirty") == env!("CORTEN_VERSION") => Ok(Level::OWN),
            None => anyhow::bail!(
                "the machine cannot tell which Kubernetes version {version} has: give the image as a file, or use the \
                 cortenctl of that version"
            ),
        }
    }

    fn dry_run_request(&self) -> UpgradeStageRequest {
        let options = UpgradeOptions { dry_run: true, ..self.options.clone() };
        UpgradeStageRequest { options: Some(options), image: Vec::new() }
    }

    /// Returns the stream that stages the image: the options, followed by the chunks of a local file.
    fn requests(&self, machine: &str) -> impl Iterator<Item = UpgradeStageRequest> + use<> {
        let options = self.options.clone();
        let chunks = progress::upload(machine, self.bytes.clone());
        let rest = chunks.map(|image| UpgradeStageRequest { options: None, image });
        std::iter::once(UpgradeStageRequest { options: Some(options), image: Vec::new() }).chain(rest)
    }
}

/// Returns true if the manifest is for another image. A machine would notice the mismatch only after overwriting its
/// spare slot, and never in a dry run. The signature is not checked here, because only the machine has the trusted
/// keys.
fn contradicts(manifest: &str, image: &[u8]) -> bool {
    // The first line of the file holds the manifest's JSON.
    let unverified = serde_json::from_str::<release::Manifest>(manifest.lines().next().unwrap_or_default());
    unverified.is_ok_and(|manifest| manifest.sha256 != super::gen_manifest::sha256(image))
}

pub(crate) async fn upgrade(args: &Upgrade, global: &Global) -> anyhow::Result<()> {
    run(Some(args), &args.options, global).await
}

pub(crate) async fn rollback(options: &Options, global: &Global) -> anyhow::Result<()> {
    // A rollback swaps the slots, so running it again after an interruption would undo the rollback on the machines
    // that are done.
    ensure!(
        !options.cluster,
        "to roll back a whole cluster, upgrade it to the earlier image, or roll back each machine, workers first"
    );
    run(None, options, global).await
}

/// Runs an upgrade or, if `upgrade` is `None`, a rollback.
async fn run(upgrade: Option<&Upgrade>, options: &Options, global: &Global) -> anyhow::Result<()> {
    ensure!(!options.cluster || global.nodes.is_empty(), "--cluster takes all machines; leave out -n");
    let seconds = options.health_timeout.as_secs();
    ensure!(machine_api::TRIAL_SECONDS.contains(&seconds), "--health-timeout must be from 10s to 12h");
    // Percentages are rounded up, so only `0` and `0%` fail this check.
    ensure!(options.max_unavailable.of(1) > 0, "--max-unavailable must be more than 0");
    let image = upgrade.map(Image::open).transpose()?;
    let image = image.as_ref();
    let machines = Machines::find(global).await?;
    let machines = if options.cluster {
        machines.require_complete()?;
        machines
    } else {
        machines.require_explicit()?
    };
    // With `--cluster`, a machine that the autoscaler has powered off is an error, because the run would miss it. If no
    // control plane can be reached, as when the context has no endpoint, the run goes on without this check.
    if options.cluster
        && let Ok(mut control_plane) = connect::control_plane(global).await
    {
        sleeping_machines::require_none(&mut control_plane).await?;
    } else if machines.are_several() {
        sleeping_machines::warn(global).await;
    }
    // Decide whether the Kubernetes API may be down while a control-plane machine reboots. Without `--allow-outage` or
    // `--cluster`, the API may be down only if that machine is the cluster's only control plane.
    let outage = if options.allow_outage {
        Outage::Accepted
    } else if options.cluster {
        Outage::Refused
    } else {
        Outage::AcceptedIfOnlyMember
    };
    let step = |(address, credentials)| Step { address, credentials, image, options, outage, global };
    let Checked { steps, batch_size, mut failures } =
        check_all(machines.targets().into_iter().map(step), options, global).await?;
    let plans = || steps.iter().map(|(_, (_, plan))| plan);
    for plan in plans() {
        if let Some(upgrade) = upgrade {
            upgrade.check_version(plan)?;
        }
        plan.print();
    }
    let changes: Vec<&Plan> = plans().filter(|plan| plan.next_level != plan.level).collect();
    if !changes.is_empty() {
        check_minor_version_change(&changes, upgrade, global).await?;
    }
    if image.is_some_and(|image| image.options.no_way_back) && !options.dry_run {
        let names: Vec<String> = plans().map(|plan| plan.status.hostname.clone()).collect();
        confirm::ask_in_cluster(
            global,
            &format!("upgrade {} without the option of a rollback", output::abridged(&names, ", ")),
        )?;
    }
    if options.dry_run {
        failures.finish()?;
        progress::println("the checks have passed; nothing was changed");
        return Ok(());
    }
    let perform =
        async |(step, plan): &(Step<'_>, Plan)| step.perform(plan).await.context(plan.status.hostname.clone());
    batches::run(&steps, batch_size, &mut failures, perform).await
}

/// The machines that have passed their checks, in the order in which they are upgraded.
struct Checked<'a> {
    steps: Vec<(Position, (Step<'a>, Plan))>,
    /// The most workers in a batch.
    batch_size: usize,
    failures: Failures,
}

/// Checks every machine before the first one is changed. A machine that fails its check can be skipped ("set aside")
/// only if the control plane knows it as a worker.
async fn check_all<'a>(
    steps: impl Iterator<Item = Step<'a>>,
    options: &Options,
    global: &Global,
) -> anyhow::Result<Checked<'a>> {
    let checked = connect::bounded(steps.map(|step| async { (step.check().await, step) })).await;
    // The machines' roles and zones are needed only to form batches and to tolerate failed workers. A run that does
    // neither avoids asking the control plane, since the run may be meant to repair the control plane.
    let is_one_by_one = options.max_unavailable.of(checked.len()) <= 1 && options.max_failures.of(checked.len()) == 0;
    let topology = if is_one_by_one { Topology::default() } else { Topology::fetch(global).await };
    let is_worker = |plan: &anyhow::Result<Plan>, step: &Step<'_>| match plan {
        Ok(plan) => !plan.status.is_control_plane,
        Err(_) => {
            topology.is_worker(&step.address, step.credentials.server_names.get(&step.address).map(String::as_str))
        }
    };
    let workers = checked.iter().filter(|(plan, step)| is_worker(plan, step)).count();
    let batch_size = options.max_unavailable.of(workers).min(workers);
    let mut failures = Failures::allowing(options.max_failures.of(workers));
    let mut steps = Vec::new();
    for (plan, step) in checked {
        let is_worker = is_worker(&plan, &step);
        match plan {
            Ok(plan) => {
                let (status, next) = (&plan.status, plan.version.as_deref());
                let (rank, is_downgrade) = (plan::rank(status, next), plan::is_downgrade(status, next));
                // A batch holds workers of only one zone. Without batches, the zone does not matter.
                let zone = if is_worker && batch_size > 1 { topology.zone(&status.hostname)? } else { "" };
                steps.push((
                    Position { rank, reboots: next.is_some(), is_downgrade, zone: zone.to_owned() },
                    (step, plan),
                ));
            }
            Err(error) => {
                failures.add(is_worker, vec![error.context(step.credentials.display_name(&step.address).to_owned())])?
            }
        }
    }
    steps.sort_by(|(first, _), (other, _)| first.cmp(other));
    Ok(Checked { steps, batch_size, failures })
}

/// Checks the whole cluster for a run in which the machines in `changes` get another minor version of Kubernetes.
/// `upgrade` is `None` for a rollback.
async fn check_minor_version_change(
    changes: &[&Plan],
    upgrade: Option<&Upgrade>,
    global: &Global,
) -> anyhow::Result<()> {
    let survey = Survey::take(global).await;
    let mut members = survey.as_ref().map(|survey| survey.members.clone()).unwrap_or_default();
    // Replace the surveyed entries of the changing machines with entries that include their planned version.
    members.retain(|member| changes.iter().all(|plan| plan.status.hostname != member.name));
    members.extend(changes.iter().map(|plan| levels::Member {
        name: plan.status.hostname.clone(),
        is_control_plane: plan.status.is_control_plane,
        now: plan.level,
        next: plan.next_level,
    }));
    let Some(upgrade) = upgrade else {
        // A rollback may be the only way to repair a machine, so a failed survey or a wrong order is only a warning.
        if let Err(error) = survey.and_then(|_| Ok(levels::check_order(&members)?)) {
            progress::warn(&output::one_line(&error));
        }
        return Ok(());
    };
    levels::check(&members, Level::OWN)?;
    let checked = match survey {
        Ok(survey) => survey.check(&upgrade.preflight, global).await,
        Err(error) => Err(error),
    };
    match checked {
        Err(_) if upgrade.ignore_findings => {
            progress::warn("continuing, although the cluster has not passed the checks")
        }
        outcome => outcome?,
    }
    Ok(())
}
