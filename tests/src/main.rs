//! Command line of `cargo e2e`, `cargo api` and `cargo control`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tests::runner::{self, Options, Selection};
use tests::support::digest;
use tests::{api, control, e2e};

/// Run Corten's tests.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Command {
    /// Run end-to-end scenarios on a fresh cluster.
    E2e(e2e::Options),
    /// Run integration checks against a local API server and store.
    Api {
        /// Directory with upstream's kube-apiserver. Runs the checks against it and etcd, to validate the checks
        /// themselves.
        #[arg(long)]
        peer: Option<PathBuf>,
        #[command(flatten)]
        selection: Selection,
    },
    /// Run integration checks of controller manager and scheduler with hollow nodes.
    Control {
        /// Number of writes between kills in the faults check; may be repeated.
        #[arg(long)]
        every: Vec<usize>,
        #[command(flatten)]
        selection: Selection,
    },
    /// Build the image twice and compare the bytes, and collect its licences.
    Image,
    /// Check the licences and bans of dependencies, and the hosted workflows.
    Repository,
    /// Build the documentation site and check its links.
    Book,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    arguments.options.install();
    let outcome = match arguments.command {
        Command::E2e(options) => e2e::run(options),
        Command::Api { peer, selection } => api::run(&selection, peer.as_deref()),
        Command::Control { every, selection } => control::run(&selection, &every),
        Command::Repository => tests::repository::run(),
        Command::Book => tests::book::run(),
        Command::Image => {
            let request = image::Request { board: qemu::hardware::DEFAULT_BOARD.to_owned(), ..Default::default() };
            let test = runner::test("same_bytes", move || digest::same_bytes(&request));
            runner::run(&Selection::default(), &["corten"], vec![test, runner::test("licenses", tests::licenses::run)])
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
