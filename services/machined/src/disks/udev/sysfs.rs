//! Describes block devices from sysfs, with the properties and link names of udev's `60-persistent-storage.rules`. It
//! never opens a device.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::record::{Facts, encode, sanitize};
use crate::machine::Paths;

/// The unit of sizes in sysfs, whatever a disk's sectors are.
const UNIT: u64 = 512;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Disk {
    pub(super) whole: Device,
    pub(super) partitions: Vec<Device>,
    /// The kernel's `diskseq`, which differs for every medium, and for every file behind a loop device.
    pub(super) sequence: String,
    pub(super) sector_size: u64,
    /// False if the device must not be opened to examine its contents.
    pub(super) may_be_read: bool,
    /// The properties and links of the disk, which its partitions inherit.
    pub(super) facts: Facts,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Device {
    /// The path below `/dev`.
    pub(super) name: String,
    /// `MAJOR:MINOR`.
    pub(super) numbers: String,
    pub(super) bytes: u64,
    pub(super) partition: Option<Partition>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Partition {
    pub(super) number: u32,
    /// The offset on the disk, in bytes.
    pub(super) start: u64,
}

impl Disk {
    pub(super) fn devices(&self) -> impl Iterator<Item = &Device> {
        std::iter::once(&self.whole).chain(&self.partitions)
    }
}

/// Lists all block devices by name. This does blocking I/O.
pub(super) fn disks(paths: &Paths) -> BTreeMap<String, Disk> {
    let entries = fs::read_dir(paths.at("/sys/block")).into_iter().flatten().flatten();
    let disks = entries.filter_map(|entry| disk(&entry.path().canonicalize().ok()?));
    disks.map(|disk| (disk.whole.name.clone(), disk)).collect()
}

/// Describes the disk at a sysfs directory. Returns `None` for the hidden per-controller devices of NVMe multipath,
/// which have no device numbers.
fn disk(directory: &Path) -> Option<Disk> {
    let whole = device(directory)?;
    let below = fs::read_dir(directory).ok()?.flatten().filter(|entry| entry.path().join("partition").exists());
    let mut partitions: Vec<Device> = below.filter_map(|entry| device(&entry.path())).collect();
    partitions.sort_by(|left, right| left.name.cmp(&right.name));
    let mut facts = Facts::default();
    match whole.name.trim_end_matches(|character: char| character.is_ascii_digit()) {
        "dm-" => add_device_mapper_facts(directory, &mut facts),
        name if name.starts_with("nvme") => add_nvme_facts(directory, &mut facts),
        name if name.starts_with("sd") || name == "sr" => add_scsi_facts(directory, &mut facts),
        name if name.starts_with("vd") => set_serial(&mut facts, "virtio", &sanitize(&text(directory, "serial"))),
        _ => {}
    }
    let path = path_id(directory).unwrap_or_default();
    facts.set("ID_PATH", &path);
    facts.link("by-path", &path);
    // Without udev, programs remove their device-mapper and loop devices without waiting for readers. The removal would
    // fail if machined had the device open. The contents of device-mapper devices, and of the loop devices of the
    // local storage driver, are therefore not examined.
    let is_of_local_storage = || text(directory, "loop/backing_file").contains("/local-storage/");
    let may_be_removed = whole.name.starts_with("dm-") || is_of_local_storage();
    Some(Disk {
        // CD drives (`sr`) are never read, because an empty one reports a made-up size.
        may_be_read: whole.bytes > 0 && !may_be_removed && !whole.name.starts_with("sr"),
        sector_size: text(directory, "queue/logical_block_size").parse().unwrap_or(UNIT),
        sequence: text(directory, "diskseq"),
        whole,
        partitions,
        facts,
    })
}

fn device(directory: &Path) -> Option<Device> {
    let bytes = |file| Some(text(directory, file).parse::<u64>().ok()?.saturating_mul(UNIT));
    let partition = match (text(directory, "partition").parse(), bytes("start")) {
        (Ok(number), Some(start)) => Some(Partition { number, start }),
        _ => None,
    };
    let numbers = text(directory, "dev");
    if numbers.is_empty() {
        return None;
    }
    Some(Device {
        // sysfs writes a slash in a device's name as `!`.
        name: file_name(directory).replace('!', "/"),
        numbers,
        bytes: bytes("size")?,
        partition,
    })
}

/// Reads a sysfs attribute. The result is empty if the file is missing.
fn text(directory: &Path, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(directory.join(file)).unwrap_or_default()).trim().to_owned()
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Sets the serial number, and adds the link in `by-id` for it.
fn set_serial(facts: &mut Facts, prefix: &str, serial: &str) {
    if !serial.is_empty() {
        facts.set("ID_SERIAL", serial);
        facts.link("by-id", &format!("{prefix}-{serial}"));
    }
}

/// Adds the facts of a device-mapper device.
fn add_device_mapper_facts(directory: &Path, facts: &mut Facts) {
    let name = text(directory, "dm/name");
    let uuid = text(directory, "dm/uuid");
    for (key, prefix, value) in [("DM_NAME", "dm-name", &name), ("DM_UUID", "dm-uuid", &uuid)] {
        if !value.is_empty() {
            facts.set(key, value);
            facts.link("by-id", &format!("{prefix}-{}", encode(value)));
        }
    }
    if uuid.starts_with("LVM-") {
        // LVM joins the names of the group, volume and layer with a dash, and doubles any dash within a name.
        let marked = name.replace("--", "\0");
        for (key, part) in ["DM_VG_NAME", "DM_LV_NAME", "DM_LV_LAYER"].into_iter().zip(marked.split('-')) {
            facts.set(key, &part.replace('\0', "-"));
        }
    }
}

fn add_nvme_facts(directory: &Path, facts: &mut Facts) {
    let wwid = text(directory, "wwid");
    let model = text(directory, "device/model");
    let serial = text(directory, "device/serial");
    let number = text(directory, "nsid");
    facts.set("ID_MODEL", &model);
    facts.set("ID_SERIAL_SHORT", &serial);
    facts.set("ID_WWN", &wwid);
    set_serial(facts, "nvme", &sanitize(&wwid));
    if !model.is_empty() && !serial.is_empty() {
        let name = sanitize(&format!("{model} {serial}"));
        // As in udev, the first namespace also gets a link without its number.
        if number == "1" {
            set_serial(facts, "nvme", &name);
        }
        set_serial(facts, "nvme", &format!("{name}_{number}"));
    }
}

/// Adds the facts of a SCSI or SATA disk, from the kernel's copies of its pages of vital product data (SPC-4, and SAT
/// for ATA).
fn add_scsi_facts(directory: &Path, facts: &mut Facts) {
    let page = |number: &str| fs::read(directory.join(format!("device/vpd_pg{number}"))).unwrap_or_default();
    let name = |bytes: Option<&[u8]>| sanitize(&String::from_utf8_lossy(bytes.unwrap_or_default()));
    let vendor = sanitize(&text(directory, "device/vendor"));
    let model = sanitize(&text(directory, "device/model"));
    // Page 0x80 has the serial number, 0x83 the designators and 0x89 the ATA identification. Each has a 4-byte header.
    let serial = name(page("80").get(4..));
    facts.set("ID_BUS", "scsi");
    facts.set("ID_VENDOR", &vendor);
    facts.set("ID_MODEL", &model);
    facts.set("ID_SERIAL_SHORT", &serial);
    let wwid = text(directory, "device/wwid");
    if let Some(number) = wwid.strip_prefix("naa.").map(sanitize) {
        facts.set("ID_WWN_WITH_EXTENSION", &format!("0x{number}"));
        // `ID_WWN` is the first 64 bits (16 hexadecimal digits) of the World Wide Name.
        facts.set("ID_WWN", &format!("0x{}", number.get(..16).unwrap_or(&number)));
        facts.link("by-id", &format!("wwn-0x{number}"));
    }
    // The ATA identification data starts at byte 60 of page 0x89. Bytes 54 to 93 of that data are the full model name,
    // with each pair of bytes swapped.
    if vendor == "ATA"
        && let Some(words) = page("89").get(60 + 54..60 + 94)
    {
        let mut model_bytes = words.to_vec();
        for word in model_bytes.chunks_mut(2) {
            word.reverse();
        }
        let model = name(Some(model_bytes.as_slice()));
        facts.set("ID_BUS", "ata");
        facts.set("ID_MODEL", &model);
        return set_serial(facts, "ata", &format!("{model}_{serial}"));
    }
    // A designator is a unique ID of the disk, and udev prefixes it with the digit of its type. Types 1 to 3 are taken
    // from the kernel's `wwid`. Type 0 (vendor-specific) is read from page 0x83, where a designator has its type in
    // byte 1 and its length in byte 3.
    let id = match (wwid.split_once('.'), page("83").get(4..)) {
        (Some(("naa", rest)), _) => format!("3{rest}"),
        (Some(("eui", rest)), _) => format!("2{rest}"),
        (Some(("t10", rest)), _) => format!("1{rest}"),
        (_, Some([_, 0, _, length, rest @ ..])) => format!("0{vendor} {model} {}", name(rest.get(..(*length).into()))),
        _ => String::new(),
    };
    set_serial(facts, "scsi", &sanitize(&id));
}

/// Builds the disk's name in `by-path`. Returns `None` for unsupported transports, such as SAS, Fibre Channel and USB.
fn path_id(directory: &Path) -> Option<String> {
    let is_numbered =
        |path: &Path, prefix| file_name(path).strip_prefix(prefix).is_some_and(|n| n.parse::<u32>().is_ok());
    // Finds the nearest ancestor whose name is `prefix` and a number, such as `ata3`, or `session1` for iSCSI.
    let above = |prefix| directory.ancestors().find(|path| is_numbered(path, prefix));
    // HOST:CHANNEL:TARGET:LUN for SCSI.
    let address: Vec<&str> = file_name(directory.parent()?.parent()?).split(':').collect();
    if let (Some(session), [.., lun]) = (above("session"), address.as_slice()) {
        return iscsi_path(session, lun.parse().ok()?);
    }
    let is_pci = |path: &&Path| fs::read_link(path.join("subsystem")).is_ok_and(|bus| bus.ends_with("pci"));
    let controller = directory.ancestors().find(is_pci)?;
    let pci = format!("pci-{}", file_name(controller));
    let below_controller = directory.strip_prefix(controller).ok()?.to_string_lossy();
    match (above("ata"), address.as_slice()) {
        // These names in the sysfs path indicate USB, SAS, Fibre Channel and MMC.
        _ if ["usb", "end_device-", "rport-", "mmc"].iter().any(|mark| below_controller.contains(mark)) => None,
        (Some(port), [_, _, target, _]) => {
            Some(format!("{pci}-ata-{}.{target}", text(port, &format!("ata_port/{}/port_no", file_name(port)))))
        }
        // The host number is assumed to be 0: udev counts each controller's SCSI hosts from 0, and most have only one.
        (None, [_, channel, target, lun]) => Some(format!("{pci}-scsi-0:{channel}:{target}:{lun}")),
        _ if below_controller.starts_with("nvme/") => Some(format!("{pci}-nvme-{}", text(directory, "nsid"))),
        _ if below_controller.starts_with("virtio") => Some(pci),
        _ => None,
    }
}

fn iscsi_path(session: &Path, lun: u64) -> Option<String> {
    let target = text(session, &format!("iscsi_session/{}/targetname", file_name(session)));
    let connection = format!("connection{}:0", file_name(session).strip_prefix("session")?);
    let attribute = |file: &str| text(session, &format!("{connection}/iscsi_connection/{connection}/{file}"));
    let address = attribute("persistent_address");
    let port = attribute("persistent_port");
    // udev writes a LUN above 255 in the hexadecimal form of SCSI's 8-byte addressing.
    let lun =
        if lun < 256 { lun.to_string() } else { format!("0x{:04x}{:04x}00000000", lun & 0xffff, lun >> 16 & 0xffff) };
    if target.is_empty() || address.is_empty() {
        return None;
    }
    Some(sanitize(&format!("ip-{address}:{port}-iscsi-{target}-lun-{lun}")))
}
