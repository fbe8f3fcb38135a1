//! The machine's devices, as `device-manager` reports them or, without it, as the kernel does.

use std::io;
use std::path::Path;
use std::time::Duration;

use device_api::{DeviceStatus, STATUS_SOCKET};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;

use crate::machine::Paths;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Asks `device-manager` for the devices with their classes and allocations. Fails if it does not run.
pub(crate) async fn status() -> io::Result<Vec<DeviceStatus>> {
    ask(Path::new(STATUS_SOCKET)).await
}

/// Returns true if `device-manager` has no arguments, as is also the case early in the boot.
pub(crate) fn is_switched_off(paths: &Paths) -> bool {
    node_services::SERVICES.iter().any(|spec| spec.name == "device-manager" && !paths.at(spec.args_file()).exists())
}

async fn ask(socket: &Path) -> io::Result<Vec<DeviceStatus>> {
    let mut json = Vec::new();
    tokio::time::timeout(TIMEOUT, async { UnixStream::connect(socket).await?.read_to_end(&mut json).await }).await??;
    Ok(serde_json::from_slice(&json)?)
}

/// Lists the devices below `root` without classes and allocations. Blocks, since drivers may ask their hardware.
pub(crate) fn scan(root: &Path) -> Vec<DeviceStatus> {
    let status = |device| {
        let sensors = device_inventory::sensors(root, &device);
        DeviceStatus { device, sensors, ..DeviceStatus::default() }
    };
    device_inventory::scan(root).into_iter().map(status).collect()
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::UnixListener;

    use super::*;

    /// Taking an answer that was cut short for "no devices" would hide allocations.
    #[tokio::test]
    async fn only_a_complete_answer_counts() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("status.sock");
        assert_eq!(ask(&socket).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        let listener = UnixListener::bind(&socket).unwrap();
        for (answer, expected) in [(r#"[{"name": "usb-1-1", "replicas": 2}]"#, Some(2)), ("[{", None), ("", None)] {
            let serve = async { listener.accept().await.unwrap().0.write_all(answer.as_bytes()).await.unwrap() };
            let (found, ()) = tokio::join!(ask(&socket), serve);
            assert_eq!(found.ok().map(|devices| devices[0].replicas), expected, "{answer}");
        }
    }
}
