//! `cortenctl apply-config` replaces the configuration of one machine, and `cortenctl patch` changes fields of the
//! configurations of several machines. [`rollout`] does the work for both.
//!
//! A file is validated locally first, so that errors are reported even if no machine is reachable.

pub(super) mod consent;
mod follow;
mod rollout;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use machine_api::v1::{ApplyConfigRequest, ApplyMode, ConfigPatch, EndTrialRequest};
use serde_json::json;
use tonic::Code;

use crate::connect::{Client, Credentials};
use crate::machines::Machines;
use crate::{Global, documents, sleeping_machines};
use rollout::Rollout;

/// The timeout for `--confirm` and `--revert`, which end a trial. A trial is a change that the machine reverts unless
/// it is confirmed in time. The timeout is needed because the connection may hang if the trial has changed the
/// machine's address.
const END_TRIAL_TIMEOUT: Duration = Duration::from_secs(40);
const DEFAULT_TRIAL_SECONDS: u32 = 120;

#[derive(Debug, clap::Args)]
pub(crate) struct ApplyConfig {
    /// Path to the machine configuration file
    #[arg(short, long, required_unless_present = "end")]
    file: Option<PathBuf>,
    /// Patch to apply to the file before it is sent, inline or as @FILE; can be repeated
    #[arg(short = 'p', long, value_name = "PATCH")]
    config_patch: Vec<String>,
    /// Bootstrap token with which the machine joins the cluster; overrides machine.token in the file
    #[arg(long)]
    token: Option<String>,
    #[command(flatten)]
    options: Options,
    /// Keep and store the configuration that was applied with --mode try
    #[arg(long, group = "end", conflicts_with_all = APPLYING)]
    confirm: bool,
    /// Revert the configuration that was applied with --mode try, without waiting for the timeout
    #[arg(long, group = "end", conflicts_with_all = APPLYING)]
    revert: bool,
}

/// The flags that apply a configuration, and so conflict with `--confirm` and `--revert`.
const APPLYING: [&str; 7] = ["file", "config_patch", "token", "mode", "timeout", "dry_run", "force"];

#[derive(Debug, clap::Args)]
pub(crate) struct Patch {
    /// Merge patch or JSON patch to apply, inline or as @FILE; can be repeated
    #[arg(short, long, required = true)]
    patch: Vec<String>,
    /// How long to wait for a machine to become healthy before the next machine is changed
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = apimachinery::duration::parse)]
    health_timeout: Duration,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
struct Options {
    /// When the change takes effect
    #[arg(short, long, value_enum, default_value_t)]
    mode: Mode,
    /// How long the machine waits to be confirmed (with --mode try) or to be reached again before it reverts the change
    /// [default: 2m with --mode try, else 5m]
    #[arg(long, value_parser = seconds, value_name = "DURATION")]
    timeout: Option<u32>,
    /// Show what would change and which services would restart, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Apply the configuration even if it may disconnect the machine, stop a service or leave stored data unreadable
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum Mode {
    /// Immediately if possible, otherwise at the next boot. Never reboots, and reverts a network change that breaks the
    /// connection
    #[default]
    Auto,
    /// Immediately. Fails if the change needs a reboot
    NoReboot,
    /// After a reboot, which starts immediately
    Reboot,
    /// At the next boot
    Staged,
    /// Immediately, but reverted after --timeout unless you run `apply-config --confirm`
    Try,
}

fn seconds(text: &str) -> anyhow::Result<u32> {
    let duration = apimachinery::duration::parse(text)?;
    match u32::try_from(duration.as_secs()) {
        Ok(seconds) if seconds > 0 => Ok(seconds),
        _ => anyhow::bail!("must be at least 1s"),
    }
}

impl Options {
    fn request(&self, config: &str, patches: Vec<ConfigPatch>) -> ApplyConfigRequest {
        let mode = match self.mode {
            Mode::Auto => ApplyMode::Auto,
            Mode::NoReboot => ApplyMode::NoReboot,
            Mode::Reboot => ApplyMode::Reboot,
            Mode::Staged => ApplyMode::Staged,
            Mode::Try => ApplyMode::Try,
        };
        // 0 lets the machine choose the timeout. Older machines have no default for a trial, so send one explicitly.
        let timeout_seconds = self.timeout.unwrap_or(if self.mode == Mode::Try { DEFAULT_TRIAL_SECONDS } else { 0 });
        ApplyConfigRequest {
            config: config.into(),
            patches,
            mode: mode.into(),
            dry_run: self.dry_run,
            timeout_seconds,
            force: self.force,
            allow_subnet_overlap: false,
        }
    }
}

pub(crate) async fn run(args: ApplyConfig, global: &Global) -> anyhow::Result<()> {
    // clap allows a missing file only with `--confirm` or `--revert`.
    let Some(file) = &args.file else { return end_trial(args.confirm, global).await };
    let mut patches = documents::patches(&args.config_patch)?;
    if let Some(token) = args.token {
        let text = json!({"machine": {"token": token}}).to_string();
        patches.push(ConfigPatch { name: "--token".to_owned(), text });
    }
    let request = args.options.request(documents::load(file, &patches)?.text(), Vec::new());
    let targets = Machines::find(global).await?.require_explicit()?.targets();
    anyhow::ensure!(targets.len() == 1, "this command takes one machine: name it with -n, or use `patch` for several");
    // The health timeout only applies between several machines, so it is unused here.
    Rollout { global, request, targets, health_timeout: Duration::ZERO }.run().await
}

/// Has each machine patch its own configuration, so that no secret leaves the machine and no concurrent change is lost.
pub(crate) async fn patch(args: Patch, global: &Global) -> anyhow::Result<()> {
    // The request has no configuration, so the patches apply to the machine's current configuration.
    let request = args.options.request("", documents::patches(&args.patch)?);
    let targets = Machines::find(global).await?.require_explicit()?.targets();
    // Machines that are powered off miss the change, which matters if it is meant for several machines or for the
    // settings under `cluster`. Warn now, because listing those machines needs the API servers, which the change may
    // restart.
    if targets.len() > 1 || request.patches.iter().any(|patch| patch.text.contains("cluster")) {
        sleeping_machines::warn(global).await;
    }
    Rollout { global, request, targets, health_timeout: args.health_timeout }.run().await
}

/// Sends a confirmed request to one member, and follows the change as `patch` does. With a `health_timeout`, it also
/// waits until the machine is healthy.
pub(super) async fn change_member(
    global: &Global,
    address: &str,
    credentials: &Credentials,
    request: ApplyConfigRequest,
    health_timeout: Option<Duration>,
) -> anyhow::Result<()> {
    let targets = vec![(address.to_owned(), credentials.clone())];
    let rollout = Rollout { global, request, targets, health_timeout: health_timeout.unwrap_or_default() };
    rollout.change(address, credentials, health_timeout.is_some()).await.map(drop)
}

/// Ends a trial that was started with `--mode try`. The configuration is kept if `confirm`, and otherwise reverted.
async fn end_trial(confirm: bool, global: &Global) -> anyhow::Result<()> {
    let request = EndTrialRequest { confirm, revision: None };
    let call = async {
        match connect_to_one(global).await?.end_trial(request).await {
            // `Aborted` means that the change took effect during the call. Retry on a new connection, because the old
            // connection does not prove that the machine is reachable with its new configuration.
            Err(status) if status.code() == Code::Aborted => connect_to_one(global).await?.end_trial(request).await?,
            result => result?,
        };
        anyhow::Ok(())
    };
    tokio::time::timeout(END_TRIAL_TIMEOUT, call).await.context("the machine does not answer")??;
    println!(
        "{}",
        if confirm { "configuration confirmed and stored" } else { "reverting to the previous configuration" }
    );
    Ok(())
}

async fn connect_to_one(global: &Global) -> anyhow::Result<Client> {
    Machines::find(global).await?.require_explicit()?.connect_single().await
}
