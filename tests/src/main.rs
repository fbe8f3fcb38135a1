//! Runner for end-to-end scenarios, integration checks, benchmarks and `cargo verify`.
//!
//! Owns the list of scenarios and the order of checks. A scenario must access a cluster only as users do: through
//! kubectl, cortenctl, the console and the power switch. It never sleeps, but waits for a condition with a deadline.
//! Start reading at [`scenarios`].

mod api;
mod bench;
mod context;
mod control;
mod device_lab;
mod dhcp_server;
mod digest;
mod docker_save;
mod e2e;
#[cfg(test)]
mod field_paths;
mod inspector;
mod made_machine;
mod name_server;
mod nginx;
mod openssl;
mod packages;
mod plugin;
mod random;
mod scenarios;
#[cfg(test)]
mod tidy;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use qemu::DriverName;

/// Run Corten's tests and benchmarks.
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
    /// Run a performance benchmark.
    #[command(subcommand, name = "benchmark", alias = "bench")]
    Bench(Benchmark),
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
    /// Run everything that continuous integration runs.
    Verify,
}

#[derive(Subcommand)]
enum Benchmark {
    #[command(flatten)]
    General(bench::command::Bench),
    /// Measure custom resources, policies and webhooks beside upstream's.
    Extension(api::extension::benchmark::Options),
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::E2e { driver, keep, scenario } => e2e::run(driver, keep, &scenario),
        Command::Bench(Benchmark::General(bench)) => bench::command::run(bench),
        Command::Bench(Benchmark::Extension(options)) => api::extension::benchmark::run(&options),
        Command::Api { peer, check } => api::run(&check, peer.as_deref()),
        Command::Control { every, check } => control::run(&check, &every),
        Command::Verify => verify::run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
