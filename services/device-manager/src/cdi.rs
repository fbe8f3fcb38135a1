//! The Container Device Interface, through which the runtime learns what a container needs for a unit. Pure.
//!
//! The specification describes every unit, allocated or not. The kubelet remembers only their names, and after a
//! reboot it starts containers without allocating again.

use device_api::{Device, Node};
use serde::Serialize;
use serde_json::{Value, json};

pub const FILE: &str = "corten.json";
const KIND: &str = "corten.dev/device";
/// containerd ignores a file whose version is above its own, or too low for one of the fields.
const VERSION: &str = "0.5.0";
/// The container has been given the device, so any of its users may open it.
const NODE_MODE: u32 = 0o666;

/// Changes to a container's OCI specification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Edits {
    /// Entries of the form `NAME=VALUE`, which replace the pod's own.
    pub env: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<Hook>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    pub host_path: String,
    pub container_path: String,
    /// Must contain `bind` or `rbind`.
    pub options: &'static [&'static str],
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Hook {
    /// An OCI hook, such as `createRuntime`.
    pub hook_name: &'static str,
    pub path: String,
    /// Starts with the name of the program.
    pub args: Vec<String>,
    /// Seconds until the runtime gives up.
    pub timeout: u32,
}

/// Returns the name by which the kubelet asks the runtime for a unit.
pub fn qualified_name(unit: &str) -> String {
    format!("{KIND}={unit}")
}

/// Turns a name into one for an environment variable.
pub fn variable(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).collect()
}

/// Describes one unit. It always sets a variable, because a device without edits makes the whole file invalid.
pub fn unit(name: &str, device: &Device, mut edits: Edits) -> Value {
    edits.env.push(format!("CORTEN_DEVICE_{}={}", variable(name), device.address));
    let mut edits = json!(edits);
    let by_path: Vec<Node> = device.nodes.iter().filter_map(|node| by_path(device, node)).collect();
    edits["deviceNodes"] = device.nodes.iter().chain(&by_path).map(node).collect();
    json!({"name": name, "containerEdits": edits})
}

/// Adds the `by-path` name that udev would give a node of an Intel GPU. Intel's multi-GPU library requires it.
fn by_path(device: &Device, node: &Node) -> Option<Node> {
    let kind = ["card", "render"].into_iter().find(|kind| node.path.starts_with(&format!("/dev/dri/{kind}")))?;
    let is_intel = matches!(device.driver.as_deref(), Some("i915" | "xe"));
    is_intel.then(|| Node { path: format!("/dev/dri/by-path/pci-{}-{kind}", device.address), ..node.clone() })
}

/// With type and numbers given, the node need not exist on the host.
fn node(node: &Node) -> Value {
    let kind = if node.is_block { "b" } else { "c" };
    json!({
        "path": node.path, "type": kind, "major": node.major, "minor": node.minor,
        "fileMode": NODE_MODE, "permissions": "rw",
    })
}

/// Returns the file's content, or `None` without units, since an empty list is invalid.
pub fn specification(units: Vec<Value>) -> Option<Value> {
    (!units.is_empty()).then(|| json!({"cdiVersion": VERSION, "kind": KIND, "devices": units}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::gpu;

    #[test]
    fn a_unit_has_its_nodes_and_never_empty_edits() {
        let described = unit("gpu-1", &gpu(1), Edits::default());
        assert_eq!(described["containerEdits"]["env"], json!(["CORTEN_DEVICE_GPU_1=0000:01:00.0"]));
        let node = &described["containerEdits"]["deviceNodes"][0];
        assert_eq!(
            (&node["path"], &node["type"], &node["minor"]),
            (&json!("/dev/dri/renderD129"), &json!("c"), &json!(129))
        );
        assert_eq!(specification(Vec::new()), None);
    }

    #[test]
    fn only_intels_gpus_also_have_nodes_by_path() {
        let last = |driver: &str| {
            let described = unit("gpu-1", &Device { driver: Some(driver.to_owned()), ..gpu(1) }, Edits::default());
            let node = described["containerEdits"]["deviceNodes"].as_array().unwrap().last().unwrap().clone();
            (node["path"].clone(), node["minor"].clone())
        };
        assert_eq!(last("xe"), (json!("/dev/dri/by-path/pci-0000:01:00.0-render"), json!(129)));
        assert!(!last("amdgpu").0.to_string().contains("by-path"));
    }
}
