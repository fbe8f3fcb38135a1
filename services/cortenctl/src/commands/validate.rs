//! `cortenctl validate` checks a machine configuration file offline. It does not check the settings that are passed on
//! to services, because that requires the services themselves, which only a machine has.

use std::path::PathBuf;

use crate::documents;

#[derive(Debug, clap::Args)]
pub(crate) struct Validate {
    /// Path to the machine configuration file
    #[arg(short, long)]
    file: PathBuf,
    /// Patch to apply to the file first, inline or as @FILE; can be repeated
    #[arg(short = 'p', long, value_name = "PATCH")]
    config_patch: Vec<String>,
}

pub(crate) fn run(args: &Validate) -> anyhow::Result<()> {
    let config = documents::load(&args.file, &documents::patches(&args.config_patch)?)?.check()?;
    let arguments = &config.machine.settings.kernel.args;
    // Under Secure Boot, the kernel arguments come from a signed addon file, which must contain the same arguments as
    // the configuration. This check is not part of loading, since `cortenctl gen addon` must accept a configuration
    // whose addon is out of date.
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
