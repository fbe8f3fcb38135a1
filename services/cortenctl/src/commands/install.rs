//! install: puts the operating system on a disk of a machine in maintenance mode.

use std::path::PathBuf;

use anyhow::Context as _;
use machine_api::v1::{InstallOptions, InstallRequest};

use crate::Global;
use crate::machines::Machines;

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
    let mut requests = vec![InstallRequest { options: Some(options), image: Vec::new() }];
    let chunks = image.iter().flat_map(|image| image.chunks(machine_api::CHUNK));
    requests.extend(chunks.map(|chunk| InstallRequest { options: None, image: chunk.to_vec() }));
    let mut progress =
        Machines::find(global).await?.one().await?.install(tokio_stream::iter(requests)).await?.into_inner();
    while let Some(step) = progress.message().await? {
        println!("{}", crate::output::printable(&step.message));
    }
    Ok(())
}
