//! The files of NVIDIA's kernel driver in `/proc`. It has nothing in sysfs, and creates no device nodes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use ::procfs::{CharDeviceEntry, Devices, FromRead as _};
use device_api::Node;

const UVM: &str = "nvidia-uvm";
const MODESET: &str = "nvidia-modeset";
/// The nodes that all GPUs share: the name in `/dev`, that of its major number in `/proc/devices`, and its minor.
const SHARED: [(&str, &str, u32); 4] = [
    ("nvidiactl", "nvidia", 255),
    ("nvidia-modeset", MODESET, 254),
    ("nvidia-uvm", UVM, 0),
    ("nvidia-uvm-tools", UVM, 1),
];

/// The nodes that admit a process to each MIG instance, by its ID. Empty for one that has no compute instance.
pub type Capabilities = BTreeMap<u32, Vec<Node>>;

/// The loaded kernel modules.
pub struct Driver {
    folder: PathBuf,
    pub version: String,
    majors: BTreeMap<String, u32>,
}

/// The driver's description of a GPU. It knows some values only once it has initialized the GPU.
#[derive(Debug, PartialEq, Eq)]
pub struct Information {
    pub minor: u32,
    pub model: Option<String>,
    pub uuid: Option<String>,
    pub video_bios: Option<String>,
    pub is_excluded: bool,
}

impl Driver {
    pub fn read(root: &Path) -> Option<Self> {
        let folder = root.join("proc/driver/nvidia");
        let version = version(&fs::read_to_string(folder.join("version")).ok()?)?.to_owned();
        let mut majors = majors(&fs::read_to_string(root.join("proc/devices")).ok()?);
        add_modeset(&mut majors, &fs::read_to_string(root.join("proc/modules")).unwrap_or_default());
        Some(Driver { folder, version, majors })
    }

    /// Returns whether the module for unified memory is loaded, without which CUDA does not start.
    pub fn has_uvm(&self) -> bool {
        self.majors.contains_key(UVM)
    }

    pub fn information(&self, address: &str) -> Option<Information> {
        information(&fs::read_to_string(self.folder.join("gpus").join(address).join("information")).ok()?)
    }

    /// Returns the node of the GPU with this minor number, and those that all GPUs share.
    pub fn nodes(&self, minor: u32) -> Vec<Node> {
        let own = self.node(&format!("nvidia{minor}"), "nvidia", minor);
        own.into_iter().chain(SHARED.iter().filter_map(|(name, major, minor)| self.node(name, major, *minor))).collect()
    }

    /// Lists the MIG instances of the GPU with this minor number.
    pub fn capabilities(&self, minor: u32) -> Capabilities {
        let nodes = |instance: &Path| {
            let compute = numbered(instance, "ci");
            let folders = std::iter::once(instance).chain(compute.values().map(PathBuf::as_path));
            let nodes: Option<Vec<Node>> = folders.map(|folder| self.capability(folder)).collect();
            nodes.filter(|_| !compute.is_empty()).unwrap_or_default()
        };
        let instances = numbered(&self.folder.join(format!("capabilities/gpu{minor}/mig")), "gi");
        instances.into_iter().map(|(id, folder)| (id, nodes(&folder))).collect()
    }

    fn capability(&self, folder: &Path) -> Option<Node> {
        let minor = field(&fs::read_to_string(folder.join("access")).ok()?, "DeviceFileMinor")?.parse().ok()?;
        self.node(&format!("nvidia-caps/nvidia-cap{minor}"), "nvidia-caps", minor)
    }

    fn node(&self, name: &str, major: &str, minor: u32) -> Option<Node> {
        Some(Node { path: format!("/dev/{name}"), major: *self.majors.get(major)?, minor, is_block: false })
    }
}

/// Returns the entries of a folder whose names are the prefix and a number.
fn numbered(folder: &Path, prefix: &str) -> BTreeMap<u32, PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|e| Some((e.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()?, e.path()))).collect()
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

/// The open and the proprietary module have different words in front of the version.
fn version(text: &str) -> Option<&str> {
    let is_version = |word: &&str| word.contains('.') && word.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    field(text, "NVRM version")?.split_whitespace().find(is_version)
}

/// Maps the names of the character devices in /proc/devices to their major numbers.
fn majors(text: &str) -> BTreeMap<String, u32> {
    let Ok(devices) = Devices::from_read(text.as_bytes()) else { return BTreeMap::new() };
    // Older drivers register the GPUs' nodes as `nvidia-frontend`.
    let entry = |device: CharDeviceEntry| (device.name.trim_end_matches("-frontend").to_owned(), device.major);
    devices.char_devices.into_iter().map(entry).collect()
}

/// Older drivers serve `nvidia-modeset` through their frontend, so only the list of modules shows that it is there.
fn add_modeset(majors: &mut BTreeMap<String, u32>, modules: &str) {
    let is_loaded = modules.lines().any(|line| line.starts_with("nvidia_modeset "));
    if let Some(major) = majors.get("nvidia").copied().filter(|_| is_loaded) {
        majors.entry(MODESET.to_owned()).or_insert(major);
    }
}

fn information(text: &str) -> Option<Information> {
    let known = |name| field(text, name).filter(|value| !value.contains('?') && *value != "Unknown").map(str::to_owned);
    Some(Information {
        minor: field(text, "Device Minor")?.parse().ok()?,
        model: known("Model"),
        uuid: known("GPU UUID"),
        video_bios: known("Video BIOS"),
        is_excluded: field(text, "GPU Excluded") == Some("Yes"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_modules_tell_their_version() {
        for (words, expected) in [
            ("NVIDIA UNIX Open Kernel Module for x86_64  550.163.01  Release Build  (a@b.c)", Some("550.163.01")),
            ("NVIDIA UNIX aarch64 Kernel Module  565.77  Tue Oct  8 03:22:07 UTC 2024", Some("565.77")),
            ("NVIDIA", None),
        ] {
            assert_eq!(version(&format!("NVRM version: {words}\nGCC version:  gcc version 14.2.0\n")), expected);
        }
    }

    #[test]
    fn only_character_devices_count() {
        let found = majors("Character devices:\n  1 mem\n195 nvidia-frontend\n\nBlock devices:\n  7 loop\n");
        assert_eq!(found, [("mem".to_owned(), 1), ("nvidia".to_owned(), 195)].into());
    }

    #[test]
    fn old_and_new_drivers_have_a_node_for_modeset_once_it_is_loaded() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(root.path().join("proc").join(name), text).unwrap();
        fs::create_dir_all(root.path().join("proc/driver/nvidia")).unwrap();
        write("driver/nvidia/version", "NVRM version: 535.1\n");
        let loaded = "nvidia_modeset 4096 0 - Live\nnvidia 4096 1 nvidia_modeset, Live\n";
        for (devices, modules, expected) in [
            ("195 nvidia-frontend\n", loaded, Some((195, 254))),
            ("195 nvidia-frontend\n", "nvidia 4096 0 - Live\n", None),
            ("195 nvidia\n195 nvidia-modeset\n", loaded, Some((195, 254))),
        ] {
            write("devices", devices);
            write("modules", modules);
            let nodes = Driver::read(root.path()).unwrap().nodes(0);
            let found = nodes.iter().find(|node| node.path == "/dev/nvidia-modeset");
            assert_eq!(found.map(|node| (node.major, node.minor)), expected, "{devices}{modules}");
        }
    }

    #[test]
    fn placeholders_are_no_values() {
        let text = "Model: \t\t Unknown\nGPU UUID: \t GPU-????????-????\nVideo BIOS: \t ??.??\nDevice Minor: \t 3\n";
        let expected = Information { minor: 3, model: None, uuid: None, video_bios: None, is_excluded: false };
        assert_eq!(information(text), Some(expected));
    }
}
