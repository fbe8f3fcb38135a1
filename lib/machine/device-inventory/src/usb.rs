//! USB devices. A root hub is not one: it is a part of its controller.

use device_api::{Bus, Device, Kind};

use crate::inventory::{self, Inventory};
use crate::sysfs::{self, DeviceLink, Folder, variable};

/// The device classes for which the interface descriptors define the class.
const COMPOSITE: [u32; 2] = [0x00, 0xef];

pub(crate) fn add(sys: &Folder, inventory: &mut Inventory) {
    let members = sys.members("bus/usb/devices").unwrap_or_default();
    for member in members.iter().filter(|member| sysfs::is_usb_address(&member.name)) {
        let is_own = |other: &&DeviceLink| other.name.split_once(':').is_some_and(|(device, _)| device == member.name);
        let interfaces: Vec<&str> = members.iter().filter(is_own).map(|other| other.name.as_str()).collect();
        let Some(mut device) = read(sys, member, &interfaces) else { continue };
        let controller = device.bridges.last().and_then(|address| inventory.owner(address));
        device.numa_node = controller.and_then(|controller| controller.numa_node);
        inventory.push(device);
    }
}

fn read(sys: &Folder, member: &DeviceLink, interfaces: &[&str]) -> Option<Device> {
    let folder = sys.folder(&member.path)?;
    let interfaces: Vec<String> = interfaces.iter().filter_map(|name| folder.text(&format!("{name}/uevent"))).collect();
    let [vendor_name, product_name, serial] = ["manufacturer", "product", "serial"].map(|file| folder.printable(file));
    let uevent = folder.text("uevent")?;
    let [vendor, product, release] = parse_triple(variable(&uevent, "PRODUCT")?, 16)?;
    let mut class = class_of(&uevent, "TYPE")?;
    if COMPOSITE.contains(&(class >> 16)) {
        class = interfaces.iter().find_map(|interface| class_of(interface, "INTERFACE")).unwrap_or(class);
    }
    // The driver of the device itself is always `usb`. `usbfs` stands for a program, which comes and goes.
    let driver = interfaces.iter().filter_map(|interface| variable(interface, "DRIVER")).find(|name| *name != "usbfs");
    Some(Device {
        name: inventory::name(Bus::Usb, &member.name),
        bus: Bus::Usb,
        address: member.name.clone(),
        kind: match class >> 16 {
            0x08 => Kind::Storage,
            0x09 => Kind::Bridge,
            _ => Kind::Usb,
        },
        vendor,
        product,
        class,
        vendor_name: vendor_name.unwrap_or_default(),
        product_name: product_name.unwrap_or_default(),
        serial,
        driver: driver.map(str::to_owned),
        driver_version: driver.and_then(|driver| sys.text(&format!("bus/usb/drivers/{driver}/module/version"))),
        firmware: Some(format!("{:x}.{:02x}", release >> 8, release & 0xff)),
        bridges: sysfs::bridges(&member.path),
        ..Device::default()
    })
}

/// Returns the class of a device or, if it has none, those of its interfaces.
pub(crate) fn classes(sys: &Folder, address: &str) -> Vec<u32> {
    let folder = format!("bus/usb/devices/{address}");
    let class = |below: &str, key| Some(class_of(&sys.text(&format!("{folder}/{below}/uevent"))?, key)? >> 16);
    match class(".", "TYPE") {
        Some(0) => sys.list(&folder).unwrap_or_default().iter().filter_map(|name| class(name, "INTERFACE")).collect(),
        own => Vec::from_iter(own),
    }
}

/// Reads class, subclass and protocol, which are decimal although the IDs beside them are not.
fn class_of(uevent: &str, key: &str) -> Option<u32> {
    Some(parse_triple(variable(uevent, key)?, 10)?.into_iter().fold(0, |all, part| (all << 8) | u32::from(part)))
}

fn parse_triple(text: &str, radix: u32) -> Option<[u16; 3]> {
    let mut parts = text.split('/').map(|part| u16::from_str_radix(part, radix).ok());
    Some([parts.next()??, parts.next()??, parts.next()??])
}
