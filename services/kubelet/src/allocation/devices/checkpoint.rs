//! `kubelet_internal_checkpoint`: the device manager's checkpoint, in upstream's format.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::super::checkpoint::{checksum, list, map};
use super::pool::{DeviceAllocation, Pool, Resource};
use crate::allocation::error::CheckpointError;

/// Stored in the device plugin socket directory.
pub const FILE: &str = "kubelet_internal_checkpoint";

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct DeviceManagerCheckpoint {
    data: Data,
    checksum: u32,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Data {
    pod_device_entries: Option<Vec<Entry>>,
    registered_devices: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Deserialize, Serialize)]
struct Entry {
    #[serde(rename = "PodUID")]
    uid: String,
    #[serde(rename = "ContainerName")]
    container: String,
    #[serde(rename = "ResourceName")]
    resource: String,
    #[serde(rename = "DeviceIDs")]
    devices: BTreeMap<i64, Vec<String>>,
    #[serde(rename = "AllocResp")]
    response: String,
}

impl Data {
    fn checksum(&self) -> Result<u32, CheckpointError> {
        let mut entries = Vec::new();
        for e in self.pod_device_entries.iter().flatten() {
            let response = STANDARD
                .decode(&e.response)
                .map_err(|error| CheckpointError::InvalidResponse { container: e.container.clone(), source: error })?;
            entries.push(format!(
                "{{PodUID:(string){} ContainerName:(string){} ResourceName:(string){} \
                 DeviceIDs:(checkpoint.DevicesPerNUMA){} AllocResp:([]uint8){}}}",
                e.uid,
                e.container,
                e.resource,
                map(e.devices.iter().map(|(node, ids)| (node, list(ids)))),
                list(response)
            ));
        }
        let entries = if self.pod_device_entries.is_some() { list(entries) } else { "<nil>".to_owned() };
        let registered = map(self.registered_devices.iter().map(|(name, ids)| (name, list(ids))));
        Ok(checksum(&format!(
            "(checkpoint.checkpointData){{PodDeviceEntries:([]checkpoint.PodDevicesEntry){entries} \
             RegisteredDevices:(map[string][]string){registered}}}"
        )))
    }
}

pub fn encode(pool: &Pool) -> Result<String, CheckpointError> {
    let entry = |h: &DeviceAllocation| Entry {
        uid: h.uid.clone(),
        container: h.container.clone(),
        resource: h.resource.clone(),
        devices: h.devices.clone(),
        response: STANDARD.encode(&h.response),
    };
    let healthy = |r: &Resource| r.devices.iter().filter(|(_, d)| d.healthy).map(|(id, _)| id.clone()).collect();
    let data = Data {
        pod_device_entries: (!pool.allocations.is_empty()).then(|| pool.allocations.iter().map(entry).collect()),
        registered_devices: pool.resources.iter().map(|(name, r)| (name.clone(), healthy(r))).collect(),
    };
    let checksum = data.checksum()?;
    Ok(serde_json::to_string(&DeviceManagerCheckpoint { data, checksum })?)
}

/// Parses and verifies the checkpoint. Resources have no devices until their plugins re-register; the grace period for
/// that starts at `now`.
pub fn decode(text: &str, now: i64) -> Result<Pool, CheckpointError> {
    let file: DeviceManagerCheckpoint = serde_json::from_str(text)?;
    if file.data.checksum()? != file.checksum {
        return Err(CheckpointError::Corrupted);
    }
    let mut pool = Pool::default();
    for entry in file.data.pod_device_entries.into_iter().flatten() {
        let response = STANDARD.decode(&entry.response)?;
        let Entry { uid, container, resource, devices, .. } = entry;
        pool.allocations.push(DeviceAllocation { uid, container, resource, devices, response });
    }
    for name in file.data.registered_devices.into_keys() {
        pool.resources.insert(name, Resource { disconnected_at: Some(now), ..Resource::default() });
    }
    Ok(pool)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checkpoints written by upstream kubelets.
    const EMPTY: &str = r#"{"Data":{"PodDeviceEntries":null,"RegisteredDevices":{"nvidia.com/gpu":["GPU-0650a168-e770-3ea8-8ac3-8a1d419763e0"]}},"Checksum":3952659280}"#;
    const HELD: &str = r#"{"Data":{"PodDeviceEntries":[{"PodUID":"bf52b2cd-b611-4e79-86b1-280b283185c3","ContainerName":"check","ResourceName":"nvidia.com/gpu","DeviceIDs":{"-1":["tegra"]},"AllocResp":"Ch8KFk5WSURJQV9WSVNJQkxFX0RFVklDRVMSBXRlZ3Jh"}],"RegisteredDevices":{"nvidia.com/gpu":["tegra"]}},"Checksum":3660592824}"#;

    #[test]
    fn upstream_device_checkpoint_round_trips() {
        let pool = decode(HELD, 5).unwrap();
        assert_eq!(pool.allocations[0].ids().into_iter().collect::<Vec<_>>(), ["tegra"]);
        assert_eq!(pool.resources["nvidia.com/gpu"].disconnected_at, Some(5));
        assert!(decode(EMPTY, 0).unwrap().allocations.is_empty());
        for text in [EMPTY, HELD] {
            let mut pool = decode(text, 0).unwrap();
            let id = if pool.allocations.is_empty() { "GPU-0650a168-e770-3ea8-8ac3-8a1d419763e0" } else { "tegra" };
            let device = super::super::pool::Device { healthy: true, nodes: Vec::new() };
            pool.resources.values_mut().for_each(|r| r.devices.extend([(id.to_owned(), device.clone())]));
            assert_eq!(encode(&pool).unwrap(), text);
        }
    }

    #[test]
    fn corrupt_checkpoint_is_rejected() {
        assert_eq!(decode(&HELD.replace("tegra", "other"), 0).unwrap_err().to_string(), "checkpoint is corrupted");
        assert!(decode("{", 0).is_err());
    }
}
