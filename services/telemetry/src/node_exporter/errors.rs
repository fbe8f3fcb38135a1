//! The kernel's counters of hardware errors: those of memory (EDAC) and those of PCI Express links (AER).
//!
//! The node exporter has no metrics for single memory modules or for AER, so their names begin with `corten_`.

use std::path::Path;

use daemon::metrics::{Family, Page};

use super::{attribute, entries, labelled};

/// The file of a memory controller's counter, the metric of the controller, and the metric of a module.
const MEMORY: [(&str, Family, Family); 2] = [
    (
        "ce_count",
        Family::counter("node_edac_correctable_errors_total", "Corrected memory errors, by memory controller."),
        Family::counter("corten_memory_module_correctable_errors_total", "Corrected memory errors, by memory module."),
    ),
    (
        "ue_count",
        Family::counter("node_edac_uncorrectable_errors_total", "Uncorrectable memory errors, by memory controller."),
        Family::counter(
            "corten_memory_module_uncorrectable_errors_total",
            "Uncorrectable memory errors, by memory module.",
        ),
    ),
];

/// The file of a device's counters, and the metric.
const PCIE: [(&str, Family); 3] = [
    (
        "aer_dev_correctable",
        Family::counter(
            "corten_pcie_correctable_errors_total",
            "PCIe errors from which the link recovered, by device.",
        ),
    ),
    (
        "aer_dev_nonfatal",
        Family::counter("corten_pcie_nonfatal_errors_total", "PCIe errors that failed a transaction, by device."),
    ),
    (
        "aer_dev_fatal",
        Family::counter("corten_pcie_fatal_errors_total", "PCIe errors that failed the link, by device."),
    ),
];

pub fn write(root: &Path, page: &mut Page) {
    memory(root, page);
    pcie(root, page);
}

fn memory(root: &Path, page: &mut Page) {
    let (mut controllers, mut modules) = (Vec::new(), Vec::new());
    for (name, directory) in entries(&root.join("sys/devices/system/edac/mc")) {
        let Some(number) = name.strip_prefix("mc") else { continue };
        // Depending on the driver, a directory stands for a whole module or for one of its ranks.
        for (slot, path) in entries(&directory) {
            if slot.starts_with("dimm") || slot.starts_with("rank") {
                modules.push((number.to_owned(), slot, attribute(&path, "dimm_label"), path));
            }
        }
        controllers.push((number.to_owned(), directory));
    }
    for (file, of_controller, of_module) in MEMORY {
        let counts = controllers.iter().filter_map(|(number, directory)| {
            Some(([number.as_str()], attribute(directory, file).parse::<f64>().ok()?))
        });
        labelled(page, of_controller, ["controller"], counts);
        let counts = modules.iter().filter_map(|(number, slot, label, directory)| {
            let count = attribute(directory, &format!("dimm_{file}")).parse::<f64>().ok()?;
            Some(([number.as_str(), slot.as_str(), label.as_str()], count))
        });
        labelled(page, of_module, ["controller", "slot", "label"], counts);
    }
}

fn pcie(root: &Path, page: &mut Page) {
    let mut devices = Vec::new();
    for (address, directory) in entries(&root.join("sys/bus/pci/devices")) {
        // A card can have hundreds of virtual functions, which all share its link.
        if directory.join("aer_dev_fatal").exists() && !directory.join("physfn").exists() {
            let driver = directory.join("driver").read_link().unwrap_or_default();
            devices.push((address, driver.file_name().unwrap_or_default().to_string_lossy().into_owned(), directory));
        }
    }
    for (file, family) in PCIE {
        let counts = devices.iter().filter_map(|(address, driver, directory)| {
            Some(([address.as_str(), driver.as_str()], total(&attribute(directory, file))?))
        });
        labelled(page, family, ["device", "driver"], counts);
    }
}

/// Finds the line such as `TOTAL_ERR_COR 2`, which follows the counts by kind of error.
fn total(counters: &str) -> Option<f64> {
    counters.lines().find(|line| line.starts_with("TOTAL_ERR_"))?.split_once(' ')?.1.parse().ok()
}
