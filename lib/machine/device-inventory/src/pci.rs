//! PCI functions, and the virtual functions of cards.

use std::collections::{BTreeMap, HashSet};

use device_api::{Bus, Device, Kind, PcieLink, Sriov};

use crate::inventory::{self, Inventory};
use crate::problems;
use crate::sysfs::{self, Folder, basename, variable};

const AMD_GRAPHICS: u16 = 0x1002;
const AMD: u16 = 0x1022;
const ALTERA: u16 = 0x1172;
const XILINX: u16 = 0x10ee;
const INTEL: u16 = 0x8086;
/// Intel's Programmable Acceleration Cards and their virtual functions.
const INTEL_FPGAS: [u16; 7] = [0x09c4, 0x09c5, 0x0b2b, 0x0b2c, 0x0b30, 0xbcce, 0xbccf];
/// Google's Edge TPU, which calls itself a system peripheral.
const CORAL_VENDOR: u16 = 0x1ac1;
const CORAL_PRODUCT: u16 = 0x089a;

/// The width of the link when the configuration space reads as all ones.
const UNRESPONSIVE_WIDTH: u8 = 63;

/// The IDs of a function. Those of a card's virtual functions are all the same.
#[derive(Clone, Copy)]
struct Ids {
    vendor: u16,
    product: u16,
    class: u32,
}

/// The drivers of virtual functions, each with the addresses that it lists as bound. One list costs less than a link
/// for each function.
#[derive(Default)]
struct Drivers(BTreeMap<String, HashSet<String>>);

impl Drivers {
    fn of(&mut self, folder: &Folder, path: &str) -> Option<String> {
        if let Some((driver, _)) = self.0.iter().find(|(_, bound)| bound.contains(basename(path))) {
            return Some(driver.clone());
        }
        let link = format!("{path}/driver");
        let driver = basename(&folder.link(&link)?).to_owned();
        self.0.entry(driver.clone()).or_insert_with(|| folder.list(&link).into_iter().flatten().collect());
        Some(driver)
    }
}

pub(crate) fn add(sys: &Folder, inventory: &mut Inventory) {
    let Some(bus) = sys.folder("bus/pci/devices") else { return };
    let mut addresses = bus.list(".").unwrap_or_default();
    // A card's address is lower than those of its functions, which are thus found through it.
    addresses.sort_unstable();
    let mut drivers = Drivers::default();
    for address in addresses.iter().filter(|address| sysfs::is_pci_address(address)) {
        if inventory.owner(address).is_some() {
            continue;
        }
        let (Some(path), Some(folder)) = (bus.link(address), bus.folder(address)) else { continue };
        let Some(device) = physical_function(&folder) else { continue };
        let iommu_group = iommu_group(&folder, ".");
        // Last, so that a device that has gone meanwhile is left out.
        let Some((ids, driver)) = identify(&folder, ".") else { continue };
        let device = Device { driver, iommu_group, bridges: sysfs::bridges(&path), ..device };
        let position = inventory.push(named(address, ids, device));
        add_functions(&folder, position, &mut drivers, inventory);
    }
    add_links_of_switches(inventory);
    add_from_drivers(sys, inventory);
    add_from_classes(sys, inventory);
}

/// Adds the virtual functions of a card. There may be hundreds, so shared attributes are copied from the card.
fn add_functions(folder: &Folder, position: usize, drivers: &mut Drivers, inventory: &mut Inventory) {
    let mut known_ids = None;
    let count = inventory.devices[position].sriov.map_or(0, |sriov| sriov.count);
    for (number, path) in (0..).zip(function_paths(folder, count).unwrap_or_default()) {
        let iommu_group = iommu_group(folder, &path);
        let driver = drivers.of(folder, &path);
        let identity = known_ids.filter(|_| driver.is_some()).map(|ids| (ids, driver));
        let Some((ids, driver)) = identity.or_else(|| identify(folder, &path)) else { continue };
        known_ids = Some(ids);
        let card = &inventory.devices[position];
        let device = Device {
            driver,
            iommu_group,
            parent: Some(card.name.clone()),
            function: Some(number),
            numa_node: card.numa_node,
            bridges: card.bridges.clone(),
            link: card.link,
            problem: card.problem.clone(),
            ..Device::default()
        };
        let function = inventory.push(named(basename(&path), ids, device));
        inventory.functions.push((function, position));
    }
}

/// Returns the paths from a card to its functions. Their routing IDs are a fixed stride apart (PCI Express, "SR-IOV
/// Extended Capability"), so the first and the last tell all. If one is missing, all are being removed.
fn function_paths(folder: &Folder, count: u16) -> Option<Vec<String>> {
    let steps = count.checked_sub(1)?;
    let first = folder.link("virtfn0")?;
    let last = folder.link(&format!("virtfn{steps}"))?;
    let (domain, first) = routing_id(&first)?;
    let (_, last) = routing_id(&last)?;
    let stride = last.checked_sub(first)? / steps.max(1);
    let path = |id: u16| format!("{domain}:{:02x}:{:02x}.{}", id >> 8, (id >> 3) & 0x1f, id & 7);
    Some((0..count).map(|number| path(first + number * stride)).collect())
}

/// Splits a path that ends in an address into the part up to the domain, and bus, device and function as one number.
fn routing_id(path: &str) -> Option<(&str, u16)> {
    let mut parts = path.rsplitn(4, [':', '.']);
    let mut next = || u8::from_str_radix(parts.next()?, 16).ok().map(u16::from);
    let function = next()?;
    let device = next()?;
    let bus = next()?;
    Some((parts.next()?, (bus << 8) | (device << 3) | function))
}

fn physical_function(folder: &Folder) -> Option<Device> {
    // A virtual function that its card does not list is being made or removed. It must not pass for a card.
    if folder.link("physfn").is_some() {
        return None;
    }
    let limit = folder.number("sriov_totalvfs").filter(|limit| *limit > 0);
    let sriov = limit.map(|limit| Sriov { count: folder.number("sriov_numvfs").unwrap_or(0), limit });
    // The kernel writes -1 for no node, which does not parse.
    let mut device = Device { numa_node: folder.number("numa_node"), sriov, ..Device::default() };
    match folder.number("current_link_width") {
        None | Some(0) => {}
        // Unlike the AER counters, which only grow, the link width also shows when a device has recovered.
        Some(UNRESPONSIVE_WIDTH) => {
            let is_asleep = folder.text("power_state").as_deref() == Some("D3cold");
            device.problem = (!is_asleep).then(problems::unresponsive);
        }
        Some(lanes) => {
            let speed = folder.text("current_link_speed").and_then(|speed| megatransfers(&speed));
            device.link = speed.map(|megatransfers| PcieLink { megatransfers, lanes });
        }
    }
    Some(device)
}

fn iommu_group(folder: &Folder, path: &str) -> Option<u32> {
    basename(&folder.link(&format!("{path}/iommu_group"))?).parse().ok()
}

/// Reads IDs and driver from a single file, so that they are those of one device.
fn identify(folder: &Folder, path: &str) -> Option<(Ids, Option<String>)> {
    let uevent = folder.text(&format!("{path}/uevent"))?;
    let (vendor, product) = variable(&uevent, "PCI_ID")?.split_once(':')?;
    let vendor = u16::from_str_radix(vendor, 16).ok()?;
    let product = u16::from_str_radix(product, 16).ok()?;
    let class = u32::from_str_radix(variable(&uevent, "PCI_CLASS")?, 16).ok()?;
    Some((Ids { vendor, product, class }, variable(&uevent, "DRIVER").map(str::to_owned)))
}

fn named(address: &str, Ids { vendor, product, class }: Ids, device: Device) -> Device {
    let name = inventory::name(Bus::Pci, address);
    let kind = kind(class, vendor, product);
    Device { name, bus: Bus::Pci, address: address.to_owned(), kind, vendor, product, class, ..device }
}

/// AMD's and Intel's GPUs sit behind a switch on their own card, and report the link to it: an Arc says 2.5 GT/s on one
/// lane. The link to the slot is that of the switch's upstream port.
fn add_links_of_switches(inventory: &mut Inventory) {
    for position in 0..inventory.devices.len() {
        let gpu = &inventory.devices[position];
        let [_, _, .., upstream, _] = gpu.bridges.as_slice() else { continue };
        let Some(port) = inventory.position(upstream).map(|port| &inventory.devices[port]) else { continue };
        // The switches in AMD's chipsets have higher product IDs than those on its Instinct cards.
        let is_own = matches!(
            (gpu.vendor, port.vendor, port.product),
            (INTEL, INTEL, _) | (AMD_GRAPHICS, AMD_GRAPHICS, _) | (AMD_GRAPHICS, AMD, 0x1400..=0x15ff)
        );
        if gpu.kind == Kind::Gpu && is_own && port.link.is_some() {
            inventory.devices[position].link = port.link;
        }
    }
}

fn add_from_drivers(sys: &Folder, inventory: &mut Inventory) {
    let mut versions = BTreeMap::new();
    for device in &mut inventory.devices {
        let Some(driver) = &device.driver else { continue };
        let read_version = || sys.text(&format!("bus/pci/drivers/{driver}/module/version"));
        device.driver_version.clone_from(versions.entry(driver.clone()).or_insert_with(read_version));
        if driver == "amdgpu" {
            let Some(folder) = sys.folder(&format!("bus/pci/devices/{}", device.address)) else { continue };
            device.firmware = folder.printable("vbios_version");
            device.serial = folder.printable("unique_id");
            device.bytes = folder.number("mem_info_vram_total");
            // The other partitions are platform devices, so a pod would get one partition instead of the whole GPU.
            if let Some(mode) = folder.printable("current_compute_partition").filter(|mode| mode.ends_with("PX")) {
                device.problem = device.problem.take().or((mode != "SPX").then(|| problems::partitioned(&mode)));
            }
        }
    }
}

/// Adds the attributes that exist only under /sys/class.
fn add_from_classes(sys: &Folder, inventory: &mut Inventory) {
    for class in ["class/fpga_manager", "class/fpga_region"] {
        for member in sys.members(class).unwrap_or_default() {
            // Some network cards load an FPGA of their own.
            if let Some(device) = inventory.owner(&member.path).filter(|device| device.kind != Kind::Network) {
                device.kind = Kind::Fpga;
            }
        }
    }
    for member in sys.members("class/infiniband").unwrap_or_default() {
        if let Some(card) = inventory.owner(&member.path).filter(|device| device.parent.is_none()) {
            card.firmware = sys.printable(&format!("{}/fw_ver", member.path));
        }
    }
}

pub(crate) fn kind(class: u32, vendor: u16, product: u16) -> Kind {
    let [_, class, subclass, _] = class.to_be_bytes();
    match (class, subclass) {
        (0x03, _) => Kind::Gpu,
        // AMD's Instinct MI300 and later have no display part.
        (0x12, _) if vendor == AMD_GRAPHICS => Kind::Gpu,
        // The second is InfiniBand as a serial bus.
        (0x02, _) | (0x0c, 0x06) => Kind::Network,
        (0x01, 0x08) => Kind::Nvme,
        // The second is Fibre Channel.
        (0x01, _) | (0x0c, 0x04) => Kind::Storage,
        (0x06, _) => Kind::Bridge,
        _ if [XILINX, ALTERA].contains(&vendor) || (vendor == INTEL && INTEL_FPGAS.contains(&product)) => Kind::Fpga,
        (0x12, _) | (0x0b, 0x40) => Kind::Accelerator,
        _ if vendor == CORAL_VENDOR && product == CORAL_PRODUCT => Kind::Accelerator,
        _ => Kind::Other,
    }
}

/// Reads `2.5 GT/s PCIe`; a link that is down has `Unknown`.
pub(crate) fn megatransfers(speed: &str) -> Option<u32> {
    let (number, _) = speed.split_once(" GT/s")?;
    let (whole, tenths) = number.split_once('.').unwrap_or((number, "0"));
    Some(u32::from(whole.parse::<u16>().ok()?) * 1000 + u32::from(tenths.parse::<u8>().ok()?) * 100)
}
