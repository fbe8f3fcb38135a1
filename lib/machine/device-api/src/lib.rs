//! The vocabulary of devices, shared by the machine configuration, `device-manager`, `machined` and `cortenctl`.
//!
//! Owns the description of a device, the attributes by which classes and claims select it, and the files and messages
//! of `device-manager`. Must never do I/O. Start reading at [`Device`], then [`ATTRIBUTES`] and [`Settings`].

mod attributes;
mod device;
mod networks;
mod selector;
mod settings;
mod status;

pub use attributes::{ATTRIBUTES, Attribute, AttributeValue};
pub use device::{Bus, Device, Interface, Kind, Node, PcieLink, Problem, Sensors, Sriov};
pub use networks::{InvalidNetworks, NetworkRequest, default_interface, parse_networks};
pub use selector::{InvalidSelector, Selector};
pub use settings::{AddressPool, Class, Mig, Network, Settings, Share};
pub use status::{Allocation, DeviceStatus, Owner, STATUS_SOCKET};

/// The name of the DRA driver, and the domain of its attributes.
pub const DRIVER: &str = "devices.corten.dev";
/// The attribute of a device in a ResourceSlice that names its class.
pub const CLASS_ATTRIBUTE: &str = "deviceClass";
/// The length of the longest name of a configured class.
pub const MAX_CLASS_NAME_BYTES: usize = 40;
/// Lists the network cards that a pod asks for, as `CLASS[@INTERFACE],…`.
pub const NETWORKS_ANNOTATION: &str = "corten.dev/networks";

/// Returns the extended resource of a class that names no other.
pub fn resource_name(class: &str) -> String {
    format!("corten.dev/{class}")
}

/// Returns the name of the DeviceClass object of a class.
pub fn device_class_name(class: &str) -> String {
    format!("{class}.corten.dev")
}
