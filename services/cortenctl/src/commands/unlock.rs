//! `cortenctl unlock` sends the recovery passphrase to a machine that cannot open its encrypted disk by itself, as
//! after a change of its TPM.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use machine_api::v1::UnlockRequest;

use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Unlock {
    /// File whose first line is the recovery passphrase
    #[arg(long, value_name = "FILE")]
    passphrase_file: PathBuf,
    /// Seal the disk's key again, to the machine's current TPM and Secure Boot state
    #[arg(long)]
    reseal: bool,
}

pub(crate) async fn run(args: Unlock, global: &Global) -> anyhow::Result<()> {
    // A locked machine cannot read its certificate from the disk, so it cannot be verified against the cluster's CA.
    // `--fingerprint` sets `insecure` too.
    ensure!(global.insecure, "unlocking requires the --fingerprint from the machine's console, or --insecure");
    let file = &args.passphrase_file;
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    let passphrase = text.lines().next().unwrap_or_default().to_owned();
    Machines::find(global)
        .await?
        .connect_single()
        .await?
        .unlock(UnlockRequest { passphrase, reseal: args.reseal })
        .await?;
    output::text(if args.reseal { "unlocked, and the key is sealed again\n" } else { "unlocked\n" })?;
    Ok(())
}
