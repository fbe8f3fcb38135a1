//! apply-config and patch. A file is validated locally first, so that errors are reported even if no machine is
//! reachable.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use machine_api::v1::{ApplyConfigRequest, ApplyConfigResponse, ApplyMode, ConfigPatch, EndTrialRequest};
use serde_json::json;
use tonic::Code;

use crate::connect::Client;
use crate::machines::Machines;
use crate::{Global, documents};

/// Covers a connection that goes silent because the machine's address has changed.
const END_TRIAL_TIMEOUT: Duration = Duration::from_secs(40);
const DEFAULT_TRIAL_SECONDS: u32 = 60;

#[derive(Debug, clap::Args)]
pub(crate) struct ApplyConfig {
    /// Path to the machine configuration file
    #[arg(short, long, required_unless_present = "end")]
    file: Option<PathBuf>,
    /// Patch to apply to the file, inline or as @FILE; can be repeated
    #[arg(short = 'p', long, value_name = "PATCH")]
    config_patch: Vec<String>,
    /// Bootstrap token to join with, overriding machine.token in the file
    #[arg(long)]
    token: Option<String>,
    #[command(flatten)]
    options: Options,
    /// Keep and store the configuration that was applied with --mode try
    #[arg(long, group = "end", conflicts_with_all = APPLYING)]
    confirm: bool,
    /// End a trial early and return to the previous configuration
    #[arg(long, group = "end", conflicts_with_all = APPLYING)]
    revert: bool,
}

const APPLYING: [&str; 6] = ["file", "config_patch", "token", "mode", "timeout", "dry_run"];

#[derive(Debug, clap::Args)]
pub(crate) struct Patch {
    /// Merge patch or JSON patch, inline or as @FILE; can be repeated
    #[arg(short, long, required = true)]
    patch: Vec<String>,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
struct Options {
    /// Time at which the change takes effect
    #[arg(short, long, value_enum, default_value_t)]
    mode: Mode,
    /// Time to confirm a change in mode try, such as 30s or 5m [default: 1m]
    #[arg(long, value_parser = seconds, value_name = "DURATION")]
    timeout: Option<u32>,
    /// Show what would change and restart, without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum Mode {
    /// At once if possible, else at the next boot; never reboots
    #[default]
    Auto,
    /// At once; fails if a reboot is needed
    NoReboot,
    /// After a reboot, which starts now
    Reboot,
    /// At the next boot
    Staged,
    /// At once, but reverted after --timeout unless confirmed
    Try,
}

fn seconds(text: &str) -> anyhow::Result<u32> {
    let duration = apimachinery::duration::parse(text)?;
    u32::try_from(duration.as_secs()).ok().filter(|seconds| *seconds > 0).context("must be at least 1s")
}

impl Options {
    fn request(&self, config: &str, patches: Vec<ConfigPatch>) -> anyhow::Result<ApplyConfigRequest> {
        anyhow::ensure!(self.timeout.is_none() || self.mode == Mode::Try, "--timeout requires --mode try");
        let mode = match self.mode {
            Mode::Auto => ApplyMode::Auto,
            Mode::NoReboot => ApplyMode::NoReboot,
            Mode::Reboot => ApplyMode::Reboot,
            Mode::Staged => ApplyMode::Staged,
            Mode::Try => ApplyMode::Try,
        };
        let timeout_seconds = self.timeout.unwrap_or(DEFAULT_TRIAL_SECONDS);
        Ok(ApplyConfigRequest {
            config: config.into(),
            patches,
            mode: mode.into(),
            dry_run: self.dry_run,
            timeout_seconds,
        })
    }
}

pub(crate) async fn run(args: ApplyConfig, global: &Global) -> anyhow::Result<()> {
    let Some(file) = &args.file else { return end_trial(args.confirm, global).await };
    let mut patches = documents::patches(&args.config_patch)?;
    let token = args.token.map(|token| json!({"machine": {"token": token}}).to_string());
    patches.extend(token.map(|text| ConfigPatch { name: "--token".to_owned(), text }));
    let request = args.options.request(documents::load(file, &patches)?.text(), Vec::new())?;
    let mut client = connect_to_one(global).await?;
    print(&client.apply_config(request).await?.into_inner());
    Ok(())
}

/// Has each machine patch its own configuration, so that no secret leaves it and no concurrent change is lost.
pub(crate) async fn patch(args: Patch, global: &Global) -> anyhow::Result<()> {
    let request = args.options.request("", documents::patches(&args.patch)?)?;
    let work = async |node: &str, mut client: Client| {
        let response = client.apply_config(request.clone()).await?.into_inner();
        print(&ApplyConfigResponse { message: format!("{node}: {}", response.message), ..response });
        Ok(())
    };
    Machines::find(global).await?.require_explicit()?.each(work).await.1
}

async fn end_trial(confirm: bool, global: &Global) -> anyhow::Result<()> {
    let call = async || anyhow::Ok(connect_to_one(global).await?.end_trial(EndTrialRequest { confirm }).await);
    let calls = async {
        match call().await? {
            // The change took effect during the call. Only a new connection shows that the machine is still reachable.
            Err(status) if status.code() == Code::Aborted => call().await,
            result => Ok(result),
        }
    };
    tokio::time::timeout(END_TRIAL_TIMEOUT, calls).await.context("the machine does not answer")???;
    println!(
        "{}",
        if confirm { "configuration confirmed and stored" } else { "reverting to the previous configuration" }
    );
    Ok(())
}

async fn connect_to_one(global: &Global) -> anyhow::Result<Client> {
    Machines::find(global).await?.require_explicit()?.one().await
}

fn print(response: &ApplyConfigResponse) {
    let print = |line: &str| println!("{}", crate::output::printable(line));
    print(&response.message);
    for change in &response.changes {
        print(&format!("  {change}"));
    }
    if !response.restarts.is_empty() {
        print(&format!("  restarts: {}", response.restarts.join(", ")));
    }
}
