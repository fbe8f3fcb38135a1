//! `cortenctl get config` prints a machine's configuration, including its secrets. This file also dispatches `get
//! devices` and `get layers`.

use machine_api::v1::GetConfigRequest;
use machine_config::Document;

use super::{devices, layers};
use crate::machines::Machines;
use crate::{Global, listing, output};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Get {
    /// Print a machine's running configuration, including its secrets
    #[command(after_help = crate::help::examples(&["get config -n worker-1"]))]
    Config {
        /// Print the stored configuration, which the next boot uses, instead
        #[arg(long)]
        stored: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: Format,
    },
    /// List GPUs, NICs and other devices with their device classes, health and users
    #[command(alias = "device")]
    Devices(devices::Devices),
    /// List the driver layers (add-on images with kernel modules) and their states
    Layers(output::Output),
}

#[derive(Debug, Clone, Copy, Default, clap::ValueEnum)]
pub(crate) enum Format {
    /// The text as the machine stores it
    #[default]
    Yaml,
    /// One object, with all documents merged
    Json,
}

pub(crate) async fn run(get: Get, global: &Global) -> anyhow::Result<()> {
    match get {
        Get::Config { stored, output } => config(stored, output, global).await,
        Get::Devices(args) => devices::run(args, global).await,
        Get::Layers(output) => listing::print(global, output, layers::HEADING, layers::rows).await,
    }
}

async fn config(stored: bool, output: Format, global: &Global) -> anyhow::Result<()> {
    let mut client = Machines::find(global).await?.require_explicit()?.connect_single().await?;
    let response = client.get_config(GetConfigRequest {}).await?.into_inner();
    if !stored && response.stored != response.running {
        eprintln!("cortenctl: the next boot uses another configuration (see --stored)");
    }
    let text = if stored { &response.stored } else { &response.running };
    match output {
        Format::Yaml => output::text(text),
        Format::Json => output::text(&format!("{}\n", Document::read("config", text)?.tree())),
    }
}
