//! The fields of a Machine's status that machined writes while it installs a server that has booted from the network.
//!
//! Both [`ProvisioningStatus`] and [`Inventory`] are sent whole in a merge patch. A field that is `None` must therefore
//! be serialized as null, which removes the stored value.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::spec::MachineSpec;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ProvisioningStatus {
    /// The step that provisioning has reached.
    pub step: ProvisioningStep,
    /// The time at which the step began.
    #[schemars(extend("format" = "date-time"))]
    pub since: String,
    /// One word that explains what provisioning is waiting for, or what has failed.
    pub reason: String,
    /// A human-readable explanation of the reason.
    pub message: String,
    /// The IPv4 address at which the server was last found.
    pub address: Option<String>,
    /// The fingerprint of the server's certificate in maintenance mode, which its console also shows.
    pub fingerprint: Option<String>,
    /// True if the server is installed and may have received its configuration and a join token.
    pub awaits_node: bool,
    /// True if the server has had a Node. Only spec.erase can then cause another installation.
    pub had_node: bool,
    /// The most recent value of spec.erase that the controller saw while that value was still unused.
    pub erase_seen: Option<String>,
    /// The cluster ID of the store (Corten's etcd-compatible datastore) when the value in eraseSeen was first seen.
    /// Restoring the store changes the ID, and the erase request is then rejected.
    pub erase_seen_in: Option<String>,
    /// The value of spec.erase that is being carried out.
    pub erasing: Option<String>,
    /// The fingerprint of the server's certificate when the erasure began. The certificate changes with each boot, and
    /// the erasure may only continue during the same boot.
    pub erasing_on: Option<String>,
    /// The values of spec.erase that have already been used. Each value is valid only once.
    #[serde(rename = "spentOrders")]
    pub used_erase_requests: Vec<String>,
}

impl ProvisioningStatus {
    /// Returns `spec.erase`, unless that value has been used up. A used value may stay in the spec.
    pub fn pending_erase_request<'a>(&self, spec: &'a MachineSpec) -> Option<&'a String> {
        spec.erase.as_ref().filter(|request| !self.used_erase_requests.contains(request))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub enum ProvisioningStep {
    /// The Machine has not been accepted yet.
    #[default]
    Discovered,
    /// The server is expected to boot from the network.
    Booting,
    /// The image is being written to the server's disk.
    Installing,
    /// The server gets its configuration, and is then expected to register its Node.
    Joining,
    /// The Node has registered.
    Provisioned,
    /// The last attempt has failed, and will be retried.
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Inventory {
    /// The vendor and product name of the server.
    pub model: String,
    /// The server's SMBIOS UUID.
    pub uuid: String,
    /// The number of logical CPUs.
    #[serde(rename = "processors")]
    pub cpus: i64,
    /// The amount of memory that Linux can use, in bytes.
    pub memory_bytes: i64,
    /// The server's NICs. At most 64 are listed.
    #[serde(rename = "cards")]
    pub nics: Vec<InventoryNic>,
    /// The server's disks. At most 128 are listed.
    pub disks: Vec<InventoryDisk>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default)]
pub struct InventoryNic {
    /// The name of the network interface.
    pub name: String,
    /// The permanent MAC address.
    pub mac: String,
    /// The name of the kernel driver.
    pub driver: String,
    /// The state of the link: up, no-carrier or down.
    pub state: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct InventoryDisk {
    /// The path of the device, which can change with each boot.
    pub device: String,
    /// The size of the disk, in bytes.
    pub size_bytes: i64,
    /// The type of the disk: nvme, ssd, hdd, sd or cd.
    #[serde(rename = "type")]
    pub kind: String,
    /// The product name of the disk.
    pub model: String,
    /// The serial number of the disk.
    pub serial: String,
    /// The World Wide Identifier of the disk.
    pub wwid: String,
    /// A summary of the data on the disk, or the word blank if the disk has none.
    pub contents: String,
}
