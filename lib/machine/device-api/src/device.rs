//! A device, as the kernel describes it.

use serde::{Deserialize, Serialize};

/// A PCI function, a USB device, or a partition of a GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Device {
    /// A DNS label made from the address, and thus the same on every boot: `pci-0000-01-00-0`, `usb-2-1-4`.
    pub name: String,
    pub bus: Bus,
    /// The kernel's name on that bus: `0000:01:00.0`, `2-1.4`.
    pub address: String,
    pub kind: Kind,
    pub vendor: u16,
    pub product: u16,
    /// Class, subclass and programming interface, one byte each.
    pub class: u32,
    /// Empty if neither pci.ids nor the device has a name.
    pub vendor_name: String,
    pub product_name: String,
    pub serial: Option<String>,
    pub driver: Option<String>,
    pub driver_version: Option<String>,
    pub firmware: Option<String>,
    pub numa_node: Option<u16>,
    pub iommu_group: Option<u32>,
    /// The root complex and the bridges above the device, outermost first: `pci0000:00`, `0000:00:01.0`.
    pub bridges: Vec<String>,
    pub link: Option<PcieLink>,
    /// Present on a card that can have virtual functions.
    pub sriov: Option<Sriov>,
    /// The name of the device that this one is a part of: the card of a virtual function, the GPU of a MIG instance.
    pub parent: Option<String>,
    /// The number of a virtual function on its card.
    pub function: Option<u16>,
    /// The profile of a MIG instance, such as `1g.10gb`.
    pub profile: Option<String>,
    /// The size of a GPU's memory or of a controller's disks.
    pub bytes: Option<u64>,
    /// Only those in the machine's own network namespace: an interface that is in a pod is missing.
    pub interfaces: Vec<Interface>,
    /// The device nodes that a container needs to use it.
    pub nodes: Vec<Node>,
    /// The machine's own use of the device, such as `nvme0n1p3 is mounted`. Pods never get such a device.
    pub used_by_machine: Option<String>,
    /// The reason why a healthy device is not allocatable, such as `it is divided into MIG instances`. Existing
    /// allocations stay.
    pub unavailable: Option<String>,
    pub problem: Option<Problem>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Bus {
    #[default]
    Pci,
    Usb,
}

impl Bus {
    pub fn as_str(self) -> &'static str {
        match self {
            Bus::Pci => "pci",
            Bus::Usb => "usb",
        }
    }
}

/// The category of a device, coarser than its PCI or USB class.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Gpu,
    Network,
    Nvme,
    /// Any other controller of disks.
    Storage,
    Fpga,
    Accelerator,
    /// A USB device that is none of the above.
    Usb,
    /// A PCI bridge or a USB hub.
    Bridge,
    #[default]
    Other,
}

impl Kind {
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Gpu => "gpu",
            Kind::Network => "network",
            Kind::Nvme => "nvme",
            Kind::Storage => "storage",
            Kind::Fpga => "fpga",
            Kind::Accelerator => "accelerator",
            Kind::Usb => "usb",
            Kind::Bridge => "bridge",
            Kind::Other => "other",
        }
    }
}

/// The negotiated state of a PCI Express link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PcieLink {
    /// Million transfers per second on each lane: 16000 for the fourth generation.
    pub megatransfers: u32,
    pub lanes: u8,
}

/// The virtual functions of a card.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sriov {
    pub count: u16,
    pub limit: u16,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Interface {
    pub name: String,
    pub mac: String,
    /// Unknown while the interface is down.
    pub carrier: Option<bool>,
    /// Megabits per second. Unknown without a carrier, and for virtual cards.
    pub speed: Option<u32>,
}

/// A file in /dev.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// Absolute, such as `/dev/dri/renderD128`.
    pub path: String,
    pub major: u32,
    pub minor: u32,
    pub is_block: bool,
}

/// The reason why a device is unhealthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// A clause such as `no driver is bound`.
    pub reason: String,
    /// Tells the administrator what to do; may be empty.
    pub remedy: String,
}

/// Readings that change all the time, and are therefore taken only on request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Sensors {
    pub celsius: Option<f64>,
    pub watts: Option<f64>,
    /// The share of time in which the device is busy, from 0 to 1.
    pub utilization: Option<f64>,
    pub used_bytes: Option<u64>,
}
