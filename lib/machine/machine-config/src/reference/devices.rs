//! The rows of `machine.devices`.

use device_api::{ATTRIBUTES, Attribute, AttributeValue, Device};

use super::{Row, row};

pub(super) const TITLE: &str = "Devices";
pub(super) const ABOUT: &str = "\
Without this section, Corten offers GPUs, SR-IOV virtual functions and accelerators to pods under default device
classes. See [devices](../hardware/devices.md), [GPUs](../hardware/gpus.md) and [SR-IOV](../hardware/sr-iov.md).";

/// Renders the variables of selectors as a section of Markdown.
pub(super) fn attributes() -> String {
    let line = |attribute: &Attribute| {
        let kind = match (attribute.read)(&Device::default()) {
            AttributeValue::String(_) => "string",
            AttributeValue::Int(_) => "int",
            AttributeValue::Bool(_) => "bool",
        };
        format!("| `{}` | {kind} | {} |\n", attribute.name, attribute.meaning)
    };
    format!("{SELECTORS}{}", ATTRIBUTES.iter().map(line).collect::<String>())
}

const SELECTORS: &str = "
### Device selectors

A selector is a Common Expression Language (CEL) expression that is true or false for each device. Every device has all
of the following variables. A missing string is empty, and a missing number is -1. Run `cortenctl describe device` to
see the values for a device.

| Variable | Type | Description |
|---|---|---|
";

/// Two items, because `network` excludes `resourceName` and `replicas`.
const CLASSES: &str = "\
- name: shared-gpu
  selector: kind == \"gpu\" && vendor == \"10de\"
  resourceName: nvidia.com/gpu
  replicas: 4
- name: storage-net
  selector: kind == \"network\" && parent == \"pci-0000-01-00-0\"
  network:
    mtu: 9000
    routes: [10.9.0.0/16]
    pools:
      - subnet: 192.168.50.0/24
        range: 192.168.50.16-192.168.50.254
        addressesPerNode: 16
        gateway: 192.168.50.1";

const NONE: Option<&str> = Some("none");
const ON: Option<&str> = Some("`true`");
const OFF: Option<&str> = Some("`false`");
const OF_CARD: Option<&str> = Some("the value in the `sriov` entry");
const SELECTOR: &str = "[selector](#device-selectors)";
const VLAN: &str = "number from 0 to 4094";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.devices.disabled",
        "boolean",
        OFF,
        "Disables device-manager, so that you can run [your own device plugins](../hardware/devices.md). The\n\
         `sriov` field still applies.",
        "false",
    ),
    row(
        "machine.devices.defaultClasses",
        "boolean",
        ON,
        "Offers devices that no entry of `classes` selects under the\n\
         [default device classes](../hardware/devices.md).",
        "true",
    ),
    row(
        "machine.devices.nodeLabels",
        "boolean",
        ON,
        "Adds [labels that describe the hardware](../hardware/node-labels.md) to the Node.",
        "true",
    ),
    row(
        "machine.devices.extraArgs",
        "mapping of flags, without leading dashes",
        NONE,
        "Additional command-line flags for device-manager. You cannot set `cluster-cidr`, `config`, `kubeconfig`,\n\
         `node-name` or `run-dir`.",
        "{metrics-bind-address: '0.0.0.0:9400'}",
    ),
    row(
        "machine.devices.classes",
        "list",
        NONE,
        "Device classes. Each one is both an extended resource and a DeviceClass. An entry that has the name or the\n\
         resource name of a default device class replaces it. If two entries select the same device, neither offers\n\
         it.",
        CLASSES,
    ),
    row(
        "machine.devices.classes[].name",
        "up to 40 lowercase letters, digits and dashes",
        None,
        "The name of the device class. ResourceClaims request it as the DeviceClass `NAME.corten.dev`.",
        "shared-gpu",
    ),
    row(
        "machine.devices.classes[].selector",
        SELECTOR,
        None,
        "A CEL expression that selects the devices of this device class.",
        "kind == \"gpu\"",
    ),
    row(
        "machine.devices.classes[].resourceName",
        "name of an extended resource",
        Some("`corten.dev/NAME`"),
        "The extended resource name under which containers request the devices. You cannot combine it with\n\
         `network`.",
        "nvidia.com/gpu",
    ),
    row(
        "machine.devices.classes[].replicas",
        "number from 1 to 64",
        Some("`1`"),
        "How many times each device can be allocated at once, for example to share a GPU. The users of a shared\n\
         device are not isolated from each other. You cannot combine this field with `network`.",
        "4",
    ),
    row(
        "machine.devices.classes[].network.mtu",
        "number, at least 576 (1280 with IPv6)",
        Some("the NIC's current MTU"),
        "The MTU of the NIC while it is in a pod, in bytes.",
        "9000",
    ),
    row(
        "machine.devices.classes[].network.routes",
        "list of networks",
        NONE,
        "Additional networks that the pod reaches through the gateway of the same IP family. A default route is not\n\
         allowed.",
        "[10.9.0.0/16]",
    ),
    row(
        "machine.devices.classes[].network.pools",
        "list",
        Some("none, so the interface has no address"),
        "IP address pools (IPAM). The pod's interface gets one address from each pool. If the pools of two device\n\
         classes overlap, they must have the same `range` and `addressesPerNode`.",
        "[{subnet: 192.168.50.0/24}]",
    ),
    row(
        "machine.devices.classes[].network.pools[].subnet",
        "network",
        None,
        "The network that the NICs are connected to. It must be outside the subnets of `cluster.network`.",
        "192.168.50.0/24",
    ),
    row(
        "machine.devices.classes[].network.pools[].range",
        "`first-last`",
        Some("all host addresses of the subnet"),
        "The range of addresses that pods can get. The gateway's address is never assigned.",
        "192.168.50.16-192.168.50.254",
    ),
    row(
        "machine.devices.classes[].network.pools[].addressesPerNode",
        "number or `all`",
        Some("`16`"),
        "The size of each node's block of addresses. The node with the cluster's nth pod CIDR gets the nth block,\n\
         so all machines can have the same pool. With `all`, the node uses the whole range, so you must give each\n\
         machine its own range.",
        "16",
    ),
    row(
        "machine.devices.classes[].network.pools[].gateway",
        "address in the subnet",
        NONE,
        "The router through which the pod reaches the networks in `routes`.",
        "192.168.50.1",
    ),
    row(
        "machine.devices.mig",
        "list",
        NONE,
        "Partitions NVIDIA GPUs into Multi-Instance GPU (MIG) instances. Each instance is a separate device.",
        "[{selector: render, profiles: [3g.40gb]}]",
    ),
    row(
        "machine.devices.mig[].selector",
        SELECTOR,
        None,
        "A CEL expression that selects the GPUs to partition.",
        "productName.contains(\"H100\")",
    ),
    row(
        "machine.devices.mig[].profiles",
        "list of MIG profiles",
        None,
        "The MIG profile of each instance. The profiles can have at most 7 compute slices in total.",
        "[3g.40gb, 3g.40gb]",
    ),
    row(
        "machine.devices.sriov",
        "list",
        NONE,
        "The SR-IOV virtual functions (VFs) to create on NICs.",
        "[{selector: sriov, count: 4}]",
    ),
    row(
        "machine.devices.sriov[].selector",
        SELECTOR,
        None,
        "A CEL expression that selects the NICs (physical functions).",
        "address == \"0000:01:00.0\"",
    ),
    row(
        "machine.devices.sriov[].count",
        "number",
        None,
        "The number of virtual functions on each NIC. A change replaces all of them and briefly takes the NIC's\n\
         link down.",
        "4",
    ),
    row(
        "machine.devices.sriov[].vlan",
        VLAN,
        NONE,
        "The VLAN tag that the NIC adds to the frames of the virtual functions. `0` means no tag.",
        "100",
    ),
    row(
        "machine.devices.sriov[].trust",
        "boolean",
        OFF,
        "Lets a virtual function change its MAC address and receive frames that are addressed to others.",
        "false",
    ),
    row(
        "machine.devices.sriov[].spoofCheck",
        "boolean",
        ON,
        "Drops frames that a virtual function sends with a source address other than its own.",
        "true",
    ),
    row(
        "machine.devices.sriov[].driver",
        "name",
        Some("chosen by the kernel"),
        "The kernel driver of the virtual functions. `vfio-pci`, which DPDK and virtual machines use, requires an\n\
         IOMMU.",
        "vfio-pci",
    ),
    row(
        "machine.devices.sriov[].functions",
        "list",
        NONE,
        "Settings for individual virtual functions.",
        "[{number: 0}]",
    ),
    row(
        "machine.devices.sriov[].functions[].number",
        "number below `count`",
        None,
        "The index of the virtual function. The first one is 0.",
        "0",
    ),
    row(
        "machine.devices.sriov[].functions[].mac",
        "MAC address",
        Some("chosen by the driver"),
        "A fixed MAC address for the virtual function. If you set it, the selector should match only one NIC of one\n\
         machine.",
        "'02:00:00:00:00:01'",
    ),
    row("machine.devices.sriov[].functions[].vlan", VLAN, OF_CARD, "Overrides `vlan` for this virtual function.", "0"),
    row(
        "machine.devices.sriov[].functions[].trust",
        "boolean",
        OF_CARD,
        "Overrides `trust` for this virtual function.",
        "true",
    ),
    row(
        "machine.devices.sriov[].functions[].spoofCheck",
        "boolean",
        OF_CARD,
        "Overrides `spoofCheck` for this virtual function.",
        "false",
    ),
    row(
        "machine.devices.sriov[].functions[].driver",
        "name",
        OF_CARD,
        "Overrides `driver` for this virtual function.",
        "igbvf",
    ),
];
