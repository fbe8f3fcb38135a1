//! The machine daemon. Applies the machine configuration: network, certificates, service arguments and joining. Serves
//! the machine API on port 50000.
//!
//! machined owns /var/lib/corten, /etc/kubernetes and /run/corten. It follows three rules:
//!
//! - It never supervises processes, but asks PID 1 to do so.
//! - It uses the Kubernetes API only to manage machines and to serve administrators.
//! - It never loses a working configuration. An invalid configuration is refused, and the stored one stays intact.
//!
//! Nothing may block an async worker. Calls that can wait for a disk or the kernel go through `host/blocking.rs`.
//!
//! Start reading at `boot/mod.rs` and `subsystems/table.rs`. Each directory uses only those below it in this table:
//!
//! | directory | contents |
//! |---|---|
//! | `boot/` | the boot sequence; unlocking the disk, maintenance mode, sources of a first configuration |
//! | `api/` | the machine API: authorization, and one file per RPC |
//! | `status/` | health checks, metrics and the dashboard |
//! | `subsystems/` | network, time, services and whatever else follows the configuration |
//! | `upgrade/`, `images/` | system images and their trial boot; container images |
//! | `crio/` | the files of CRI-O |
//! | `storage/` | listing, backing up, restoring and moving the volumes of `local-storage` |
//! | `config/` | the stored configuration and its changes: try mode, staging, fallback |
//! | `identity/`, `disks/` | certificates and joining; partitions, encryption and the ESP |
//! | `host/`, `machine/` | files, logs and sockets; the state that all modules share |

mod api;
mod boot;
mod config;
mod crio;
mod disks;
mod host;
mod identity;
mod images;
mod machine;
mod status;
mod storage;
mod subsystems;
#[cfg(test)]
mod tests;
mod upgrade;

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
///
/// # Errors
/// The arguments are invalid, a port cannot be bound, the TPM cannot be locked, or the services' files cannot be made.
/// A missing or invalid configuration is no error: the machine waits for another.
pub fn run(args: Vec<String>, shutdown: daemon::Shutdown) -> daemon::Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: daemon::Shutdown) -> daemon::Outcome {
    let options = Options::try_parse_from(args)?;
    let machine = Arc::new(machine::Machine::new(options.root));
    tokio::spawn(task::finite("upgrade trial", upgrade::trial::guard(machine.clone())));
    tokio::spawn(task::finite("leftover watchdog", subsystems::watchdog::ipmi::stop_leftover(machine.clone())));
    boot::power_button::watch(&machine);
    let _guest_agent = boot::guest_agent::start(&machine, &shutdown);
    tokio::spawn(task::lasting("service events", status::service_events::run(machine.clone())));
    tokio::spawn(task::lasting("clock jumps", status::health::clock::watch(machine.clone())));
    tokio::spawn(task::lasting("LLDP", subsystems::network::lldp::run(machine.clone())));
    tokio::select! {
        outcome = boot::run(machine.clone(), shutdown) => outcome,
        never = status::display::run(&machine) => match never {},
    }
}
