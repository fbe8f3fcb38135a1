//! The metrics of the kernel's hardware monitors (hwmon): temperatures, fans and power meters.
//!
//! A *chip* is a device with sensors, such as a processor or an NVMe disk. Reading a sensor sends a command to the
//! device, which blocks if the device hangs. Each chip is therefore read with a timeout.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use daemon::metrics::{Family, Page};
use parking_lot::Mutex;

use super::hung_calls::HungCalls;
use super::{attribute, entries, labelled};

const TIMEOUT: Duration = Duration::from_secs(2);

/// The type of sensor, its attribute, the attribute's units per unit of the metric, and the metric.
const FAMILIES: &[(&str, &str, f64, Family)] = &[
    ("temp", "input", 1e3, Family::gauge("node_hwmon_temp_celsius", "Temperature, by chip and sensor.")),
    ("temp", "max", 1e3, Family::gauge("node_hwmon_temp_max_celsius", "Highest temperature for normal operation.")),
    (
        "temp",
        "crit",
        1e3,
        Family::gauge("node_hwmon_temp_crit_celsius", "Temperature at which the device throttles or stops."),
    ),
    ("fan", "input", 1.0, Family::gauge("node_hwmon_fan_rpm", "Fan speed, by chip and sensor.")),
    ("fan", "min", 1.0, Family::gauge("node_hwmon_fan_min_rpm", "Lowest speed of a working fan.")),
    ("fan", "fault", 1.0, Family::gauge("node_hwmon_fan_fault", "1 if the fan has failed, otherwise 0.")),
    ("power", "input", 1e6, Family::gauge("node_hwmon_power_watt", "Current power draw, by chip and sensor.")),
    (
        "power",
        "average",
        1e6,
        Family::gauge("node_hwmon_power_average_watt", "Average power draw, by chip and sensor."),
    ),
];

static HUNG_CHIPS: Mutex<HungCalls<Chip>> = Mutex::new(HungCalls::new());

#[derive(Default)]
struct Chip {
    /// The name that the driver gives to all its chips, such as `coretemp`.
    name: String,
    /// The metric, the sensor (such as `temp1`) and the value.
    values: Vec<(&'static str, String, f64)>,
    /// The sensors that have a label, such as `Core 0`, each with that label.
    labels: Vec<(String, String)>,
}

pub fn write(root: &Path, page: &mut Page) {
    let mut chips = BTreeMap::new();
    for (_, directory) in entries(&root.join("sys/class/hwmon")) {
        let chip = HUNG_CHIPS.lock().measure(&directory, |directory| Ok(read_chip(directory)), TIMEOUT);
        if let Ok(chip) = chip {
            chips.insert(identify(&directory, &chip.name), chip);
        }
    }
    let names = chips.iter().map(|(id, chip)| ([id.as_str(), chip.name.as_str()], 1.0));
    let family =
        Family::gauge("node_hwmon_chip_names", "Always 1. A label gives the name of the sensor chip's driver.");
    labelled(page, family, ["chip", "chip_name"], names);
    let labels = chips.iter().flat_map(|(id, chip)| {
        chip.labels.iter().map(move |(sensor, label)| ([id.as_str(), sensor.as_str(), label.as_str()], 1.0))
    });
    let family = Family::gauge("node_hwmon_sensor_label", "Always 1. A label gives the sensor's description.");
    labelled(page, family, ["chip", "sensor", "label"], labels);
    for &(_, _, _, family) in FAMILIES {
        let values = chips.iter().flat_map(|(id, chip)| {
            let own = chip.values.iter().filter(move |(metric, ..)| *metric == family.name);
            own.map(move |(_, sensor, value)| ([id.as_str(), sensor.as_str()], *value))
        });
        labelled(page, family, ["chip", "sensor"], values);
    }
}

fn read_chip(directory: &Path) -> Chip {
    let mut chip = Chip { name: clean(&attribute(directory, "name")), ..Chip::default() };
    // Older drivers, such as that of ACPI's power meter, put their attributes into the directory of the device.
    let files: BTreeMap<_, _> = entries(&directory.join("device")).into_iter().chain(entries(directory)).collect();
    for (file, path) in files {
        let Some((sensor, item)) = file.split_once('_') else { continue };
        let kind = sensor.trim_end_matches(|letter: char| letter.is_ascii_digit());
        if kind == sensor || !FAMILIES.iter().any(|family| family.0 == kind) {
            continue;
        }
        let text = || std::fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
        if item == "label" {
            chip.labels.push((sensor.to_owned(), text()));
        } else if let Some(&(_, _, divisor, family)) = FAMILIES.iter().find(|row| row.0 == kind && row.1 == item)
            && let Ok(value) = text().parse::<f64>()
        {
            chip.values.push((family.name, sensor.to_owned(), value / divisor));
        }
    }
    chip
}

/// Returns the value of the label `chip`. The numbers of the directories change from boot to boot, so it consists of
/// the last two parts of the device's path, as in `platform_coretemp_0`.
fn identify(directory: &Path, name: &str) -> String {
    let Ok(device) = directory.join("device").canonicalize() else { return name.to_owned() };
    let last = |path: Option<&Path>| clean(&path.and_then(Path::file_name).unwrap_or_default().to_string_lossy());
    format!("{}_{}", last(device.parent()), last(Some(device.as_path())))
}

fn clean(text: &str) -> String {
    let text = text.to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != ':', "_");
    text.trim_matches('_').to_owned()
}
