//! apply-config: validates locally first, so that errors are reported even if no machine is reachable.

use std::path::PathBuf;

use anyhow::{Context as _, Error, anyhow};
use apimachinery::config_file;
use machine_api::v1::ApplyConfigRequest;
use serde_json::Value;

use crate::Global;
use crate::connect;
use crate::machines::Machines;

#[derive(Debug, clap::Args)]
pub(crate) struct ApplyConfig {
    /// Path to the machine configuration file
    #[arg(short, long)]
    file: PathBuf,
    /// Connect without verifying the certificate, for a machine in maintenance mode
    #[arg(short, long)]
    insecure: bool,
    /// Bootstrap token to join with, overriding machine.token in the file
    #[arg(long)]
    token: Option<String>,
}

pub(crate) async fn run(args: ApplyConfig, global: &Global) -> anyhow::Result<()> {
    let mut text = std::fs::read_to_string(&args.file).with_context(|| args.file.display().to_string())?;
    machine_config::parse(&args.file.display().to_string(), &text).map_err(|problems| anyhow!("{problems}"))?;
    if let Some(token) = args.token {
        text = with_token(&text, token)?;
        machine_config::parse("--token", &text).map_err(|problems| anyhow!("{problems}"))?;
    }
    let mut client = if args.insecure {
        connect::insecure(global).await?
    } else {
        Machines::find(global).await?.require_explicit()?.one().await?
    };
    let response = client.apply_config(ApplyConfigRequest { config: text.into_bytes() }).await?.into_inner();
    println!("{}", response.message);
    Ok(())
}

/// Replaces `machine.token`. The result is JSON, which is valid YAML.
fn with_token(text: &str, token: String) -> anyhow::Result<String> {
    let mut config: Value = config_file::parse_lenient(text).map_err(Error::msg)?;
    config["machine"]["token"] = token.into();
    Ok(config.to_string())
}
