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
    // The generator panics if its writer fails, as a closed pipe does.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "cortenctl", &mut script);
    output::text(&String::from_utf8(script)?)
}
