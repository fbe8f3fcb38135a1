//! The report of `device-manager` to machined.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Device, Sensors};

/// The socket on which each connection receives a JSON array of [`DeviceStatus`], and is then closed.
pub const STATUS_SOCKET: &str = "/run/corten/devices/status.sock";

/// A device with its class and its allocations.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeviceStatus {
    /// An allocated device that has gone is still listed, with that as its problem.
    #[serde(flatten)]
    pub device: Device,
    /// The class that offers it, if any does.
    pub device_class: Option<String>,
    pub resource_name: Option<String>,
    /// The number of allocations that it can have at once; 0 if it is not offered.
    pub replicas: u8,
    /// The reason why it is not offered although a class selects it.
    pub withheld: Option<String>,
    pub allocations: Vec<Allocation>,
    pub sensors: Sensors,
}

/// The use of a device, or of one of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Allocation {
    pub owner: Owner,
    /// The pods that are known to have it, as `NAMESPACE/NAME`.
    pub pods: Vec<String>,
}

/// The component that has allocated a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Owner {
    /// The kubelet, for an extended resource.
    Kubelet,
    /// The scheduler, for this ResourceClaim.
    Claim { namespace: String, name: String, uid: String },
}

impl fmt::Display for Allocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.owner, self.pods.as_slice()) {
            (Owner::Claim { namespace, name, .. }, _) => write!(f, "ResourceClaim {namespace}/{name}"),
            (Owner::Kubelet, []) => write!(f, "a pod that is starting"),
            (Owner::Kubelet, pods) => write!(f, "pod {}", pods.join(", ")),
        }
    }
}
