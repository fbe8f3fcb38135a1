//! The repository's development tasks, such as `cargo verify`. They run cargo and the program `tests` as child
//! processes, so this crate builds quickly. Its unit tests enforce the coding rules of the whole repository.
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

mod dashboard;
#[cfg(test)]
mod field_paths;
mod long_runs;
#[cfg(test)]
mod reference;
mod release;
mod setup;
mod step;
#[cfg(test)]
mod tidy;
mod verify;

use std::process::ExitCode;

use clap::Parser;

/// Run a task of the repository.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
enum Task {
    /// Run everything that continuous integration runs.
    Verify,
    /// Check the format, the types and the lints of the dashboard's JavaScript.
    Dashboard,
    /// Run the tests that are too slow for `verify`, and record their results.
    LongRuns(long_runs::Options),
    /// Make the files of a release from the commit that is checked out; see RELEASING.md.
    Release(release::Options),
    /// The part of `release` that runs in its build root.
    #[command(hide = true)]
    ReleaseAssets { boards: Vec<String> },
}

fn main() -> ExitCode {
    let outcome = match Task::parse() {
        Task::Verify => verify::run(),
        Task::Dashboard => dashboard::check(),
        Task::LongRuns(options) => long_runs::run(&options),
        Task::Release(options) => release::run(&options),
        Task::ReleaseAssets { boards } => release::assets::write(&boards),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
