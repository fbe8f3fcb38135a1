//! Scans the machine at the start, and again whenever the kernel reports a change.
//!
//! Events only say when to look. A scan takes milliseconds, and is right even if events were lost or never sent, as for
//! an interface that is in a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use daemon::backoff::Backoff;
use daemon::fs::with_path;
use daemon::{Failure, Outcome};
use device_api::{Device, Kind};
use netlink::{Link, LinkMonitor, Uevents};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::Context;
use crate::ledger::Ledger;
use crate::nvidia::Nvidia;
use crate::view::{Discovered, View};

pub struct Discovery {
    scanner: Arc<Scanner>,
    uevents: Uevents,
    links: LinkMonitor,
    /// Has priority data when a file system was mounted or unmounted.
    mounts: AsyncFd<OwnedFd>,
}

struct Scanner {
    context: Arc<Context>,
    nvidia: Mutex<Nvidia>,
    /// The firmware versions of network cards, by the name of the device.
    firmware: Mutex<BTreeMap<String, String>>,
}

impl Discovery {
    /// Subscribes to the kernel's events, and then scans once.
    pub async fn start(context: Arc<Context>) -> Result<Self, Failure> {
        let nvidia = Mutex::new(Nvidia::new(&context.flags.host_root, &context.settings.mig));
        let mounts = std::path::Path::new("/proc/self/mounts");
        let mounts = std::fs::File::open(mounts).map_err(with_path(mounts))?;
        let discovery = Discovery {
            scanner: Arc::new(Scanner { context, nvidia, firmware: Mutex::default() }),
            uevents: Uevents::new(|uevent| !is_pod_churn(uevent))?,
            links: LinkMonitor::new()?,
            mounts: daemon::fs::register(mounts.into(), Interest::PRIORITY)?,
        };
        discovery.scan(true).await?;
        Ok(discovery)
    }

    pub async fn follow(mut self) -> Outcome {
        let mut backoff = Backoff::default();
        let mut has_succeeded = true;
        let mut views = self.scanner.context.manager.subscribe();
        loop {
            let manager = &self.scanner.context.manager;
            let (next_scan, is_waiting) = {
                let nvidia = self.scanner.nvidia.lock();
                (nvidia.next_scan(), nvidia.is_waiting())
            };
            let is_due = tokio::select! {
                changed = self.uevents.changed() => changed.map(|()| true)?,
                link = self.links.changed() => is_card_event(link.as_ref(), &manager.view()),
                ready = self.mounts.ready(Interest::PRIORITY), if selects_disks(&manager.view()) => {
                    ready?.clear_ready();
                    true
                }
                () = backoff.wait_after(has_succeeded) => true,
                () = sleep_until(next_scan.map_or_else(Instant::now, Instant::from)), if next_scan.is_some() => true,
                () = views.changed(), if is_waiting => true,
            };
            if self.uevents.drain()? || is_due {
                let scanned = self.scan(false).await;
                has_succeeded = scanned.inspect_err(|error| warn!(%error, "cannot offer devices")).is_ok();
            }
        }
    }

    fn scan(&self, is_first: bool) -> impl Future<Output = io::Result<()>> + use<> {
        let scanner = Arc::clone(&self.scanner);
        daemon::task::blocking(move || scanner.scan(is_first))
    }
}

impl Scanner {
    /// Reads sysfs, queries NICs and may run nvidia-smi, all of which block.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    fn scan(&self, is_first: bool) -> io::Result<()> {
        let Context { flags, settings, manager, .. } = &*self.context;
        let mut devices = device_inventory::scan(&flags.host_root);
        mark_addressed(&mut devices)?;
        keep_cards(&mut devices, &manager.view().ledger);
        add_firmware(&mut devices, &mut self.firmware.lock(), |name| linux::ethtool::firmware(name).ok());
        let is_allocated = |device: &Device| {
            let ledger = &manager.view().ledger;
            ledger.overlapping(device).is_some()
                || ledger.iter().any(|(_, allocation)| allocation.device.name == device.name)
        };
        let mut nvidia = self.nvidia.lock();
        let is_postponed = is_first
            && nvidia.postpone(&mut devices, manager.view().ledger.iter().map(|(_, allocation)| &*allocation.device));
        if !is_postponed {
            nvidia.complete(&mut devices, &is_allocated);
        }
        let found = |device| {
            let edits = nvidia.edits(&device);
            Discovered::new(settings, device, edits)
        };
        manager.set_devices(devices.into_iter().map(found).collect())
    }
}

/// Marks the cards that have an IPv4 address as used. procfs shows only routes, and an address need not have one.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn mark_addressed(devices: &mut [Device]) -> io::Result<()> {
    let is_ipv4 = |entry: &InterfaceAddress| entry.address.is_some_and(|address| address.as_sockaddr_in().is_some());
    let addressed: BTreeSet<String> = getifaddrs()?.filter(is_ipv4).map(|entry| entry.interface_name).collect();
    for device in devices.iter_mut().filter(|device| device.used_by_machine.is_none()) {
        let interface = device.interfaces.iter().find(|interface| addressed.contains(&interface.name));
        device.used_by_machine = interface.map(|interface| format!("{} has an address", interface.name));
    }
    Ok(())
}

/// Keeps the kind of cards that are in pods. A USB adapter is recognized only by its interface, which the host then
/// lacks.
fn keep_cards(devices: &mut [Device], ledger: &Ledger) {
    for device in devices.iter_mut().filter(|device| [Kind::Usb, Kind::Other].contains(&device.kind)) {
        if ledger.get(&device.name).is_some_and(|allocation| allocation.device.kind == Kind::Network) {
            device.kind = Kind::Network;
        }
    }
}

/// Adds the firmware of network cards, which sysfs has only for those with RDMA. Functions have that of their card.
///
/// A card that is in a pod has no interface to `ask` about, and keeps the version that is `known`.
fn add_firmware(devices: &mut [Device], known: &mut BTreeMap<String, String>, ask: impl Fn(&str) -> Option<String>) {
    let is_lacking = |device: &Device| device.kind == Kind::Network && device.firmware.is_none();
    let mut former = std::mem::take(known);
    for card in devices.iter().filter(|device| is_lacking(device) && device.parent.is_none()) {
        let told = card.interfaces.first().and_then(|interface| ask(&interface.name));
        let version = told.or_else(|| former.remove(&card.name)).filter(|text| !["", "N/A"].contains(&text.as_str()));
        known.extend(version.map(|version| (card.name.clone(), version)));
    }
    for device in devices.iter_mut().filter(|device| is_lacking(device)) {
        device.firmware = known.get(device.parent.as_ref().unwrap_or(&device.name)).cloned();
    }
}

/// Recognizes the uevents that every pod causes.
fn is_pod_churn(uevent: &str) -> bool {
    let path = uevent.split_once('@').map_or("", |(_, path)| path);
    ["/devices/virtual/net/", "/devices/virtual/bdi/", "/kernel/slab/"].iter().any(|prefix| path.starts_with(prefix))
}

/// Leaves out pods' veth pairs. Another virtual interface may be a VLAN or a bond that puts a card to use.
fn is_card_event(link: Option<&Link>, view: &View) -> bool {
    let selects_devices = || view.entries.iter().any(|entry| entry.class.is_some() || entry.withheld.is_some());
    match link {
        Some(link) if link.kind.as_deref() == Some("veth") => {
            view.entries.iter().flat_map(|entry| &entry.device.interfaces).any(|own| own.name == link.name)
        }
        Some(_) => true,
        None => selects_devices(),
    }
}

/// Every container changes the mounts, so they are followed only if a class selects a disk.
fn selects_disks(view: &View) -> bool {
    let selected = view.entries.iter().filter(|entry| entry.class.is_some() || entry.withheld.is_some());
    selected.flat_map(|entry| &entry.device.nodes).any(|node| node.is_block)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{card, claim, class, function, settings, view_of};

    #[test]
    fn an_adapter_stays_a_card_while_its_interface_is_in_a_pod() {
        let view = view_of(&settings(vec![class("cards", "true")]), &[card(1), card(2)], &[("card-1", claim("a"))]);
        let mut devices = [1, 2].map(|bus| Device { kind: Kind::Usb, ..card(bus) });
        keep_cards(&mut devices, &view.ledger);
        assert_eq!(devices.map(|device| device.kind), [Kind::Network, Kind::Usb]);
    }

    #[test]
    fn a_card_and_its_functions_have_the_firmware_that_its_driver_tells() {
        let with = |device: Device, name: &str| {
            let interfaces = vec![device_api::Interface { name: name.to_owned(), ..Default::default() }];
            Device { interfaces, ..device }
        };
        let mut known = BTreeMap::new();
        // The driver answers with the name of the interface.
        for (story, devices, expected) in [
            ("asked", [with(card(1), "1.63"), with(function(1, 0), "other")], [Some("1.63"); 2]),
            ("in a pod", [card(1), function(1, 0)], [Some("1.63"); 2]),
            ("not told", [with(card(2), ""), with(card(3), "N/A")], [None; 2]),
            ("RDMA", [card(1), Device { firmware: Some("22".into()), ..with(card(2), "x") }], [None, Some("22")]),
        ] {
            let mut devices = devices;
            add_firmware(&mut devices, &mut known, |name| Some(name.to_owned()));
            assert_eq!(devices.each_ref().map(|device| device.firmware.as_deref()), expected, "{story}");
        }
    }

    #[test]
    fn a_card_with_an_address_stays_with_the_machine() {
        let card = |name: &str| {
            let interfaces = vec![device_api::Interface { name: name.to_owned(), ..Default::default() }];
            Device { interfaces, ..Device::default() }
        };
        let mut devices = [card("lo"), card("absent0")];
        mark_addressed(&mut devices).unwrap();
        assert_eq!(devices.map(|device| device.used_by_machine), [Some("lo has an address".to_owned()), None]);
    }

    #[test]
    fn only_the_events_of_pods_are_ignored() {
        for (uevent, expected) in [
            ("add@/devices/virtual/net/veth0/queues/rx-0\0ACTION=add", true),
            ("remove@/devices/pci0000:00/0000:00:02.0/0000:01:10.0\0", false),
            ("add@/devices/virtual/nvme-subsystem/nvme-subsys0/nvme0n1\0", false),
            ("add@/module/nvidia_uvm\0", false),
        ] {
            assert_eq!(is_pod_churn(uevent), expected, "{uevent}");
        }
    }
}
