//! Temperature, power and load, from hwmon and from amdgpu's own attributes.

use std::path::Path;

use device_api::{Device, Kind, Sensors};

use crate::sysfs::Folder;

/// Reads the sensors of a device, as far as its driver has any.
pub fn sensors(root: &Path, device: &Device) -> Sensors {
    let path = root.join(format!("sys/bus/{}/devices/{}", device.bus.as_str(), device.address));
    let Ok(folder) = Folder::open(&path) else { return Sensors::default() };
    let hwmon_dirs = hwmon_dirs(&folder, device.kind);
    let first = |files: &[&str]| {
        let mut paths = hwmon_dirs.iter().flat_map(|monitor| files.iter().map(move |file| format!("{monitor}/{file}")));
        paths.find_map(|path| folder.number::<f64>(&path))
    };
    let is_gpu = device.kind == Kind::Gpu;
    let percent: Option<f64> = if is_gpu { folder.number("gpu_busy_percent") } else { None };
    Sensors {
        // Some GPUs lack the sensor at the chip's edge, which is the first.
        celsius: first(&["temp1_input", "temp2_input"]).map(|thousandths| thousandths / 1e3),
        watts: first(&["power1_average", "power1_input"]).map(|millionths| millionths / 1e6),
        utilization: percent.map(|percent| (percent / 100.0).clamp(0.0, 1.0)),
        used_bytes: if is_gpu { folder.number("mem_info_vram_used") } else { None },
    }
}

/// Lists the directories of a device's hardware monitors. That of an NVMe disk is in its controller's.
fn hwmon_dirs(folder: &Folder, kind: Kind) -> Vec<String> {
    let below = |parent: &str, prefix: &str| -> Vec<String> {
        let names = folder.list(parent).unwrap_or_default();
        names.iter().filter(|name| name.starts_with(prefix)).map(|name| format!("{parent}/{name}")).collect()
    };
    let mut hwmon_dirs = below("hwmon", "hwmon");
    if kind == Kind::Nvme {
        hwmon_dirs.extend(below("nvme", "nvme").iter().flat_map(|controller| below(controller, "hwmon")));
    }
    hwmon_dirs.sort();
    hwmon_dirs
}
