//! The rows of `machine.devices`.

use device_api::{ATTRIBUTES, Attribute, AttributeValue, Device};

use super::{Row, row};

pub(super) const TITLE: &str = "Devices";
pub(super) const ABOUT: &str = "\
Without this section, GPUs, virtual functions and accelerators are offered to pods under default classes. See\n\
[devices](../hardware/devices.md), [GPUs](../hardware/gpus.md) and [network cards](../hardware/sr-iov.md).";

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

A selector is a CEL expression that is true or false for each device. Every device has all of these variables: a
missing string is empty, and a missing number is -1. `cortenctl describe device` shows their values.

| variable | type | meaning |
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
const OF_CARD: Option<&str> = Some("that of the card");
const SELECTOR: &str = "[selector](#device-selectors)";
const VLAN: &str = "number from 0 to 4094";
const OVERRIDE: &str = "As above, for this function.";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.devices.disabled",
        "boolean",
        OFF,
        "Stops device-manager, for [device plugins of your own](../hardware/devices.md#bringing-your-own). `sriov` still applies.",
        "false",
    ),
    row(
        "machine.devices.defaultClasses",
        "boolean",
        ON,
        "Offers the devices that none of `classes` selects under the [default classes](../hardware/devices.md#default-classes).",
        "true",
    ),
    row("machine.devices.nodeLabels", "boolean", ON, "Describes the hardware in [labels](../hardware/node-labels.md).", "true"),
    row(
        "machine.devices.extraArgs",
        "flags without leading dashes",
        NONE,
        "Extra device-manager flags, except `cluster-cidr`, `config`, `kubeconfig`, `node-name` and `run-dir`.",
        "{metrics-bind-address: '0.0.0.0:9400'}",
    ),
    row(
        "machine.devices.classes",
        "list",
        NONE,
        "Each is an extended resource and a DeviceClass. One with the name or the resource name of a default class\n\
         replaces it. A device that two classes select is offered by neither.",
        CLASSES,
    ),
    row(
        "machine.devices.classes[].name",
        "up to 40 lower-case letters, digits and dashes",
        None,
        "Claims ask for the DeviceClass `NAME.corten.dev`.",
        "shared-gpu",
    ),
    row("machine.devices.classes[].selector", SELECTOR, None, "Chooses the devices.", "kind == \"gpu\""),
    row(
        "machine.devices.classes[].resourceName",
        "name of an extended resource",
        Some("`corten.dev/NAME`"),
        "The name under which containers ask for the devices. Not together with `network`.",
        "nvidia.com/gpu",
    ),
    row(
        "machine.devices.classes[].replicas",
        "number from 1 to 64",
        Some("`1`"),
        "How often each device can be allocated at once. Its users are not isolated from each other. Not together\n\
         with `network`.",
        "4",
    ),
    row(
        "machine.devices.classes[].network.mtu",
        "number from 576, or 1280 with IPv6",
        Some("that of the card"),
        "The MTU of a network card while it is in a pod.",
        "9000",
    ),
    row(
        "machine.devices.classes[].network.routes",
        "list of networks",
        NONE,
        "Further networks that the pod reaches through the gateway of the same family. No default route.",
        "[10.9.0.0/16]",
    ),
    row(
        "machine.devices.classes[].network.pools",
        "list",
        Some("none: the interface has no address"),
        "The interface gets one address from each. Pools of two classes that overlap must have the same `range` and\n\
         `addressesPerNode`.",
        "[{subnet: 192.168.50.0/24}]",
    ),
    row(
        "machine.devices.classes[].network.pools[].subnet",
        "network",
        None,
        "The network that the cards are connected to, outside the subnets of `cluster.network`.",
        "192.168.50.0/24",
    ),
    row(
        "machine.devices.classes[].network.pools[].range",
        "`first-last`",
        Some("all hosts of the subnet"),
        "The addresses for pods. The gateway is left out.",
        "192.168.50.16-192.168.50.254",
    ),
    row(
        "machine.devices.classes[].network.pools[].addressesPerNode",
        "number or `all`",
        Some("`16`"),
        "The node with the cluster's n-th pod CIDR has the n-th block of this size, so all machines can have the same\n\
         pool. With `all`, give each machine a range of its own.",
        "16",
    ),
    row(
        "machine.devices.classes[].network.pools[].gateway",
        "address in the subnet",
        NONE,
        "The router for `routes`.",
        "192.168.50.1",
    ),
    row(
        "machine.devices.mig",
        "list",
        NONE,
        "Divides NVIDIA GPUs into MIG instances, each of which is a device.",
        "[{selector: render, profiles: [3g.40gb]}]",
    ),
    row("machine.devices.mig[].selector", SELECTOR, None, "Chooses the GPUs.", "productName.contains(\"H100\")"),
    row(
        "machine.devices.mig[].profiles",
        "list of MIG profiles",
        None,
        "One for each instance, with at most 7 compute slices in all.",
        "[3g.40gb, 3g.40gb]",
    ),
    row(
        "machine.devices.sriov",
        "list",
        NONE,
        "Virtual functions to create on network cards.",
        "[{selector: sriov, count: 4}]",
    ),
    row("machine.devices.sriov[].selector", SELECTOR, None, "Chooses the cards.", "address == \"0000:01:00.0\""),
    row(
        "machine.devices.sriov[].count",
        "number",
        None,
        "The functions of each card. A change replaces all of them, and takes the card's link down for a moment.",
        "4",
    ),
    row("machine.devices.sriov[].vlan", VLAN, NONE, "The tag that the card adds to their frames; 0 is none.", "100"),
    row(
        "machine.devices.sriov[].trust",
        "boolean",
        OFF,
        "Lets a function change its MAC address and receive the frames of others.",
        "false",
    ),
    row("machine.devices.sriov[].spoofCheck", "boolean", ON, "Drops frames with a foreign source address.", "true"),
    row(
        "machine.devices.sriov[].driver",
        "name",
        Some("the kernel's choice"),
        "The driver of the functions. `vfio-pci`, for DPDK and virtual machines, needs an IOMMU.",
        "vfio-pci",
    ),
    row("machine.devices.sriov[].functions", "list", NONE, "Settings of single functions.", "[{number: 0}]"),
    row("machine.devices.sriov[].functions[].number", "number below `count`", None, "The first function is 0.", "0"),
    row(
        "machine.devices.sriov[].functions[].mac",
        "MAC address",
        Some("the driver's choice"),
        "A fixed address. The selector should then match only one card, of one machine.",
        "'02:00:00:00:00:01'",
    ),
    row("machine.devices.sriov[].functions[].vlan", VLAN, OF_CARD, OVERRIDE, "0"),
    row("machine.devices.sriov[].functions[].trust", "boolean", OF_CARD, OVERRIDE, "true"),
    row("machine.devices.sriov[].functions[].spoofCheck", "boolean", OF_CARD, OVERRIDE, "false"),
    row("machine.devices.sriov[].functions[].driver", "name", OF_CARD, OVERRIDE, "igbvf"),
];
