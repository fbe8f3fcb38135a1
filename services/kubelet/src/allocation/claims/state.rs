//! `dra_manager_state`: the checkpoint of prepared claims, in upstream's format.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::allocation::error::CheckpointError;

pub const FILE: &str = "dra_manager_state";

const KIND: &str = "DRACheckpoint";
const VERSION: &str = "checkpoint.dra.kubelet.k8s.io/v1";

/// A device as returned by `NodePrepareResources`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Device {
    pub pool_name: String,
    pub device_name: String,
    #[serde(rename = "ShareID", default, skip_serializing_if = "Option::is_none")]
    pub share_id: Option<String>,
    /// Empty means all requests of the claim.
    #[serde(with = "list")]
    pub request_names: Vec<String>,
    #[serde(rename = "CDIDeviceIDs", with = "list")]
    pub cdi_ids: Vec<String>,
}

/// A claim used by at least one pod on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimInfo {
    pub uid: String,
    pub name: String,
    pub namespace: String,
    /// UIDs of the pods using the claim.
    pub pods: BTreeSet<String>,
    /// Prepared devices by driver name.
    pub drivers: BTreeMap<String, Vec<Device>>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct File {
    data: String,
    checksum: u32,
}

#[derive(Debug, Deserialize, Serialize)]
struct Data {
    kind: String,
    #[serde(rename = "apiVersion")]
    api_version: String,
    #[serde(rename = "ClaimInfoStateList", with = "list")]
    claims: Vec<Entry>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    #[serde(rename = "ClaimUID")]
    uid: String,
    #[serde(rename = "ClaimName")]
    name: String,
    namespace: String,
    #[serde(rename = "PodUIDs")]
    pods: Map<String, Value>,
    driver_state: BTreeMap<String, Driver>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Driver {
    #[serde(with = "list")]
    devices: Vec<Device>,
}

/// Go serializes a nil slice as null.
mod list {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer, T: Serialize>(list: &[T], to: S) -> Result<S::Ok, S::Error> {
        if list.is_empty() { to.serialize_none() } else { list.serialize(to) }
    }

    pub fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Vec<T>, D::Error> {
        Option::<Vec<T>>::deserialize(from).map(Option::unwrap_or_default)
    }
}

fn checksum(text: &str) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(text.as_bytes());
    crc.sum()
}

pub fn encode<'a>(claims: impl Iterator<Item = &'a ClaimInfo>) -> Result<String, CheckpointError> {
    let entry = |claim: &ClaimInfo| Entry {
        uid: claim.uid.clone(),
        name: claim.name.clone(),
        namespace: claim.namespace.clone(),
        pods: claim.pods.iter().map(|uid| (uid.clone(), Value::Object(Map::new()))).collect(),
        driver_state: claim.drivers.iter().map(|(n, d)| (n.clone(), Driver { devices: d.clone() })).collect(),
    };
    let data = Data { kind: KIND.into(), api_version: VERSION.into(), claims: claims.map(entry).collect() };
    let data = serde_json::to_string(&data)?;
    Ok(serde_json::to_string(&File { checksum: checksum(&data), data })?)
}

/// Parses the checkpoint and verifies its checksum and version.
pub fn decode(text: &str) -> Result<Vec<ClaimInfo>, CheckpointError> {
    let file: File = serde_json::from_str(text)?;
    if file.checksum != checksum(&file.data) {
        return Err(CheckpointError::Corrupted);
    }
    let data: Data = serde_json::from_str(&file.data)?;
    if (data.kind.as_str(), data.api_version.as_str()) != (KIND, VERSION) {
        return Err(CheckpointError::UnknownVersion { api_version: data.api_version.clone() });
    }
    let claim = |entry: Entry| ClaimInfo {
        uid: entry.uid,
        name: entry.name,
        namespace: entry.namespace,
        pods: entry.pods.into_iter().map(|(uid, _)| uid).collect(),
        drivers: entry.driver_state.into_iter().map(|(name, state)| (name, state.devices)).collect(),
    };
    Ok(data.claims.into_iter().map(claim).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_claim_checkpoint_round_trips() {
        let text = r#"{"Data":"{\"kind\":\"DRACheckpoint\",\"apiVersion\":\"checkpoint.dra.kubelet.k8s.io/v1\",\"ClaimInfoStateList\":[{\"ClaimUID\":\"067798be-454e-4be4-9047-1aa06aea63f7\",\"ClaimName\":\"example-1\",\"Namespace\":\"default\",\"PodUIDs\":{\"139cdb46-f989-4f17-9561-ca10cfb509a6\":{}},\"DriverState\":{\"test-driver.cdi.k8s.io\":{\"Devices\":[{\"PoolName\":\"worker-1\",\"DeviceName\":\"dev-1\",\"RequestNames\":[\"test request\"],\"CDIDeviceIDs\":[\"example.com/example=cdi-example\"]}]}}},{\"ClaimUID\":\"4cf8db2d-06c0-7d70-1a51-e59b25b2c16c\",\"ClaimName\":\"example-2\",\"Namespace\":\"default\",\"PodUIDs\":{\"139cdb46-f989-4f17-9561-ca10cfb509a6\":{}},\"DriverState\":{\"test-driver.cdi.k8s.io\":{\"Devices\":[{\"PoolName\":\"worker-1\",\"DeviceName\":\"dev-2\",\"RequestNames\":null,\"CDIDeviceIDs\":null}]}}}]}","Checksum":1582256999}"#;
        let claims = decode(text).unwrap();
        assert_eq!((claims.len(), claims[1].drivers["test-driver.cdi.k8s.io"][0].request_names.len()), (2, 0));
        assert_eq!(encode(claims.iter()).unwrap(), text);
        assert_eq!(decode(&text.replace("dev-1", "dev-3")).unwrap_err().to_string(), "checkpoint is corrupted");
    }
}
