//! The machine's own metrics, with the names, labels and units of Prometheus's node exporter.
//!
//! It covers the metric families that kube-prometheus's rules and dashboards use, and a few related ones. The node's
//! metrics history stores every series, so the short-lived network interfaces and mounts of pods are left out. A family
//! is absent if the kernel does not provide its data. Names that begin with `corten_` have no equivalent upstream.

mod disks;
mod errors;
mod filesystems;
mod hung_calls;
mod hwmon;
mod network;
mod system;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use daemon::metrics::{Family, Page};

/// Renders the metrics page. This call blocks, but a hung mount delays it by only a few seconds.
pub fn page() -> String {
    page_of(Path::new("/"))
}

/// Renders the page from the directories `proc` and `sys` below `root`, which tests replace.
fn page_of(root: &Path) -> String {
    let mut page = Page::default();
    let name =
        page.family(Family::gauge("node_exporter_build_info", "Always 1. Dashboards use it to list the machines."));
    page.sample(name, &[("version", env!("CARGO_PKG_VERSION"))], 1);
    system::write(root, &mut page);
    system::clock(&mut page);
    disks::write(root, &mut page);
    network::write(root, &mut page);
    hwmon::write(root, &mut page);
    errors::write(root, &mut page);
    filesystems::write(&mut page);
    page.into_text()
}

/// Reads a file below `root`. A file that cannot be read counts as empty.
fn read(root: &Path, path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(root.join(path)).unwrap_or_default()).into_owned()
}

/// Reads a sysfs attribute, without its newline.
fn attribute(directory: &Path, name: &str) -> String {
    read(directory, name).trim().to_owned()
}

/// Lists the names and paths in a directory, sorted by name. A directory that cannot be read counts as empty.
fn entries(directory: &Path) -> Vec<(String, PathBuf)> {
    let all = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut all: Vec<_> = all.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path())).collect();
    all.sort();
    all
}

/// Reads a file below `root` with a parser of `procfs`. Returns `None` if the file is missing or malformed.
fn parse<T: procfs::FromRead>(root: &Path, path: &str) -> Option<T> {
    T::from_read(read(root, path).as_bytes()).ok()
}

/// Returns the words of a text that are numbers.
fn numbers(text: &str) -> Vec<f64> {
    text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Writes a family with one unlabelled sample, or nothing if the value is not known.
fn single(page: &mut Page, family: Family, value: Option<f64>) {
    if let Some(value) = value {
        page.single(family, value);
    }
}

/// Writes a family unless it has no samples. Each sample has the values of `labels`, and its own value.
fn labelled<'a, const N: usize>(
    page: &mut Page,
    family: Family,
    labels: [&str; N],
    rows: impl Iterator<Item = ([&'a str; N], f64)>,
) {
    for (index, (values, value)) in rows.enumerate() {
        if index == 0 {
            page.family(family);
        }
        page.sample(family.name, &labels.into_iter().zip(values).collect::<Vec<_>>(), value);
    }
}

/// A family with one sample for each device, and the function that takes it from the statistics `T` of a device.
type DeviceFamily<T> = (Family, fn(&T) -> f64);

/// Writes the families for all devices, with the name of the device in `label`. Writes nothing without devices.
fn write_devices<T>(page: &mut Page, label: &str, families: &[DeviceFamily<T>], devices: &BTreeMap<String, T>) {
    if devices.is_empty() {
        return;
    }
    for &(family, value) in families {
        let name = page.family(family);
        for (device, statistics) in devices {
            page.sample(name, &[(label, device)], value(statistics));
        }
    }
}
