//! `cortenctl gen addon` packs the kernel arguments of a configuration into an addon for systemd-stub. Under Secure
//! Boot the kernel's command line must be signed, so the owner signs this addon and puts it into the configuration.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow, ensure};

use super::write_secret;
use crate::documents;

#[derive(Debug, clap::Args)]
pub(crate) struct Addon {
    /// Path to the machine configuration file
    #[arg(short, long)]
    file: PathBuf,
    /// Patch to apply to the file first, inline or as @FILE; can be repeated
    #[arg(short = 'p', long, value_name = "PATCH")]
    config_patch: Vec<String>,
    /// Path to systemd's addon stub for the machine's CPU architecture, such as addonx64.efi.stub
    #[arg(long, value_name = "FILE")]
    stub: PathBuf,
    /// File to write the unsigned addon to
    #[arg(short, long, default_value = "corten.addon.efi", value_name = "FILE")]
    output: PathBuf,
    /// Overwrite the file if it already exists
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(args: &Addon) -> anyhow::Result<()> {
    let config = documents::load(&args.file, &documents::patches(&args.config_patch)?)?.check()?;
    let arguments = &config.machine.settings.kernel.args;
    ensure!(!arguments.list.is_empty(), "{} has no machine.kernel.args", args.file.display());
    let stub = std::fs::read(&args.stub).with_context(|| args.stub.display().to_string())?;
    let addon =
        pe::addon(&stub, &arguments.command_line()).map_err(|error| anyhow!("{} {error}", args.stub.display()))?;
    write_secret(&args.output, &addon, args.force)?;
    println!("{}", args.output.display());
    Ok(())
}
