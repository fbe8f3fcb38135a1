//! Applies the planned steps to an SR-IOV physical function (PF) and its virtual functions, through sysfs and netlink.

use std::io;
use std::path::PathBuf;

use machine_config::Module;
use netlink::Handle;

use super::pf::{self, BUS, PhysicalFunction};
use super::plan::Step;
use crate::machine::Machine;
use crate::subsystems::kernel;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error("{0}: {1}")]
    Write(PathBuf, io::Error),
    #[error(transparent)]
    Module(#[from] kernel::Error),
    #[error("no driver has bound to the function; cortenctl dmesg may say why")]
    NotTaken,
}

pub(super) async fn apply(machine: &Machine, handle: &Handle, pf: &PhysicalFunction, step: &Step) -> Result<(), Error> {
    let address = |number: u16| pf.functions[usize::from(number)].address.as_str();
    let file = |address: &str, name: &str| pf::directory(&machine.paths, address).join(name);
    let link = pf.link.unwrap_or_default();
    match *step {
        Step::LinkUp => Ok(handle.set_up(link).await?),
        Step::Autoprobe(on) => write(file(&pf.address, "sriov_drivers_autoprobe"), u8::from(on).to_string()).await,
        Step::Count(count) => write(file(&pf.address, "sriov_numvfs"), count.to_string()).await,
        Step::Unbind(number) => write(file(address(number), "driver/unbind"), address(number).to_owned()).await,
        Step::Set(number, setting) => Ok(handle.set_function(link, number, setting).await?),
        Step::Override(number, ref name) => {
            write(file(address(number), "driver_override"), name.clone().unwrap_or_default()).await
        }
        Step::Bind(number, ref name) => bind(machine, address(number), name.as_deref()).await,
    }
}

/// Has the kernel bind a driver to a function. If no loaded driver takes the function, a kernel module is loaded and
/// the probe is repeated. The module is `driver` if that is given, and is found by the function's modalias if not.
async fn bind(machine: &Machine, address: &str, driver: Option<&str>) -> Result<(), Error> {
    let bus = machine.paths.at(BUS);
    let directory = pf::directory(&machine.paths, address);
    // Writing succeeds even if no driver takes the device.
    let probe = async || {
        write(bus.join("drivers_probe"), address.to_owned()).await?;
        Ok::<_, Error>(pf::driver(&directory).is_some())
    };
    if probe().await? {
        return Ok(());
    }
    let name = driver.map(str::to_owned).or_else(|| pf::text(&directory.join("modalias"))).ok_or(Error::NotTaken)?;
    kernel::load(machine, &Module { name, parameters: Vec::new() }).await?;
    if probe().await? { Ok(()) } else { Err(Error::NotTaken) }
}

/// Writes to sysfs on another thread, because a driver may take seconds. Without the line break, an empty value would
/// not be written at all.
async fn write(file: PathBuf, value: String) -> Result<(), Error> {
    tokio::fs::write(&file, value + "\n").await.map_err(|error| Error::Write(file, error))
}
