//! Command line of `cargo e2e`, `cargo api` and `cargo control`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use qemu::DriverName;
use tests::{api, control, e2e};

/// Run Corten's tests.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run end-to-end scenarios on a fresh cluster.
    E2e {
        /// Backend that runs the nodes.
        #[arg(long, value_enum, default_value = "qemu")]
        driver: DriverName,
        /// Leave the cluster running after a failure.
        #[arg(long)]
        keep: bool,
        /// Scenarios to run; by default all but the one that builds NVIDIA's driver.
        scenario: Vec<String>,
    },
    /// Run integration checks against a local API server and store.
    Api {
        /// Directory with upstream's kube-apiserver. Runs the checks against it and etcd, to validate the checks
        /// themselves.
        #[arg(long)]
        peer: Option<PathBuf>,
        /// Checks to run; all by default.
        check: Vec<String>,
    },
    /// Run integration checks of controller manager and scheduler with hollow nodes.
    Control {
        /// Number of writes between kills in the faults check; may be repeated.
        #[arg(long)]
        every: Vec<usize>,
        /// Checks to run; all by default.
        check: Vec<String>,
    },
    /// Build the image twice and compare the bytes.
    Image,
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::E2e { driver, keep, scenario } => e2e::run(driver, keep, &scenario),
        Command::Api { peer, check } => api::run(&check, peer.as_deref()),
        Command::Control { every, check } => control::run(&check, &every),
        Command::Image => tests::support::digest::same_bytes(&qemu::Hardware::default()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
