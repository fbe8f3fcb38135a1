//! Creates and configures the SR-IOV virtual functions of `machine.devices.sriov`. A physical function (PF) is the
//! device that provides them, usually a port of a NIC. "Function" alone means a virtual function.
//!
//! A task reconciles the functions whenever the configuration or a device changes. `pf.rs` observes, `desired.rs`,
//! `plan.rs` and `executor.rs` decide, and `apply.rs` acts. Only settings that machined has recorded as its own are
//! ever undone, and a function in use is never changed in a way that would disconnect its user.

mod apply;
mod desired;
mod executor;
mod pf;
mod plan;
mod problem;
mod task;
#[cfg(test)]
mod tests;

use std::time::Duration;

use device_api::{Device, DeviceStatus};
use machine_config::Config;
use netlink::Handle;

use crate::config::Publisher;
use crate::machine::{Machine, Paths};
use desired::Record;
use pf::PhysicalFunction;
use plan::Holders;
use problem::Problem;
pub(super) use task::run;

pub(super) const NAME: &str = "SR-IOV";
/// The record of what machined has configured. Like the functions, it survives a restart of machined, but not a reboot.
const RECORD: &str = "/run/corten/sriov.json";
/// Time for which the boot waits for the functions. A driver that hangs must not keep the machine off the network.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReviewError {
    #[error("{0}; end that use first, or use --mode staged or --mode reboot")]
    InUse(String),
    #[error("machine.devices.sriov: cannot tell which functions are in use: {0}")]
    Unobservable(#[from] netlink::Error),
}

/// Delays the boot until the task's first pass is done, because changing a PF's number of functions interrupts its
/// link.
pub(crate) async fn wait_for_functions(machine: &Machine, publisher: &Publisher) {
    if tokio::time::timeout(BOOT_TIMEOUT, publisher.started(NAME)).await.is_err() {
        machine.console_warn("machine.devices.sriov: the functions are not ready yet; the boot goes on");
    }
}

/// Checks a change that is applied without a reboot, and returns a note for each part that cannot take effect.
///
/// # Errors
/// Fails if the change would disturb a function that is in use, or if the PFs cannot be read.
pub(crate) async fn review(machine: &Machine, old: &Config, new: &Config) -> Result<Vec<String>, ReviewError> {
    let entries = &new.machine.devices.sriov;
    if *entries == old.machine.devices.sriov || !machine.owns_kernel {
        return Ok(Vec::new());
    }
    let handle = Handle::new()?;
    let record = read_record(&machine.paths);
    let holders = holders(machine).await;
    // A job is the desired state of one PF. The jobs are only planned here, to learn what would block them.
    let (jobs, mut problems) = desired::jobs(entries, &scan(&machine.paths).await, &record);
    for job in jobs {
        let pf = PhysicalFunction::read(&handle, &machine.paths, &job.address).await?;
        let earlier = record.get(&job.address).map(Vec::as_slice).unwrap_or_default();
        let reasons = plan::plan(&pf, &job.functions, earlier, &holders).reasons;
        problems.extend(reasons.into_iter().map(|reason| job.problem(reason)));
    }
    let in_use: Vec<String> = problems.iter().filter(|problem| problem.is_in_use()).map(Problem::to_string).collect();
    if !in_use.is_empty() {
        return Err(ReviewError::InUse(in_use.join("; ")));
    }
    Ok(problems.iter().map(Problem::to_string).collect())
}

async fn scan(paths: &Paths) -> Vec<Device> {
    let root = paths.at("/");
    tokio::task::spawn_blocking(move || device_inventory::scan(&root)).await.unwrap_or_default()
}

/// Asks `device-manager` which pods and claims the devices are allocated to.
async fn holders(machine: &Machine) -> Holders {
    let held = |status: DeviceStatus| {
        let names: Vec<String> = status.allocations.iter().map(ToString::to_string).collect();
        if names.is_empty() { None } else { Some((status.device.address, names.join(", "))) }
    };
    if crate::host::devices::is_switched_off(&machine.paths) {
        return Holders::Unmanaged;
    }
    match crate::host::devices::status(&machine.paths).await {
        Ok(devices) => Holders::Known(devices.into_iter().filter_map(held).collect()),
        Err(_) => Holders::Unknown,
    }
}

fn read_record(paths: &Paths) -> Record {
    let json = std::fs::read(paths.at(RECORD)).ok();
    json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
}
