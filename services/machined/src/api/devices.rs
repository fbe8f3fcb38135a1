//! The RPC Devices, which lists the PCI and USB devices and their allocations to pods.

use daemon::task::BlockingQueue;
use machine_api::v1::DevicesResponse;
use machine_config::Devices;
use tonic::Status;

use crate::host::devices;
use crate::machine::Machine;

/// Scans get a queue of their own, because a driver may hang while it queries its hardware.
static SCANS: BlockingQueue = BlockingQueue::new();

/// Lists the devices. `config` is `None` until the machine is a member of a cluster.
///
/// If the service `device-manager` is unavailable, the devices are scanned directly, and the response's `unmanaged`
/// gives the reason.
pub(super) async fn call(machine: &Machine, config: Option<&Devices>) -> Result<DevicesResponse, Status> {
    let reported = match config {
        None => Err("device-manager starts once the machine is in a cluster".to_owned()),
        Some(config) if !config.enabled => Err("device-manager is switched off".to_owned()),
        Some(_) => {
            devices::status(&machine.paths).await.map_err(|error| format!("device-manager does not answer: {error}"))
        }
    };
    let (devices, unmanaged) = match reported {
        Ok(devices) => (devices, String::new()),
        Err(reason) => {
            let root = devices::host_root(&machine.paths, config);
            (SCANS.run(move || devices::scan(&root)).await, reason)
        }
    };
    let devices = serde_json::to_vec(&devices).map_err(|error| Status::internal(error.to_string()))?;
    Ok(DevicesResponse { devices, unmanaged })
}
