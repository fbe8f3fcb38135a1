//! The names of PCI vendors and products, from pci.ids.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use device_api::{Bus, Device};

pub(crate) const PCI_IDS: &str = "usr/share/misc/pci.ids";

/// Names by vendor and product. Without a product, it is the vendor's own.
type Names = BTreeMap<(u16, Option<u16>), String>;

pub(crate) fn add(root: &Path, devices: &mut [Device]) {
    let Ok(file) = File::open(root.join(PCI_IDS)).or_else(|_| File::open(Path::new("/").join(PCI_IDS))) else { return };
    let mut names = Names::new();
    for device in devices.iter().filter(|device| device.bus == Bus::Pci) {
        names.entry((device.vendor, None)).or_default();
        names.entry((device.vendor, Some(device.product))).or_default();
    }
    look_up(BufReader::with_capacity(32 << 10, file), &mut names);
    for device in devices.iter_mut().filter(|device| device.bus == Bus::Pci) {
        let name = |product| names.get(&(device.vendor, product)).filter(|name| !name.is_empty());
        device.vendor_name = name(None).cloned().unwrap_or_default();
        if let Some(name) = name(Some(device.product)) {
            device.product_name.clone_from(name);
        }
    }
}

/// Fills in the names that are asked for, in one pass and one line at a time.
fn look_up(mut file: impl BufRead, names: &mut Names) {
    let mut line = Vec::new();
    let mut wanted_vendor = None;
    while file.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
        let key = match line.as_slice() {
            [b'#' | b'\n', ..] => None,
            [b'\t', rest @ ..] => wanted_vendor.and_then(|vendor| Some((vendor, Some(id(rest)?)))),
            // This also ends the last vendor where the list of classes begins.
            rest => {
                wanted_vendor = id(rest).filter(|vendor| names.contains_key(&(*vendor, None)));
                wanted_vendor.map(|vendor| (vendor, None))
            }
        };
        if let Some(name) = key.and_then(|key| names.get_mut(&key)) {
            String::from_utf8_lossy(&line.trim_ascii_start()[4..]).trim().clone_into(name);
        }
        line.clear();
    }
}

fn id(line: &[u8]) -> Option<u16> {
    u16::from_str_radix(str::from_utf8(line.get(..4)?).ok()?, 16).ok()
}
