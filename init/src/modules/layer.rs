//! `hotplug LAYER`: puts a layer that machined has mounted to use for the devices that are present. It can be repeated.
//!
//! The kernel searches only one directory for firmware besides the image's, so that one has links into all layers.

use super::index::{Index, name_of};
use super::insert::{Inserter, is_live, read_index};
use super::{LAYERS, uevents};
use crate::step::Error;
use nix::errno::Errno;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;

const LINKS: &str = "/run/corten/firmware";
const SEARCH_PATH: &str = "/sys/module/firmware_class/parameters/path";
/// Names modules that keep a device although its firmware is missing, one per line.
const REBIND: &str = "usr/lib/modules/rebind";

pub fn run(name: &str) -> Result<(), Error> {
    let layer = Path::new(LAYERS).join(name);
    // Set once the devices have had their second try, which may interrupt them.
    let done = Path::new(LINKS).join(format!(".{name}"));
    let firmware = layer.join("usr/lib/firmware");
    let has_new_firmware = firmware.exists() && !done.exists();
    if has_new_firmware {
        let linked = link(&firmware, Path::new(LINKS)).and_then(|()| std::fs::write(SEARCH_PATH, LINKS));
        linked.map_err(|e| linux::Error::new("link firmware in", LINKS, e))?;
    }
    let rebind = std::fs::read_to_string(layer.join(REBIND)).unwrap_or_default();
    let files = read_index()?;
    let index = Index::parse(&files);
    let inserter = Inserter::new();
    let mut tried = BTreeSet::new();
    let mut failures = Vec::new();
    for (device, modalias) in uevents::devices() {
        let drivers = index.find(&modalias);
        let retries = has_new_firmware && needs_retry(module_of(&device).as_deref(), &drivers, &rebind, is_live);
        if retries {
            probe_again(&device);
        }
        let own = drivers.iter().filter(|path| Path::new(path).starts_with(&layer));
        for path in own.filter(|path| tried.insert(**path)) {
            match inserter.insert_with_dependencies(&index, path, &[]) {
                Err(error) if !error.is(Errno::ENODEV) => failures.push(super::explain(&name_of(path), &error)),
                _ => {}
            }
        }
        // Also for the driver of another layer, whose libraries this one may hold.
        if retries || drivers.iter().any(|path| path.starts_with(LAYERS)) {
            let _ = std::fs::write(device.join("uevent"), "change");
        }
    }
    if has_new_firmware {
        std::fs::write(&done, "").map_err(|e| linux::Error::new("write", done.display().to_string(), e))?;
    }
    if failures.is_empty() { Ok(()) } else { Err(Error::Other(failures.join("; "))) }
}

/// Mirrors the directories below `from`, with a link for each file. Of two layers with one file, the first wins.
fn link(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let made = if entry.file_type()?.is_dir() && !target.is_symlink() {
            link(&source, &target)
        } else {
            std::os::unix::fs::symlink(&source, &target)
        };
        made.or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Returns the module of the driver that has the device, which is empty for some that are built in.
fn module_of(device: &Path) -> Option<String> {
    let driver = device.join("driver");
    let module = std::fs::read_link(driver.join("module")).unwrap_or_default();
    driver.exists().then(|| module.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

/// Tells whether new firmware may help: a loaded driver has declined the device, or the layer names the one it has.
fn needs_retry(bound: Option<&str>, drivers: &[&str], rebind: &str, is_live: impl Fn(&str) -> bool) -> bool {
    match bound {
        Some(module) => rebind.split_whitespace().any(|name| name == module),
        None => drivers.iter().any(|path| is_live(&name_of(path))),
    }
}

/// A failure leaves the device without a driver, which its listing and the kernel's log show.
fn probe_again(device: &Path) {
    let address = device.file_name().unwrap_or_default().as_encoded_bytes();
    for file in ["driver/unbind", "subsystem/drivers_probe"] {
        let _ = std::fs::write(device.join(file), address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_devices_that_may_lack_firmware_are_probed_again() {
        for (bound, drivers, expected) in [
            (None, &["k/amdgpu.ko.xz"][..], true),
            (None, &["k/unloaded.ko"], false),
            (None, &[], false),
            (Some("amdgpu"), &["k/amdgpu.ko.xz"], false),
            (Some(""), &[], false),
            (Some("i915"), &["k/i915.ko"], true),
        ] {
            assert_eq!(needs_retry(bound, drivers, "i915\nice\n", |name| name != "unloaded"), expected, "{bound:?}");
        }
    }

    #[test]
    fn the_firmware_of_layers_is_merged() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        for (layer, own) in [("one", "a"), ("two", "b"), ("one", "a")] {
            std::fs::create_dir_all(at(layer).join("gpu")).unwrap();
            for file in [own, "both"] {
                std::fs::write(at(layer).join("gpu").join(file), layer).unwrap();
            }
            link(&at(layer), &at("all")).unwrap();
        }
        let found = ["a", "b", "both"].map(|file| std::fs::read_to_string(at("all/gpu").join(file)).unwrap());
        assert_eq!(found, ["one", "two", "one"]);
    }
}
