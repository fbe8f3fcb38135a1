//! gen addon: the kernel arguments of a configuration as an addon for systemd-stub, for the owner to sign.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow, ensure};

use super::write_secret;
use crate::documents;

#[derive(Debug, clap::Args)]
pub(crate) struct Addon {
    /// Path to the machine configuration file
    #[arg(short, long)]
    file: PathBuf,
    /// Patch to apply first, inline or as @FILE; can be repeated
    #[arg(short = 'p', long, value_name = "PATCH")]
    config_patch: Vec<String>,
    /// systemd's empty addon for the machine's processor, such as addonx64.efi.stub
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
    let addon = pe::addon(&stub, &arguments.command_line()).map_err(|e| anyhow!("{} {e}", args.stub.display()))?;
    write_secret(&args.output, &addon, args.force)?;
    println!("{}", args.output.display());
    Ok(())
}
