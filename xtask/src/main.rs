//! Tasks of the repository. They run cargo and the program `tests` as child processes, so this crate builds quickly.
//! Its unit tests hold the rules of the code base.

#[cfg(test)]
mod field_paths;
#[cfg(test)]
mod tidy;
mod verify;
mod workspace;

use std::process::ExitCode;

use clap::Parser;

/// Run a task of the repository.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
enum Task {
    /// Run everything that continuous integration runs.
    Verify,
}

fn main() -> ExitCode {
    let outcome = match Task::parse() {
        Task::Verify => verify::run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
