//! The machine's devices, as `device-manager` reports them or, without it, as the kernel does.

use std::io;
use std::path::Path;
use std::time::Duration;

use device_api::{Class, Device, DeviceStatus, Kind, STATUS_SOCKET};
use machine_config::Config;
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

/// Returns a note on each whole card that a class selects while the machine's network takes all cards.
///
/// The network cannot leave such cards out by itself, since one of them may be the only way to the machine.
pub(crate) async fn review(paths: &Paths, config: &Config) -> Vec<String> {
    let (devices, root) = (&config.machine.devices, paths.at("/"));
    if !devices.enabled || devices.settings.classes.is_empty() || !config.machine.network.interfaces.is_empty() {
        return Vec::new();
    }
    let found = tokio::task::spawn_blocking(move || device_inventory::scan(&root)).await.unwrap_or_default();
    found.iter().filter_map(|device| contested(&devices.settings.classes, device)).collect()
}

fn contested(classes: &[Class], device: &Device) -> Option<String> {
    if device.kind != Kind::Network || device.function.is_some() || device.interfaces.is_empty() {
        return None;
    }
    let class = classes.iter().find(|class| class.selector.matches(device).unwrap_or(false))?;
    Some(format!(
        "class {} selects the card {}, on which the machine runs DHCP too: list the machine's own cards in \
         machine.network.interfaces",
        class.name, device.name
    ))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::UnixListener;

    use super::*;

    #[test]
    fn only_a_whole_card_that_a_class_selects_is_contested() {
        let interfaces = vec![device_api::Interface::default()];
        let card = Device { name: "pci-1".into(), kind: Kind::Network, interfaces, ..Device::default() };
        for (selector, device, expected) in [
            ("kind == 'network'", card.clone(), true),
            ("kind == 'nvme'", card.clone(), false),
            ("true", Device { function: Some(0), ..card.clone() }, false),
            ("true", Device { interfaces: Vec::new(), ..card.clone() }, false),
        ] {
            let class = serde_json::json!({"name": "fast", "selector": selector, "resourceName": "a/b", "replicas": 1});
            let class: Class = serde_json::from_value(class).unwrap();
            let note = contested(&[class], &device).unwrap_or_default();
            assert_eq!(note.starts_with("class fast selects the card pci-1"), expected, "{selector} {device:?}");
        }
    }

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
