//! `cortenctl disks` lists the disks of machines, and what each contains. Its subcommands also repair mirrors.

use machine_api::v1::{Disk, DiskReplaceRequest, DiskSelection, DisksRequest};

use crate::connect::Client;
use crate::machines::Machines;
use crate::output::{self, Rows};
use crate::progress::{self, Progress};
use crate::{Global, confirm, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Disks {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    output: output::Output,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List all disks (the default)
    List,
    /// Replace a failed disk: rebuild a degraded mirror onto another disk while the machine runs
    Replace {
        #[command(flatten)]
        disk: OneDisk,
        /// Erase the disk even if it is not blank
        #[arg(long)]
        wipe: bool,
        /// Rebuild the mirror of this volume from machine.volumes [default: the mirror of the system disk]
        #[arg(long, value_name = "NAME")]
        volume: Option<String>,
    },
    /// Start a waiting mirror from an outdated or diverged disk, and discard all writes that the disk lacks
    Accept {
        #[command(flatten)]
        disk: OneDisk,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct OneDisk {
    /// Select the disk by its device path, such as /dev/sda
    #[arg(long, value_name = "DEVICE")]
    disk: Option<String>,
    /// Select the disk by its serial number
    #[arg(long)]
    serial: Option<String>,
    /// Select the disk by its WWID
    #[arg(long)]
    wwid: Option<String>,
}

impl OneDisk {
    fn name(&self) -> &str {
        self.disk.as_deref().or(self.serial.as_deref()).or(self.wwid.as_deref()).unwrap_or_default()
    }

    fn selection(self) -> DiskSelection {
        DiskSelection { device: self.disk, serial: self.serial, wwid: self.wwid }
    }
}

pub(super) const HEADING: &[&str] =
    &["DEVICE", "SIZE BYTES", "TYPE", "TRANSPORT", "MODEL", "SERIAL", "WWID", "CONTENTS"];

pub(crate) async fn run(args: Disks, global: &Global) -> anyhow::Result<()> {
    match args.action {
        None | Some(Action::List) => listing::print(global, args.output, HEADING, rows).await,
        Some(Action::Replace { disk, wipe, volume }) => replace(disk, wipe, volume, global).await,
        Some(Action::Accept { disk }) => accept(disk, global).await,
    }
}

async fn replace(disk: OneDisk, wipe: bool, volume: Option<String>, global: &Global) -> anyhow::Result<()> {
    let (machine, mut client) = Machines::find(global).await?.require_explicit()?.identify_single().await?;
    // Without --wipe the disk must be blank, and nothing is lost.
    if wipe {
        confirm::ask_in_cluster(global, &format!("erase the disk {} of {machine}", disk.name()))?;
    }
    let _progress = Progress::spinner(&format!("{machine}: replacing a disk"));
    let mut steps =
        client.disk_replace(DiskReplaceRequest { disk: Some(disk.selection()), wipe, volume }).await?.into_inner();
    while let Some(step) = steps.message().await? {
        progress::println(&step.message);
    }
    Ok(())
}

async fn accept(disk: OneDisk, global: &Global) -> anyhow::Result<()> {
    let (machine, mut client) = Machines::find(global).await?.require_explicit()?.identify_single().await?;
    let name = disk.name();
    confirm::ask_in_cluster(
        global,
        &format!("use the disk {name} of {machine}, and discard the writes that it lacks"),
    )?;
    client.disk_accept(disk.selection()).await?;
    output::text("accepted; the mirror starts in a moment\n")
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let row = |disk: Disk| {
        vec![
            disk.device,
            disk.size_bytes.to_string(),
            disk.kind,
            disk.transport,
            disk.model,
            disk.serial,
            disk.wwid,
            disk.contents,
        ]
    };
    Ok(client.disks(DisksRequest {}).await?.into_inner().disks.into_iter().map(row).collect())
}
