//! The machine daemon. Applies the machine configuration: network, certificates, service arguments and joining. Serves
//! the machine API on port 50000.
//!
//! Owns /var/lib/corten, /etc/kubernetes and /run/corten. Must never supervise processes (it asks PID 1), use the
//! Kubernetes API except for machines and administrators, or lose a working configuration: an invalid new one
//! is refused and leaves the stored one intact.
//!
//! Start reading at `boot.rs`. `credentials.rs` and `args.rs` produce the files that other services read, `review/`
//! checks changes, `apply/` accepts them, `converge/` carries them out, and `server/` has one file per RPC.

mod api_proxy;
mod apply;
mod args;
mod boot;
mod certificates;
mod config;
mod containerd;
mod converge;
mod credentials;
mod devices;
mod discovery;
mod disks;
mod display;
mod event_sources;
mod events;
mod files;
mod glob;
mod health;
mod images;
mod init;
mod inotify;
mod join;
mod kernel;
mod kernel_args;
mod kubeconfig;
mod layers;
mod log_shipping;
mod logs;
mod machine;
mod membership;
mod meminfo;
mod network;
mod power_button;
mod reports;
mod retry;
mod review;
mod revocations;
mod runtime_gc;
mod server;
mod snapshots;
mod sources;
mod sriov;
mod stages;
mod summary;
mod tenure;
#[cfg(test)]
mod tests;
mod time;
mod tokens;
mod trial;
mod udp;
mod upgrade;
mod virtual_ip;
mod watchdog;
mod web;

use std::path::PathBuf;
use std::sync::Arc;

use clap::Parser;
use daemon::task;

/// Applies the machine configuration and serves the machine API.
#[derive(Debug, Parser)]
#[command(name = "machined", disable_version_flag = true)]
struct Options {
    /// Directory to use as the file system root
    #[arg(long, default_value = "/")]
    root: PathBuf,
}

/// Runs machined with the command line `args` until `shutdown`.
pub fn run(args: Vec<String>, shutdown: daemon::Shutdown) -> daemon::Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: daemon::Shutdown) -> daemon::Outcome {
    let options = Options::try_parse_from(args)?;
    let machine = Arc::new(machine::Machine::new(options.root));
    tokio::spawn(task::finite("upgrade trial", trial::guard(machine.clone())));
    power_button::watch(&machine);
    tokio::spawn(task::lasting("service events", event_sources::services(machine.clone())));
    tokio::spawn(task::lasting("clock jumps", health::clock::watch(machine.clone())));
    tokio::select! {
        outcome = boot::run(machine.clone(), shutdown) => outcome,
        never = display::run(&machine) => match never {},
    }
}
