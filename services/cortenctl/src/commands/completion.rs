//! `cortenctl completion` prints a script with which a shell completes commands and flags.

use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::{Cli, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Completion {
    /// Shell to print the script for
    shell: Shell,
}

pub(crate) fn run(args: &Completion) -> anyhow::Result<()> {
    // Generate into a buffer, because the generator panics if a write fails, for example on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "cortenctl", &mut script);
    output::text(&String::from_utf8(script)?)
}
