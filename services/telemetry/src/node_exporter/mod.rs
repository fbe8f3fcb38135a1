//! The machine's own series, with the names, labels and units of Prometheus's node exporter.
//!
//! These are the ones that kube-prometheus's rules and dashboards use, and a few of their neighbours. History keeps
//! them all, so pods' links and mounts are left out. A family whose source the kernel lacks is absent.

mod disks;
mod filesystems;
mod network;
mod system;
#[cfg(test)]
mod tests;

use std::path::Path;

use daemon::metrics::{Kind, Page};

/// Blocks, but not for long on a mount that hangs.
pub fn page() -> String {
    page_of(Path::new("/"))
}

/// `root` has `proc` and `sys`.
fn page_of(root: &Path) -> String {
    let mut page = Page::default();
    page.family("node_exporter_build_info", Kind::Gauge, "1. Dashboards find the machines by it.");
    page.sample("node_exporter_build_info", &[("version", env!("CARGO_PKG_VERSION"))], 1);
    system::write(root, &mut page);
    system::clock(&mut page);
    disks::write(root, &mut page);
    network::write(root, &mut page);
    filesystems::write(&mut page);
    page.into_text()
}

/// A file that cannot be read is empty.
fn read(root: &Path, path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(root.join(path)).unwrap_or_default()).into_owned()
}

/// Returns the numbers among the words of a text.
fn numbers(text: &str) -> Vec<f64> {
    text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Starts a family, whose kind follows from its name.
fn family(page: &mut Page, name: &str, help: &str) {
    page.family(name, if name.ends_with("_total") { Kind::Counter } else { Kind::Gauge }, help);
}

fn single(page: &mut Page, name: &str, help: &str, value: Option<f64>) {
    if let Some(value) = value {
        family(page, name, help);
        page.sample(name, &[], value);
    }
}

/// The name and help of a family, the index of its number in a row, and the factor that gives its unit.
type Column = (&'static str, &'static str, usize, f64);

/// Writes a table of the kernel whose rows are named by `label`.
fn table(page: &mut Page, label: &str, columns: &[Column], rows: &[(&str, Vec<f64>)]) {
    for (name, help, index, factor) in columns.iter().filter(|_| !rows.is_empty()) {
        family(page, name, help);
        for (row, number) in rows.iter().filter_map(|(row, numbers)| Some((row, numbers.get(*index)?))) {
            page.sample(name, &[(label, row)], number * factor);
        }
    }
}
