//! `cortenctl validate` checks a machine configuration file offline. The settings that are passed on to services are
//! checked only by a machine, which has those services.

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
    let config = documents::load(&args.file, &documents::patches(&args.config_patch)?)?.check()?;
    let arguments = &config.machine.settings.kernel.args;
    // The signed addon is the file that carries the kernel arguments under Secure Boot, and must match them. This check
    // is not part of loading, since `cortenctl gen addon` must accept a configuration whose addon is out of date.
    if let Some(addon) = &arguments.signed_addon {
        pe::signed_addon(addon, &arguments.command_line())
            .map_err(|error| anyhow::anyhow!("{}: machine.kernel.signedAddon {error}", args.file.display()))?;
    }
    for warning in &config.warnings {
        println!("{}", crate::output::printable(warning));
    }
    println!("{} is valid", args.file.display());
    println!(
        "not checked: the services' own files, and their limits on values; `cortenctl apply-config --dry-run` checks those"
    );
    Ok(())
}
