//! `cortenctl cluster apply` and `cortenctl cluster diff`. Both load the [`Desired`] cluster, ask each machine for its
//! version and configuration, and make the same plan. `diff` prints the plan, and `apply` performs it.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use machine_api::v1::{ApplyConfigRequest, ClusterMachine, GetConfigRequest, Mode, UpgradeState, UpgradeStatusRequest};
use machine_config::subnets::Choice;
use machine_config::{ClusterNode, Document, Endpoint};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::compare::{self, Member};
use super::converge::{self, Listed, Removal};
use super::desired::{Desired, Files};
use super::plan::{self, Goal, Plan, State, Upgrade};
use super::session::Session;
use super::target::{Role, Target};
use super::{check_and_plan, kubeconfig, members, merge_kubeconfig, perform, site};
use crate::commands::install::Installation;
use crate::commands::upgrade::disruption::{Disruption, is_version};
use crate::commands::{replace_secret, volumes};
use crate::machines::Results;
use crate::output::one_line;
use crate::{Global, confirm, connect, progress};

/// The file lists all control planes, so there is no other that could have been bootstrapped.
const GOAL: Goal<'static> = Goal::Create { endpoints: &[] };
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    files: Files,
    /// Remove this machine from the cluster and erase it. Delete it from the cluster file first; can be repeated
    #[arg(long, value_delimiter = ',', value_name = "HOSTNAME")]
    remove: Vec<String>,
    /// Remove the machines named by --remove even if they do not respond. They are then neither drained nor erased
    #[arg(long, requires = "remove")]
    remove_unreachable: bool,
    /// Show the plan and have the machines check it, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Reconfigure a machine even if that may disconnect it, stop a service or leave stored data unreadable
    #[arg(long)]
    force: bool,
    /// Merge the administrator's kubeconfig into this file when the cluster is ready
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Write the administrator's credentials for cortenctl to this file, unless the file exists
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Timeout for each step on a machine, such as a reboot
    #[arg(long, default_value = "20m", value_parser = apimachinery::duration::parse, value_name = "DURATION")]
    timeout: Duration,
    #[command(flatten)]
    disruption: Disruption,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Diff {
    #[command(flatten)]
    files: Files,
    /// How long to wait for a machine to respond
    #[arg(long, default_value = "30s", value_parser = apimachinery::duration::parse, value_name = "DURATION")]
    timeout: Duration,
}

/// The error with which `diff` reports differences. It has an exit code of its own.
#[derive(Debug, thiserror::Error)]
#[error("cluster {0} differs from its file")]
pub(crate) struct Drift(String);

/// What a machine of the file has answered.
struct Found {
    /// Without a leading `v`.
    version: String,
    mode: Mode,
    member: Option<Member>,
}

pub(super) async fn diff(args: &Diff, global: &Global) -> anyhow::Result<()> {
    let mut desired = Desired::load(&args.files)?;
    let global = desired.authenticate(global)?;
    let session = Session::for_file(args.files.secrets_name(), &global, args.timeout)?;
    let found = survey(&session, &mut desired).await?;
    let known = if has_store(&found) { members::known(&session, &desired.targets).await? } else { Vec::new() };
    // A machine that has not joined is asked nothing more, so this command needs no fingerprints.
    let states: Vec<(&Target, State)> = desired.targets.iter().zip(found.iter().map(state)).collect();
    let plan = converge::extend(plan::make(GOAL, &states)?, &compare_all(&desired, &found, &known)?, &[])?;
    let mut lines = plan.differences();
    lines.extend(known.iter().filter(|machine| !is_listed(&desired, machine)).map(describe_unlisted));
    if lines.is_empty() {
        progress::println(&format!("cluster {} matches its file", desired.file.name));
        return Ok(());
    }
    lines.iter().for_each(|line| progress::println(line));
    Err(Drift(desired.file.name.clone()).into())
}

pub(super) async fn apply(args: &Apply, global: &Global) -> anyhow::Result<()> {
    let mut desired = Desired::load(&args.files)?;
    converge::check_removals(&args.remove, &desired.targets)?;
    let kubeconfig = args.kubeconfig.as_deref().map(|file| kubeconfig::destination(Some(file))).transpose()?;
    let global = desired.authenticate(global)?;
    let mut session = Session::for_file(args.files.secrets_name(), &global, args.timeout)?;
    session.disruption = Some(&args.disruption);
    let mut found = survey(&session, &mut desired).await?;
    session.installations = desired.installations(|index| found[index].member.is_none())?;

    let networks = site::observe(&session, &desired.targets).await?;
    let is_new = found.iter().all(|machine| machine.member.is_none());
    let choices = if is_new { site::choose(&desired.targets, &networks)? } else { Vec::new() };
    desired.patch("the chosen subnets", &Choice::patch(&choices))?;
    // Unlike `create`, this command does change members, so it must not report their patches as ignored.
    desired.targets.iter_mut().for_each(|target| target.patched.clear());
    let joining = check_and_plan(&session, &desired.targets, &networks, GOAL).await?;

    check_bootstrap(&session, &desired, &found, &joining, args).await?;
    expect_installed_versions(&session, &desired, &joining, &mut found)?;

    let known = if has_store(&found) { list_known(&session, &desired, args).await? } else { Vec::new() };
    let mut listed = compare_all(&desired, &found, &known)?;
    let removals = removals(&session, &desired, known, args).await?;
    check_reconfigurations(&session, &mut listed, args.force).await?;
    let plan = converge::extend(joining, &listed, &removals)?;
    check_upgrades(&session, &desired, &listed, &plan).await?;

    let name = &desired.file.name;
    let steps: Vec<String> = choices.iter().map(ToString::to_string).chain(plan.differences()).collect();
    print_plan(&desired, &steps);
    probe_changed_endpoint(&desired, &found).await?;
    if args.dry_run {
        return Ok(());
    }
    if !steps.is_empty() {
        confirm::ask(&global, &format!("change cluster {name} as planned"))?;
    }
    // The credentials come first, because the user needs them most if a step fails.
    match &args.credentials {
        Some(file) if file.exists() => progress::warn(&format!("--credentials: {} exists and is kept", file.display())),
        Some(file) => replace_secret(file, &desired.credentials()?).with_context(|| file.display().to_string())?,
        None => {}
    }
    perform::all(&session, &plan).await?;
    probe_endpoint(&desired.endpoint()?).await;
    match kubeconfig {
        Some(file) => merge_kubeconfig(name, &session, &file).await?,
        None => progress::println(&format!("cluster {name} is ready")),
    }
    Ok(())
}

/// Asks all machines about themselves, and completes their desired configurations with what only they remember.
async fn survey(session: &Session<'_>, desired: &mut Desired) -> anyhow::Result<Vec<Found>> {
    desired.locate(session).await?;
    let questions = desired.targets.iter().map(|target| async move {
        (target.name().to_owned(), session.retry(target, "checking", async || ask(session, target).await).await)
    });
    let (answers, outcome) = Results(connect::bounded(questions).await).split();
    outcome?;
    let found: Vec<Found> = answers.into_iter().map(|(_, answer)| answer).collect();
    let joined = || found.iter().filter_map(|machine| machine.member.as_ref());
    if let Some(member) = joined().find(|member| member.has_store).or_else(|| joined().next()) {
        let patch = compare::subnets_patch(&desired.targets, member);
        desired.patch("the cluster's subnets", &patch)?;
    }
    for ((node, target), machine) in desired.file.nodes.iter().zip(&mut desired.targets).zip(&found) {
        if let Some(member) = &machine.member {
            target.config = compare::adopt(target, member).map_err(|error| node.error("hostname", one_line(&error)))?;
        }
    }
    Ok(found)
}

async fn ask(session: &Session<'_>, target: &Target) -> anyhow::Result<Found> {
    let answer = session.find(target).await?;
    let (version, mode) = (answer.version.version.trim_start_matches('v').to_owned(), answer.version.mode());
    let Some(mut client) = answer.member else { return Ok(Found { version, mode, member: None }) };
    // A machine on trial has the new version, but may still roll back. No other machine may reboot until it is sure.
    let upgrade = client.upgrade_status(UpgradeStatusRequest { with_quorum: false }).await?.into_inner();
    if matches!(upgrade.state(), UpgradeState::Rebooting | UpgradeState::Trial) {
        bail!("an upgrade is under way: {}", upgrade.message);
    }
    let config = client.get_config(GetConfigRequest {}).await?.into_inner();
    let member = Member {
        hostname: answer.version.hostname,
        has_store: !answer.version.store_address.is_empty(),
        running: Document::read("the running configuration", &config.running)?,
        stored: Document::read("the stored configuration", &config.stored)?,
    };
    Ok(Found { version, mode, member: Some(member) })
}

fn has_store(found: &[Found]) -> bool {
    found.iter().filter_map(|machine| machine.member.as_ref()).any(|member| member.has_store)
}

/// Derives a machine's state from its answer alone, which does not tell whether it has to be installed.
fn state(found: &Found) -> State {
    let has_store = found.member.as_ref().is_some_and(|member| member.has_store);
    match found.mode {
        Mode::ControlPlane => State::Member { role: Role::ControlPlane, has_store, ignored: Vec::new() },
        Mode::Worker => State::Member { role: Role::Worker, has_store, ignored: Vec::new() },
        Mode::Locked => State::Locked,
        Mode::Joining | Mode::Maintenance | Mode::Unspecified => {
            State::Unconfigured { dry_run: "it has not joined the cluster".to_owned() }
        }
    }
}

fn compare_all<'a>(desired: &'a Desired, found: &[Found], known: &[Target]) -> anyhow::Result<Vec<Listed<'a>>> {
    let is_running = has_store(found);
    let mut listed = Vec::new();
    for ((node, target), machine) in desired.file.nodes.iter().zip(&desired.targets).zip(found) {
        let member = machine.member.as_ref();
        let change = member.map(|member| compare::reconfiguration(&target.config, member)).transpose();
        let version = desired.file.version.clone().filter(|version| !is_version(version, &machine.version));
        listed.push(Listed {
            target,
            is_member: member.is_some(),
            is_serving: is_running && member.is_some_and(|member| member.has_store || target.role == Role::Worker),
            has_node: known.iter().any(|other| other.name() == target.name()),
            reconfiguration: change.with_context(|| target.name().to_owned())?.flatten(),
            needs_upgrade_first: false,
            upgrade: version.map(|to| Upgrade { from: machine.version.clone(), to, image: desired.image(node) }),
        });
    }
    Ok(listed)
}

fn is_listed(desired: &Desired, machine: &Target) -> bool {
    desired.targets.iter().any(|target| target.name() == machine.name())
}

fn describe_unlisted(machine: &Target) -> String {
    let name = machine.name();
    format!("{name} ({}): not in the file; it stays until `cluster apply --remove {name}`", machine.address)
}

/// Lists the cluster's machines. Unless some are to be removed, a failure is only a warning, because the run may be
/// meant to repair the API server.
async fn list_known(session: &Session<'_>, desired: &Desired, args: &Apply) -> anyhow::Result<Vec<Target>> {
    match members::known(session, &desired.targets).await {
        Err(error) if args.remove.is_empty() => {
            progress::warn(&format!("cannot look for machines that are not in the file: {}", one_line(&error)));
            Ok(Vec::new())
        }
        outcome => outcome.context("--remove"),
    }
}

/// Selects the machines that the user has named, and warns of the others that the file lacks.
async fn removals(
    session: &Session<'_>,
    desired: &Desired,
    known: Vec<Target>,
    args: &Apply,
) -> anyhow::Result<Vec<Removal>> {
    let names = &args.remove;
    let mut removals = Vec::new();
    for name in names.iter().filter(|name| known.iter().all(|machine| machine.name() != name.as_str())) {
        let in_pools = members::in_pools(&mut session.control_plane().await?).await?;
        ensure!(!in_pools.contains(name), "--remove: {name} belongs to a MachinePool, which manages it");
        // An unknown name is no error, because an interrupted run may have removed the machine.
        if args.remove_unreachable {
            let address = "no Node".to_owned();
            let worker = ClusterMachine { name: name.clone(), address, is_worker: true, ..ClusterMachine::default() };
            removals.push(Removal { target: Target::known(&worker)?, answers: false });
        } else {
            progress::warn(&format!(
                "--remove: there is no Node {name}; if you have deleted it, add --remove-unreachable to keep its \
                 machine from returning"
            ));
        }
    }
    let endpoint = desired.endpoint()?;
    for target in known.into_iter().filter(|machine| !is_listed(desired, machine)) {
        if names.iter().any(|name| name == target.name()) {
            volumes::warn_of_removal(&mut session.control_plane().await?, target.name()).await;
            let answers = session.has_member(&target.address, target.name()).await;
            ensure!(
                answers || args.remove_unreachable,
                "{} does not answer at {}: try again or, if it is gone for good, add --remove-unreachable",
                target.name(),
                target.address
            );
            let serves_endpoint = answers && target.address == endpoint.host;
            ensure!(!serves_endpoint, "{} has the endpoint's address: change that first", target.name());
            removals.push(Removal { target, answers });
        } else {
            progress::warn(&describe_unlisted(&target));
        }
    }
    Ok(removals)
}

/// Has each member check its new configuration, before the first one is changed.
async fn check_reconfigurations(session: &Session<'_>, listed: &mut [Listed<'_>], force: bool) -> anyhow::Result<()> {
    let mut checks = Vec::new();
    for machine in listed {
        checks.push(async move {
            let name = machine.target.name().to_owned();
            (name, check_reconfiguration(session, machine, force).await)
        });
    }
    Results(connect::bounded(checks.into_iter()).await).outcome().context("no machine was changed")
}

async fn check_reconfiguration(session: &Session<'_>, machine: &mut Listed<'_>, force: bool) -> anyhow::Result<()> {
    let target = machine.target;
    let will_be_upgraded = machine.is_serving && machine.upgrade.is_some();
    let Some(change) = &mut machine.reconfiguration else { return Ok(()) };
    // Outdated secrets look like such a change, and `--force` may have been meant for another one.
    let changes_keys = change.notes.iter().any(|note| note.starts_with("cluster.apiServer.encryptionConfiguration"));
    change.force = force && !changes_keys;
    let request = ApplyConfigRequest { dry_run: true, ..members::request(target, change) };
    let dry_run = async || {
        let mut client = session.find(target).await?.require_member()?;
        anyhow::Ok(client.apply_config(request.clone()).await?.into_inner().message)
    };
    match session.retry(target, "checking", dry_run).await {
        // The answer has the machine's warnings, and names any disk that the change would erase.
        Ok(message) => change.notes.push(message),
        // This cortenctl has accepted the field, so it belongs to a later version than the machine's.
        Err(error) if will_be_upgraded && one_line(&error).contains("unknown field") => {
            ensure!(
                machine.can_check_image(),
                "its configuration has a field of the new version, and also changes how it gets or verifies images: \
                 apply the version and these changes in separate runs"
            );
            machine.needs_upgrade_first = true;
        }
        Err(error) if changes_keys => {
            return Err(error.context("the encryption keys differ from the secrets, which this command never forces"));
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Fails if the plan would start an empty cluster although there are signs of an existing one.
async fn check_bootstrap(
    session: &Session<'_>,
    desired: &Desired,
    found: &[Found],
    plan: &Plan<'_>,
    args: &Apply,
) -> anyhow::Result<()> {
    const EMPTY: &str = "no control plane in the file has a store, so this would start an empty cluster";
    if !plan.bootstraps() {
        return Ok(());
    }
    ensure!(args.remove.is_empty(), "{EMPTY}: let the new control planes join before you remove the old ones");
    // Workers are configured only after the bootstrap.
    ensure!(
        found.iter().all(|machine| machine.mode != Mode::Joining),
        "{EMPTY}, but a worker is trying to join one: list its control planes, or see `cortenctl cluster restore`"
    );
    // An unattended run must not bootstrap the control planes of an interrupted restore.
    ensure!(
        session.global.insecure,
        "{EMPTY}: resume `cortenctl cluster restore` or, for a new cluster, add --insecure or --fingerprint"
    );
    let host = desired.endpoint()?.host;
    ensure!(!session.has_store(&host).await, "the cluster runs at {host}: list its control planes in the file");
    Ok(())
}

/// Gives each machine that will be installed from a file the version of that file, in place of its boot medium's.
fn expect_installed_versions(
    session: &Session<'_>,
    desired: &Desired,
    plan: &Plan<'_>,
    found: &mut [Found],
) -> anyhow::Result<()> {
    for ((node, target), machine) in desired.file.nodes.iter().zip(&desired.targets).zip(found) {
        let installation = session.installations.get(&target.address).filter(|_| plan.installs(target));
        let Some(version) = installation.and_then(Installation::version) else { continue };
        machine.version = version.map_err(|error| node.error("image", one_line(&error)))?;
        if let Some(expected) = desired.file.version.as_ref().filter(|it| !is_version(it, &machine.version)) {
            return Err(node.error("image", format!("has version {}, not {expected}", machine.version)).into());
        }
    }
    Ok(())
}

/// Fails if a machine lacks the image for its upgrade, or if the first machines to be upgraded refuse theirs.
async fn check_upgrades(
    session: &Session<'_>,
    desired: &Desired,
    listed: &[Listed<'_>],
    plan: &Plan<'_>,
) -> anyhow::Result<()> {
    for (node, machine) in desired.file.nodes.iter().zip(listed) {
        if let Some(upgrade) = &machine.upgrade {
            check_image(desired, node, upgrade)?;
        }
    }
    // Later stages cannot be checked yet, since a worker refuses to get ahead of the control planes.
    let Some(stage) = plan.stages.iter().find(|stage| plan::is_upgrade(stage)) else { return Ok(()) };
    let is_in_stage = |machine: &&Listed<'_>| stage.iter().any(|(target, _)| target.address == machine.target.address);
    if listed.iter().filter(is_in_stage).all(Listed::can_check_image) {
        members::upgrade(session, stage, true).await.context("no machine was changed")?;
    }
    Ok(())
}

fn check_image(desired: &Desired, node: &ClusterNode, upgrade: &Upgrade) -> anyhow::Result<()> {
    let message = match desired.local_image(node) {
        Some(path) if !path.is_file() => format!("{} does not exist", path.display()),
        None if node.image.is_none() => {
            format!("is required to upgrade {} from {} to {}", node.hostname, upgrade.from, upgrade.to)
        }
        _ => return Ok(()),
    };
    Err(node.error("image", message).into())
}

/// Warns if the endpoint does not answer. The machines work without it, so nothing else would show a mistake in it.
async fn probe_endpoint(endpoint: &Endpoint) {
    let connect = TcpStream::connect((endpoint.host.as_str(), endpoint.port));
    if let Err(error) = timeout(ENDPOINT_TIMEOUT, connect).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        progress::warn(&format!("kubeconfigs name the endpoint {endpoint}, which does not answer here: {error}"));
    }
}

/// Probes the endpoint if the members have another, so that the user sees a typo before it reaches every machine.
async fn probe_changed_endpoint(desired: &Desired, found: &[Found]) -> anyhow::Result<()> {
    let endpoint = desired.endpoint()?;
    if let Some(member) = found.iter().find_map(|machine| machine.member.as_ref())
        && member.running.check().is_ok_and(|running| running.cluster.endpoint != endpoint)
    {
        probe_endpoint(&endpoint).await;
    }
    Ok(())
}

fn print_plan(desired: &Desired, steps: &[String]) {
    if steps.is_empty() {
        progress::println("nothing to change");
        return;
    }
    progress::println(&format!("Plan for the cluster at {}:", desired.file.endpoint));
    for step in steps {
        progress::println(&format!("  {}", step.replace('\n', "\n  ")));
    }
}
