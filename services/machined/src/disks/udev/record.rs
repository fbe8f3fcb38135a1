//! Renders what is known about block devices in udev's formats: the records of its database, and the escaped names of
//! the links in `/dev/disk`. This module does no I/O.

use std::collections::BTreeMap;

use super::Found;
use super::sysfs::Disk;

pub(super) const DIRECTORY: &str = "/run/udev/data";

/// A record with its text, or a symbolic link to a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum File {
    Record(String),
    Link { device: String },
}

/// The properties of a device, and its links below `/dev/disk`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) properties: BTreeMap<&'static str, String>,
    pub(super) links: Vec<String>,
}

impl Facts {
    /// Sets a property, unless the value is empty.
    pub(super) fn set(&mut self, key: &'static str, value: &str) {
        if !value.is_empty() {
            self.properties.insert(key, value.to_owned());
        }
    }

    /// Adds a link, unless `name` cannot be the name of a file. The name must come from [`encode`] or [`sanitize`].
    pub(super) fn link(&mut self, directory: &str, name: &str) {
        if !matches!(name, "" | "." | "..") {
            self.links.push(format!("{directory}/{name}"));
        }
    }
}

/// Returns the records and links of a disk and its partitions, by their paths. `found` has the facts that were read
/// from the devices themselves, by device name.
pub(super) fn files(disk: &Disk, found: Option<&Found>) -> Vec<(String, File)> {
    let mut files = Vec::new();
    for device in disk.devices() {
        let mut facts = disk.facts.clone();
        if let Some(partition) = &device.partition {
            for link in &mut facts.links {
                *link = format!("{link}-part{}", partition.number);
            }
            facts.set("ID_PART_ENTRY_NUMBER", &partition.number.to_string());
        }
        let own = found.and_then(|found| found.get(&device.name)).cloned().unwrap_or_default();
        facts.properties.extend(own.properties);
        facts.links.extend(own.links);
        // A record's file name is `b`, for a block device, followed by `MAJOR:MINOR`.
        files.push((format!("{DIRECTORY}/b{}", device.numbers), File::Record(text(&facts))));
        let link = File::Link { device: device.name.clone() };
        files.extend(facts.links.iter().map(|name| (format!("/dev/disk/{name}"), link.clone())));
    }
    files
}

/// Renders a record. It is never empty and has no `=` in a value, because ceph-volume fails on either.
fn text(facts: &Facts) -> String {
    // In udev's database, a line with `S:` is a link and a line with `E:` is a property.
    let links = facts.links.iter().map(|link| format!("S:disk/{link}\n"));
    let clean = |value: &str| value.replace('=', "\\x3d").replace(char::is_control, "_");
    let properties = facts.properties.iter().map(|(key, value)| format!("E:{key}={}\n", clean(value)));
    // `I` is the time of the device's initialization, which only has to be positive. `V` is the version of the format.
    links.chain(["I:1\n".to_owned()]).chain(properties).chain(["V:1\n".to_owned()]).collect()
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || "#+-.:=@_".contains(character) || !character.is_ascii()
}

/// Escapes a label reversibly, with `\xNN` for each character that udev does not allow.
pub(super) fn encode(label: &str) -> String {
    let escape = |character: char| {
        if is_allowed(character) {
            return character.to_string();
        }
        format!("\\x{:02x}", u32::from(character))
    };
    label.chars().map(escape).collect()
}

/// Turns a model or a serial number into a name, with underscores for whitespace and other disallowed characters.
pub(super) fn sanitize(text: &str) -> String {
    let words: Vec<&str> = text.split([' ', '\t', '\n', '\0']).filter(|word| !word.is_empty()).collect();
    words.join("_").replace(|character| !is_allowed(character), "_")
}
