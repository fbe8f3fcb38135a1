//! The attributes of a device: the variables of a class's selector, and what claims see in a ResourceSlice.

use crate::Device;

/// The value of an attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttributeValue {
    String(String),
    Int(i64),
    Bool(bool),
}

/// A row of [`ATTRIBUTES`]. Every device has every attribute, so that no expression fails on some of them.
pub struct Attribute {
    pub name: &'static str,
    /// One sentence for the reference.
    pub meaning: &'static str,
    pub read: fn(&Device) -> AttributeValue,
}

const fn row(name: &'static str, meaning: &'static str, read: fn(&Device) -> AttributeValue) -> Attribute {
    Attribute { name, meaning, read }
}

fn text(value: impl Into<String>) -> AttributeValue {
    AttributeValue::String(value.into())
}

fn optional(value: Option<&String>) -> AttributeValue {
    text(value.cloned().unwrap_or_default())
}

fn number(value: Option<impl Into<i64>>) -> AttributeValue {
    AttributeValue::Int(value.map_or(-1, Into::into))
}

fn has_node(device: &Device, prefix: &str) -> AttributeValue {
    AttributeValue::Bool(device.nodes.iter().any(|node| node.path.starts_with(prefix)))
}

/// All attributes. A missing string is empty, and a missing number is -1.
pub const ATTRIBUTES: &[Attribute] = &[
    row("kind", "`gpu`, `network`, `nvme`, `storage`, `fpga`, `accelerator`, `usb` or `other`", |d| {
        text(d.kind.as_str())
    }),
    row("bus", "`pci` or `usb`", |d| text(d.bus.as_str())),
    row("address", "the place on the bus, such as `0000:01:00.0`", |d| text(&d.address)),
    row("vendor", "the vendor's ID in four hexadecimal digits, such as `10de`", |d| text(format!("{:04x}", d.vendor))),
    row("device", "the product's ID, likewise", |d| text(format!("{:04x}", d.product))),
    row("class", "class and subclass, likewise: `0200` is an Ethernet NIC", |d| text(format!("{:04x}", d.class >> 8))),
    row("vendorName", "the vendor's name", |d| text(&d.vendor_name)),
    row("productName", "the product's name", |d| text(&d.product_name)),
    row("serial", "the serial number, or the UUID of a GPU", |d| optional(d.serial.as_ref())),
    row("driver", "the kernel's driver", |d| optional(d.driver.as_ref())),
    row("driverVersion", "the version of a driver that has its own", |d| optional(d.driver_version.as_ref())),
    row("firmware", "the version of the firmware", |d| optional(d.firmware.as_ref())),
    row("numaNode", "the nearest NUMA node", |d| number(d.numa_node)),
    row("iommuGroup", "the IOMMU group", |d| number(d.iommu_group)),
    row("parent", "the physical function of a virtual function or the GPU of a MIG instance, by name", |d| {
        optional(d.parent.as_ref())
    }),
    row("virtualFunction", "the number of a virtual function on its physical function", |d| number(d.function)),
    row("profile", "the profile of a MIG instance, such as `1g.10gb`", |d| optional(d.profile.as_ref())),
    row("sriov", "true if the device can have virtual functions", |d| AttributeValue::Bool(d.sriov.is_some())),
    row("render", "true if the GPU has a render node", |d| has_node(d, "/dev/dri/renderD")),
    row("rdma", "true if the NIC has an RDMA device", |d| has_node(d, "/dev/infiniband/")),
    row("vfio", "true if the device is bound for VFIO", |d| has_node(d, "/dev/vfio/")),
];
