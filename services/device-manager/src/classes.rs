//! Decides which class offers a device. Pure.

use device_api::{Class, Device, Kind, Network, Settings};
use serde::{Deserialize, Serialize};

/// A class without its selector, as it applies to a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceClass {
    pub name: String,
    pub resource_name: String,
    pub replicas: u8,
    pub network: Network,
}

impl DeviceClass {
    fn built_in(name: String, resource_name: Option<String>) -> Self {
        let resource_name = resource_name.unwrap_or_else(|| device_api::resource_name(&name));
        DeviceClass { name, resource_name, replicas: 1, network: Network::default() }
    }
}

impl From<&Class> for DeviceClass {
    fn from(class: &Class) -> Self {
        let Class { name, resource_name, replicas, network, selector: _ } = class.clone();
        DeviceClass { name, resource_name, replicas, network }
    }
}

/// The reason why a device is not offered although a class selects it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Withheld {
    #[error("more than one device class selects it: {}", .0.join(", "))]
    Conflict(Vec<String>),
    #[error("the selector of device class {class} fails for it: {error}")]
    Selector { class: String, error: String },
    #[error("device class {class} selects it, but {usage}")]
    Unavailable { class: String, usage: String },
    #[error("device class {0} has replicas, but a NIC can be in only one pod")]
    SharedCard(String),
    #[error("it shares {path} with {other}, which is offered instead")]
    SharedNode { path: String, other: String },
    #[error("the pods that have {other} can open its {path}")]
    AllocatedNode { path: String, other: String },
}

/// The name of a built-in class, the resource that charts expect of its vendor's own plugin, and its devices.
type BuiltIn = (&'static str, Option<&'static str>, fn(&Device) -> bool);

/// The first match counts. Physical network functions, disks and USB devices are offered only if configured.
const BUILT_IN: &[BuiltIn] = &[
    ("nvidia-gpu", Some("nvidia.com/gpu"), |d| is_gpu_of(d, "nvidia") && d.profile.is_none()),
    ("amd-gpu", Some("amd.com/gpu"), |d| is_gpu_of(d, "amdgpu")),
    ("intel-gpu", Some("gpu.intel.com/i915"), |d| is_gpu_of(d, "i915")),
    ("intel-xe", Some("gpu.intel.com/xe"), |d| is_gpu_of(d, "xe")),
    ("vfio", None, is_vfio),
    ("gpu", None, |d| d.kind == Kind::Gpu && has_node(d, "/dev/dri/renderD") && !is_gpu_of(d, "nouveau")),
    ("sriov", None, |d| d.kind == Kind::Network && d.function.is_some() && d.driver.is_some()),
    ("accelerator", None, |d| d.kind == Kind::Accelerator && !d.nodes.is_empty()),
    ("fpga", None, |d| d.kind == Kind::Fpga && !d.nodes.is_empty()),
];

fn is_gpu_of(device: &Device, driver: &str) -> bool {
    device.kind == Kind::Gpu && device.driver.as_deref() == Some(driver)
}

fn has_node(device: &Device, prefix: &str) -> bool {
    device.nodes.iter().any(|node| node.path.starts_with(prefix))
}

fn is_vfio(device: &Device) -> bool {
    has_node(device, "/dev/vfio/")
}

/// Returns whether a pod gets the device as a network interface.
pub fn is_card(device: &Device) -> bool {
    device.kind == Kind::Network && !is_vfio(device)
}

/// Returns the class that offers a device, or `None` if no class wants it.
pub fn assign(settings: &Settings, device: &Device) -> Result<Option<DeviceClass>, Withheld> {
    if device.kind == Kind::Bridge {
        return Ok(None);
    }
    let usage = device.used_by_machine.as_ref().or(device.unavailable.as_ref());
    let Some(class) = configured(settings, device)? else {
        return Ok(built_in(settings, device).filter(|_| usage.is_none()));
    };
    match usage {
        Some(usage) => Err(Withheld::Unavailable { class: class.name, usage: usage.clone() }),
        None if class.replicas > 1 && is_card(device) => Err(Withheld::SharedCard(class.name)),
        None => Ok(Some(class)),
    }
}

fn configured(settings: &Settings, device: &Device) -> Result<Option<DeviceClass>, Withheld> {
    let mut selecting = Vec::new();
    for class in &settings.classes {
        let failed = |error| Withheld::Selector { class: class.name.clone(), error };
        if class.selector.matches(device).map_err(|error| failed(error.to_string()))? {
            selecting.push(class);
        }
    }
    if selecting.len() > 1 {
        return Err(Withheld::Conflict(selecting.iter().map(|class| class.name.clone()).collect()));
    }
    Ok(selecting.pop().map(DeviceClass::from))
}

/// A configured class replaces the built-in one whose name or resource it takes.
fn built_in(settings: &Settings, device: &Device) -> Option<DeviceClass> {
    let class = match &device.profile {
        Some(profile) => DeviceClass::built_in(
            format!("nvidia-mig-{}", profile.replace(['.', '+'], "-")),
            Some(format!("nvidia.com/mig-{}", profile.replace('+', "."))),
        ),
        None => {
            let (name, resource_name, _) = BUILT_IN.iter().find(|(.., selects)| selects(device))?;
            DeviceClass::built_in((*name).to_owned(), resource_name.map(str::to_owned))
        }
    };
    let replaces = |own: &Class| own.name == class.name || own.resource_name == class.resource_name;
    (settings.default_classes && !settings.classes.iter().any(replaces)).then_some(class)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{card, class, function, gpu, settings, vfio, with_driver};

    fn outcome(settings: &Settings, device: &Device) -> String {
        match assign(settings, device) {
            Ok(class) => class.map(|class| class.resource_name).unwrap_or_default(),
            Err(withheld) => withheld.to_string(),
        }
    }

    #[test]
    fn defaults_have_the_names_that_charts_expect() {
        let instance = Device { profile: Some("1g.10gb+me".into()), ..with_driver(gpu(1), "nvidia") };
        let of_kind = |kind, driver| Device { kind, ..with_driver(gpu(1), driver) };
        for (device, expected) in [
            (gpu(1), "amd.com/gpu"),
            (with_driver(gpu(1), "i915"), "gpu.intel.com/i915"),
            (with_driver(gpu(1), "xe"), "gpu.intel.com/xe"),
            (of_kind(Kind::Accelerator, "habanalabs"), "corten.dev/accelerator"),
            (Device { nodes: Vec::new(), ..of_kind(Kind::Accelerator, "habanalabs") }, ""),
            (of_kind(Kind::Fpga, "dfl-pci"), "corten.dev/fpga"),
            (Device { nodes: Vec::new(), ..of_kind(Kind::Fpga, "dfl-pci") }, ""),
            (with_driver(gpu(1), "nvidia"), "nvidia.com/gpu"),
            (instance, "nvidia.com/mig-1g.10gb.me"),
            (with_driver(gpu(1), "virtio-pci"), "corten.dev/gpu"),
            (with_driver(gpu(1), "nouveau"), ""),
            (Device { nodes: Vec::new(), ..with_driver(gpu(1), "ast") }, ""),
            (vfio(gpu(1), 7), "corten.dev/vfio"),
            (function(2, 0), "corten.dev/sriov"),
            (Device { used_by_machine: Some("eth1 has an address".into()), ..function(2, 0) }, ""),
            (Device { unavailable: Some("it is divided".into()), ..gpu(1) }, ""),
            (card(2), ""),
        ] {
            assert_eq!(outcome(&Settings::default(), &device), expected, "{device:?}");
        }
        assert_eq!(outcome(&Settings { default_classes: false, ..Settings::default() }, &gpu(1)), "");
    }

    #[test]
    fn configured_classes_come_first_and_must_not_overlap() {
        let busy = Device { used_by_machine: Some("eth0 has an address".into()), ..card(2) };
        let shared = Class { replicas: 2, ..class("all", "true") };
        for (classes, device, expected) in [
            (vec![class("a", "kind == 'gpu'"), class("b", "kind == 'nvme'")], gpu(1), "corten.dev/a"),
            (vec![class("a", "true"), class("b", "render")], gpu(1), "more than one device class selects it: a, b"),
            (vec![class("amd-gpu", "numaNode == 5")], gpu(1), ""),
            (vec![class("all", "true")], busy, "device class all selects it, but eth0 has an address"),
            (vec![class("all", "true")], Device { kind: Kind::Bridge, ..card(2) }, ""),
            (vec![shared], card(2), "device class all has replicas, but a NIC can be in only one pod"),
        ] {
            assert_eq!(outcome(&settings(classes), &device), expected);
        }
        let failing = outcome(&settings(vec![class("odd", "int(driver) > 0")]), &gpu(1));
        assert!(failing.starts_with("the selector of device class odd fails for it: "), "{failing}");
    }
}
