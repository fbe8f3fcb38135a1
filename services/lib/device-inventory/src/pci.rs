//! PCI functions, and the virtual functions of cards.

use std::collections::HashMap;

use device_api::{Bus, Device, Kind, PcieLink, Sriov};

use crate::found::{self, Found};
use crate::problems;
use crate::sysfs::{self, Folder, Member, last_part, variable};

const AMD_GRAPHICS: u16 = 0x1002;
const ALTERA: u16 = 0x1172;
const XILINX: u16 = 0x10ee;
const INTEL: u16 = 0x8086;
/// Intel's Programmable Acceleration Cards and their virtual functions.
const INTEL_FPGAS: [u16; 7] = [0x09c4, 0x09c5, 0x0b2b, 0x0b2c, 0x0b30, 0xbcce, 0xbccf];
/// Google's Edge TPU, which calls itself a system peripheral.
const CORAL: (u16, u16) = (0x1ac1, 0x089a);

/// The width of the link when the configuration space reads as all ones.
const NO_ANSWER: u8 = 63;

pub(crate) fn add(sys: &Folder, found: &mut Found) {
    // The card and the number of each virtual function, by address. A card's address is lower, so it is read first.
    let mut functions: HashMap<String, (usize, u16)> = HashMap::new();
    let mut versions: HashMap<String, Option<String>> = HashMap::new();
    for member in sys.members("bus/pci/devices").unwrap_or_default() {
        let Some(folder) = sys.folder(&member.path).filter(|_| sysfs::is_pci_address(&member.name)) else { continue };
        let place = functions.remove(&member.name);
        let device = match place {
            Some((card, number)) => Some(virtual_function(&found.devices[card], number)),
            None => physical_function(&folder),
        };
        let Some(mut device) = device.and_then(|device| identify(&folder, &member, device)) else { continue };
        if let Some(driver) = &device.driver {
            let version = versions.entry(driver.clone()).or_insert_with(|| folder.text("driver/module/version"));
            device.driver_version.clone_from(version);
        }
        if device.driver.as_deref() == Some("amdgpu") {
            device.firmware = folder.printable("vbios_version");
            device.serial = folder.printable("unique_id");
            device.bytes = folder.number("mem_info_vram_total");
        }
        let count = device.sriov.map_or(0, |sriov| sriov.count);
        let position = found.push(device);
        found.functions.extend(place.map(|(card, _)| (position, card)));
        for number in 0..count {
            let target = folder.link(&format!("virtfn{number}"));
            functions.extend(target.map(|target| (last_part(&target).to_owned(), (position, number))));
        }
    }
    add_from_classes(sys, found);
}

fn virtual_function(card: &Device, number: u16) -> Device {
    Device {
        parent: Some(card.name.clone()),
        function: Some(number),
        numa_node: card.numa_node,
        link: card.link,
        problem: card.problem.clone(),
        ..Device::default()
    }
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
        // The counters of AER never fall, so they cannot tell if a device has recovered. This can.
        Some(NO_ANSWER) => {
            let is_asleep = folder.text("power_state").as_deref() == Some("D3cold");
            device.problem = (!is_asleep).then(problems::no_answer);
        }
        Some(lanes) => {
            let speed = folder.text("current_link_speed").and_then(|speed| megatransfers(&speed));
            device.link = speed.map(|megatransfers| PcieLink { megatransfers, lanes });
        }
    }
    Some(device)
}

/// Adds what every function has. All IDs come from one file, which is read last: a device that has gone is left out.
fn identify(folder: &Folder, member: &Member, device: Device) -> Option<Device> {
    let iommu_group = folder.link("iommu_group").and_then(|target| last_part(&target).parse().ok());
    let uevent = folder.text("uevent")?;
    let (vendor, product) = variable(&uevent, "PCI_ID")?.split_once(':')?;
    let (vendor, product) = (u16::from_str_radix(vendor, 16).ok()?, u16::from_str_radix(product, 16).ok()?);
    let class = u32::from_str_radix(variable(&uevent, "PCI_CLASS")?, 16).ok()?;
    Some(Device {
        name: found::name(Bus::Pci, &member.name),
        bus: Bus::Pci,
        address: member.name.clone(),
        kind: kind(class, vendor, product),
        vendor,
        product,
        class,
        driver: variable(&uevent, "DRIVER").map(str::to_owned),
        iommu_group,
        bridges: sysfs::bridges(&member.path),
        ..device
    })
}

/// Adds what only the device's entry in a class tells.
fn add_from_classes(sys: &Folder, found: &mut Found) {
    for class in ["class/fpga_manager", "class/fpga_region"] {
        for member in sys.members(class).unwrap_or_default() {
            // Some network cards load an FPGA of their own.
            if let Some(device) = found.owner(&member.path).filter(|device| device.kind != Kind::Network) {
                device.kind = Kind::Fpga;
            }
        }
    }
    for member in sys.members("class/infiniband").unwrap_or_default() {
        if let Some(card) = found.owner(&member.path).filter(|device| device.parent.is_none()) {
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
        _ if (vendor, product) == CORAL => Kind::Accelerator,
        _ => Kind::Other,
    }
}

/// Reads `2.5 GT/s PCIe`; a link that is down has `Unknown`.
pub(crate) fn megatransfers(speed: &str) -> Option<u32> {
    let (number, _) = speed.split_once(" GT/s")?;
    let (whole, tenths) = number.split_once('.').unwrap_or((number, "0"));
    Some(u32::from(whole.parse::<u16>().ok()?) * 1000 + u32::from(tenths.parse::<u8>().ok()?) * 100)
}
