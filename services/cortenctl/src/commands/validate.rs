//! validate: the checks that a machine makes before it accepts a configuration.

use std::path::PathBuf;

use crate::documents;

#[derive(Debug, clap::Args)]
pub(crate) struct Validate {
    /// Path to the machine configuration file
    #[arg(short, long)]
    file: PathBuf,
    /// Patch to apply first, inline or as @FILE; can be repeated
    #[arg(short = 'p', long, value_name = "PATCH")]
    config_patch: Vec<String>,
}

pub(crate) fn run(args: &Validate) -> anyhow::Result<()> {
    documents::load(&args.file, &documents::patches(&args.config_patch)?)?;
    println!("{} is valid", args.file.display());
    Ok(())
}
