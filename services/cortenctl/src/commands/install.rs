//! `cortenctl install` writes the operating system to a disk of a machine in maintenance mode, which is a machine that
//! has booted from an ISO or the network and has no configuration yet. `cortenctl cluster` shares the flags and the
//! request.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use machine_api::v1::{InstallOptions, InstallRequest};
use tonic::Code;

use crate::connect::Client;
use crate::machines::Machines;
use crate::progress::{self, Progress};
use crate::{Global, confirm};

#[derive(Debug, clap::Args)]
#[command(mut_group("Selector", |group| group.required(true)))]
pub(crate) struct Install {
    #[command(flatten)]
    disk: DiskFlags,
    /// Do not reboot after the installation; the machine stays in maintenance mode
    #[arg(long)]
    no_reboot: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct DiskFlags {
    #[command(flatten)]
    selector: Selector,
    /// Erase the disk even if it is not blank
    #[arg(long, requires = "Selector")]
    wipe: bool,
    /// Unified kernel image to install [default: the one on the machine's boot medium]
    #[arg(long, requires = "Selector", value_name = "FILE")]
    image: Option<PathBuf>,
}

/// Conditions that exactly one disk must meet.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
#[group(multiple = true)]
struct Selector {
    /// Select the disk by its device path, such as /dev/sda. For a mirror, name two disks: /dev/sda,/dev/sdb
    #[arg(long, value_name = "DEVICE")]
    disk: Option<String>,
    /// Select the disk by its serial number; * matches any text. For a mirror, separate two serial numbers by a comma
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

/// The request to install a machine: the options and the image to upload.
#[derive(Clone)]
pub(super) struct Installation {
    pub(super) options: InstallOptions,
    /// Empty if the machine copies its boot medium.
    image: Arc<[u8]>,
}

impl DiskFlags {
    /// Reads the image. Returns `None` if no disk is selected.
    pub(super) fn read(&self) -> anyhow::Result<Option<Installation>> {
        if self.selector == Selector::default() {
            return Ok(None);
        }
        let read = |file: &PathBuf| std::fs::read(file).with_context(|| file.display().to_string());
        let image = self.image.as_ref().map(read).transpose()?;
        let Selector { disk: device, serial, model, wwid, size } = self.selector.clone();
        let image_bytes = image.as_ref().map(|image| image.len() as u64);
        let options = InstallOptions { device, size, serial, model, wwid, wipe: self.wipe, reboot: true, image_bytes };
        Ok(Some(Installation { options, image: image.unwrap_or_default().into() }))
    }
}

impl Installation {
    /// Installs as a cluster file says. Without an `image`, the machine copies its boot medium.
    pub(super) fn new(install: &machine_config::Install, image: Option<Arc<[u8]>>) -> Self {
        let machine_config::DiskSelector { device, size, serial, model, wwid, .. } = install.disk.clone();
        let size = size.map(|size| size.to_string());
        let image_bytes = image.as_ref().map(|image| image.len() as u64);
        let wipe = install.wipe;
        let options = InstallOptions { device, size, serial, model, wwid, wipe, reboot: true, image_bytes };
        Self { options, image: image.unwrap_or_else(|| Vec::new().into()) }
    }

    /// Returns the version of the image, or `None` if the machine copies its boot medium.
    pub(super) fn version(&self) -> Option<anyhow::Result<String>> {
        let read = || {
            let program = pe::Program::parse(&self.image).map_err(|error| anyhow::anyhow!("{error}"))?;
            let os_release = String::from_utf8_lossy(program.section(".osrel").unwrap_or_default());
            Ok(release::Release::from_os_release(&os_release)?.version)
        };
        (!self.image.is_empty()).then(read)
    }

    /// Installs the machine at `address`, and reports each of its steps.
    pub(super) async fn send(self, address: &str, client: &mut Client, report: impl Fn(&str)) -> anyhow::Result<()> {
        let first = InstallRequest { options: Some(self.options), image: Vec::new() };
        let rest = progress::upload(address, self.image).map(|image| InstallRequest { options: None, image });
        let mut steps = client.install(tokio_stream::iter(std::iter::once(first).chain(rest))).await?.into_inner();
        while let Some(step) = steps.message().await? {
            report(&step.message);
        }
        Ok(())
    }
}

pub(crate) async fn run(args: Install, global: &Global) -> anyhow::Result<()> {
    anyhow::ensure!(global.insecure, "only a machine in maintenance mode can be installed, which requires --insecure");
    let mut installation = args.disk.read()?.context("no disk is selected")?;
    installation.options.reboot = !args.no_reboot;
    let (machine, mut client) = Machines::find(global).await?.identify_single().await?;
    // Without --wipe the disk must be blank, and nothing is lost.
    if installation.options.wipe {
        // Older machines cannot tell in advance which disk they will select.
        let disk = match client.install_target(installation.options.clone()).await {
            Err(status) if status.code() == Code::Unimplemented => "the selected disk".to_owned(),
            answer => answer?.into_inner().disk,
        };
        confirm::ask(global, &format!("erase {disk} of {machine}"))?;
    }
    // `identify_single` has made sure that there is exactly one address.
    let address = global.nodes.concat();
    let _progress = Progress::spinner(&format!("{address}: installing"));
    installation.send(&address, &mut client, progress::println).await
}
