//! install: puts the operating system on a disk of a machine in maintenance mode.

use std::path::PathBuf;

use anyhow::Context as _;
use machine_api::v1::{InstallOptions, InstallRequest};
use tonic::Code;

use crate::machines::Machines;
use crate::{Global, confirm};

#[derive(Debug, clap::Args)]
pub(crate) struct Install {
    #[command(flatten)]
    selector: Selector,
    /// Erase the disk even if it is not blank
    #[arg(long)]
    wipe: bool,
    /// Unified kernel image to install [default: the one on the machine's boot medium]
    #[arg(long, value_name = "FILE")]
    image: Option<PathBuf>,
    /// Stay in maintenance mode afterwards
    #[arg(long)]
    no_reboot: bool,
}

/// Conditions that exactly one disk must meet.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct Selector {
    /// Select the disk by its device path, such as /dev/sda
    #[arg(long, value_name = "DEVICE")]
    disk: Option<String>,
    /// Select the disk by its serial number; * matches any text
    #[arg(long)]
    serial: Option<String>,
    /// Select the disk by its model; * matches any text
    #[arg(long)]
    model: Option<String>,
    /// Select the disk by its WWID; * matches any text
    #[arg(long)]
    wwid: Option<String>,
    /// Select the disk by its size, such as 480GB or '>= 100GB, < 2TB'
    #[arg(long)]
    size: Option<String>,
}

pub(crate) async fn run(args: Install, global: &Global) -> anyhow::Result<()> {
    anyhow::ensure!(global.insecure, "only a machine in maintenance mode can be installed, which requires --insecure");
    let read = |file: &PathBuf| std::fs::read(file).with_context(|| file.display().to_string());
    let image = args.image.as_ref().map(read).transpose()?;
    let Selector { disk: device, serial, model, wwid, size } = args.selector;
    let image_bytes = image.as_ref().map(|image| image.len() as u64);
    let options =
        InstallOptions { device, size, serial, model, wwid, wipe: args.wipe, reboot: !args.no_reboot, image_bytes };
    let (machine, mut client) = Machines::find(global).await?.identify_one().await?;
    // Without --wipe the disk must be blank, and nothing is lost.
    if args.wipe {
        let disk = match client.install_target(options.clone()).await {
            Err(status) if status.code() == Code::Unimplemented => "the selected disk".to_owned(),
            answer => answer?.into_inner().disk,
        };
        confirm::ask(global, &format!("erase {disk} of {machine}"))?;
    }
    let mut requests = vec![InstallRequest { options: Some(options), image: Vec::new() }];
    let chunks = image.iter().flat_map(|image| image.chunks(machine_api::CHUNK));
    requests.extend(chunks.map(|chunk| InstallRequest { options: None, image: chunk.to_vec() }));
    let mut progress = client.install(tokio_stream::iter(requests)).await?.into_inner();
    while let Some(step) = progress.message().await? {
        println!("{}", crate::output::printable(&step.message));
    }
    Ok(())
}
