//! get config: prints a machine's configuration, including its secrets.

use machine_api::v1::GetConfigRequest;

use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Get {
    /// Print the running configuration, including its secrets
    Config {
        /// Print the configuration of the next boot instead
        #[arg(long)]
        stored: bool,
    },
}

pub(crate) async fn run(Get::Config { stored }: Get, global: &Global) -> anyhow::Result<()> {
    let mut client = Machines::find(global).await?.require_explicit()?.one().await?;
    let response = client.get_config(GetConfigRequest {}).await?.into_inner();
    if !stored && response.stored != response.running {
        eprintln!("cortenctl: the next boot uses another configuration (see --stored)");
    }
    output::text(if stored { &response.stored } else { &response.running })
}
