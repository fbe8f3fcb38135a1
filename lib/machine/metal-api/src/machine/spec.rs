//! The spec of a Machine. Administrators write it, and controllers only fill in `macs`, `uuid` and `accepted`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MachineSpec {
    /// Allows the cluster to install Corten on a disk of the server that holds no data, and to add the server as a
    /// worker node.
    pub accepted: bool,
    /// A patch for the server's initial machine configuration, which is applied after the patch of its MachinePool. It
    /// can be a mapping, a list or a string.
    pub patch: Value,
    /// A request to erase one disk and install Corten on it. The value is the disk's serial number or WWID, or its
    /// device path if the disk has neither. Each value can be used only once, even if it is rejected because the
    /// Machine has a Node. To repeat a request, append #2, #3 and so on. If you list two disks, as in A,B, both are
    /// erased and become a mirror (RAID 1).
    #[schemars(length(min = 1, max = 300))]
    pub erase: Option<String>,
    /// The permanent MAC addresses of the server's NICs, in lower case. If the list is empty, it is filled in from the
    /// Node.
    #[schemars(length(max = 64), inner(regex(pattern = "^([0-9a-f]{2}:){5}[0-9a-f]{2}$")))]
    pub macs: Vec<String>,
    /// The server's SMBIOS UUID, in lower case. If it is not set, it is filled in from the Node.
    #[schemars(regex(pattern = "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$"))]
    pub uuid: Option<String>,
    /// The baseboard management controller (BMC) that powers the server on and off.
    pub bmc: Option<BmcSpec>,
    /// The desired power state. Off shuts the server down and keeps it off. On powers it on whenever it is found to be
    /// off. Auto, the default, lets automatic remediation, installation and the autoscaler control the power. A change
    /// from Off to Auto powers the server on once.
    #[schemars(extend("x-default" = "Auto"))]
    pub power: PowerPolicy,
    /// Stops all commands to the BMC and all changes to the Node, even in the middle of a repair.
    pub paused: bool,
}

#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BmcSpec {
    /// The address of the BMC: `redfish://HOST[:PORT][/redfish/v1/Systems/ID]`, `ipmi://HOST[:PORT]` or
    /// `wol://BROADCAST`.
    #[schemars(length(max = 512), regex(pattern = "^(redfish|ipmi|wol)://[^@ ]+$"))]
    pub url: String,
    /// The Secret with the BMC's credentials. It must be in the namespace corten-machines and have the keys username
    /// and password.
    pub secret_ref: Option<SecretRef>,
    /// The SHA-256 fingerprint of a Redfish BMC's certificate. While this field is not set, the condition PowerControl
    /// shows the fingerprint that the BMC presents.
    #[serde(default)]
    #[schemars(length(max = 128))]
    pub fingerprint: String,
}

#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
pub struct SecretRef {
    /// The name of the Secret.
    #[schemars(length(max = 253))]
    pub name: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
pub enum PowerPolicy {
    #[default]
    Auto,
    On,
    Off,
}
