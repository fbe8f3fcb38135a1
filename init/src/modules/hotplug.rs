//! `hotplug`: loads the drivers of the devices that are present at boot, then of those that appear.
//!
//! Drivers are loaded one at a time, which keeps the names of network interfaces stable. PID 1 copies this process's
//! output to the console, and looks for disks after the line that starts with [`SETTLED`].

use super::index::{Index, name_of};
use super::insert::{Inserter, is_live, read_index};
use super::uevents::{self, Uevents};
use super::{layer_directories, read};
use crate::step::Error;
use nix::errno::Errno;
use nix::poll::PollTimeout;
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

pub const SETTLED: &str = "settled: ";

/// Buses that are still being enumerated after their driver has loaded, and that signal no end. On all others (virtio,
/// NVMe, SATA, plain SCSI) the kernel completes the scan before it returns from loading the driver.
const SLOW_BUSES: [&str; 5] =
    ["/sys/bus/usb", "/sys/bus/vmbus", "/sys/class/sas_host", "/sys/class/fc_host", "/sys/class/mmc_host"];
/// Time without events after which a slow bus counts as enumerated. usb-storage pauses for a second before its scan.
const QUIET_MS: u16 = 2_000;
/// Limits the wait for a bus that never becomes quiet.
const SETTLE_LIMIT: Duration = Duration::from_secs(30);

pub fn run() -> Result<(), Error> {
    // Subscribe before the scan, so that no device falls between the two.
    let events = Uevents::open()?;
    let layers = layer_directories();
    let files = read_index()?;
    let mut drivers = Drivers::new(layers, &files);
    let mut loaded = drivers.load(uevents::scan());
    for node in read("modules.devname")?.lines().filter_map(StaticNode::parse) {
        node.create().unwrap_or_else(|error| println!("{error}"));
    }
    let started = Instant::now();
    while started.elapsed() < SETTLE_LIMIT
        && let Some(added) = events.receive(quiet_period())?
    {
        loaded.extend(drivers.load(added));
    }
    println!("{SETTLED}{}", if loaded.is_empty() { "no drivers loaded".to_owned() } else { loaded.join(" ") });
    let mut added = drivers.follow(&events, Vec::new())?;
    drop(files);
    loop {
        let layers = layer_directories();
        let files = read_index()?;
        added = Drivers::new(layers, &files).follow(&events, added)?;
    }
}

fn quiet_period() -> PollTimeout {
    if SLOW_BUSES.iter().any(|bus| Path::new(bus).exists()) { QUIET_MS.into() } else { PollTimeout::ZERO }
}

struct Drivers<'a> {
    /// The module directories of the layers that the index covers.
    layers: Vec<String>,
    index: Index<'a>,
    inserter: Inserter,
    /// The modaliases that have been looked up. A loaded driver takes further devices by itself.
    seen: BTreeSet<String>,
}

impl<'a> Drivers<'a> {
    fn new(layers: Vec<String>, files: &'a [String; 4]) -> Self {
        Drivers { layers, index: Index::parse(files), inserter: Inserter::new(), seen: BTreeSet::new() }
    }

    /// Loads drivers for `added` and all later devices. Returns those that appear once there is a further layer.
    fn follow(mut self, events: &Uevents, mut added: Vec<String>) -> Result<Vec<String>, Error> {
        while added.is_empty() || layer_directories() == self.layers {
            for name in self.load(added) {
                println!("{name} loaded for a new device");
            }
            added = events.receive(PollTimeout::NONE)?.unwrap_or_default();
        }
        Ok(added)
    }

    /// Loads every driver that matches one of the modaliases, and returns the names of the new ones.
    fn load(&mut self, modaliases: Vec<String>) -> Vec<String> {
        let mut loaded = Vec::new();
        for modalias in modaliases.into_iter().filter(|modalias| self.seen.insert(modalias.clone())) {
            for path in self.index.find(&modalias).into_iter().filter(|path| !is_live(&name_of(path))) {
                match self.inserter.insert_with_dependencies(&self.index, path, &[]) {
                    Ok(()) => loaded.push(name_of(path)),
                    // The driver has had a closer look, and the device is not one of its own.
                    Err(error) if error.is(Errno::ENODEV) => {}
                    Err(error) => println!("no driver for {modalias}: {error}"),
                }
            }
        }
        loaded
    }
}

/// A character device that exists before its module is loaded. Opening it makes the kernel request the module.
#[derive(Debug, PartialEq, Eq)]
struct StaticNode<'a> {
    name: &'a str,
    major: u64,
    minor: u64,
}

impl StaticNode<'_> {
    /// Parses a line of `modules.devname`, such as `tun net/tun c10:200`.
    fn parse(line: &str) -> Option<StaticNode<'_>> {
        let (name, numbers) = line.split_once(' ')?.1.split_once(" c")?;
        let (major, minor) = numbers.split_once(':')?;
        Some(StaticNode { name, major: major.parse().ok()?, minor: minor.parse().ok()? })
    }

    fn create(&self) -> linux::Result<()> {
        let path = Path::new("/dev").join(self.name);
        // These two check permissions by themselves, and containers open them as any user.
        let mode = if matches!(self.name, "net/tun" | "fuse") { 0o666 } else { 0o600 };
        let create = || {
            std::fs::create_dir_all(path.parent().unwrap_or(&path))?;
            match mknod(&path, SFlag::S_IFCHR, Mode::empty(), makedev(self.major, self.minor)) {
                Ok(()) | Err(Errno::EEXIST) => std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)),
                Err(errno) => Err(errno.into()),
            }
        };
        create().map_err(|e| linux::Error::new("mknod", path.display().to_string(), e))
    }
}

#[cfg(test)]
mod tests {
    use super::StaticNode;

    #[test]
    fn static_nodes_are_parsed() {
        let tun = StaticNode { name: "net/tun", major: 10, minor: 200 };
        assert_eq!(StaticNode::parse("tun net/tun c10:200"), Some(tun));
        assert_eq!(StaticNode::parse("# Device nodes to trigger on-demand module loading."), None);
    }
}
