//! The layout of a volume: its disk, its format, and whether its space is reserved. The parameters of a StorageClass
//! choose the layout.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The disk that holds /var. No user volume can have this name.
pub const DATA: &str = "DATA";

const MIB: u64 = 1 << 20;
/// The size limit of a volume. It is the largest file size of ext4, because a disk that holds images may use ext4.
const MAX_BYTES: u64 = (16 << 40) - MIB;
const FS_TYPE: &str = "csi.storage.k8s.io/fstype";

/// The form in which a pod gets a volume. Every format except `Directory` is stored as an image file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    #[default]
    Ext4,
    Xfs,
    Block,
    Directory,
}

impl Format {
    /// Returns the `volumeMode` that a claim needs for a volume of this format.
    pub fn volume_mode(self) -> &'static str {
        if self == Format::Block { "Block" } else { "Filesystem" }
    }

    /// Returns the size of a volume for a request: whole MiB, and at least what the file system needs.
    ///
    /// # Errors
    /// No image can be that large.
    pub fn size_for(self, requested_bytes: u64) -> Result<u64, InvalidSize> {
        let minimum = match self {
            Format::Ext4 => 16 * MIB,
            Format::Xfs => 300 * MIB,
            Format::Block | Format::Directory => MIB,
        };
        if requested_bytes > MAX_BYTES {
            return Err(InvalidSize);
        }
        Ok(requested_bytes.next_multiple_of(MIB).max(minimum))
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Format::Ext4 => "ext4",
            Format::Xfs => "xfs",
            Format::Block => "block",
            Format::Directory => "directory",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a volume must be smaller than 16Ti")]
pub struct InvalidSize;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parameters[{name}]: {reason}")]
pub struct InvalidParameter {
    name: String,
    reason: &'static str,
}

// The doc comments of the fields are the descriptions that `kubectl explain` shows for a LocalVolume's spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Layout {
    /// The disk that holds the data: DATA (the machine's data partition), or the name of an entry in machine.volumes.
    pub disk: String,
    /// The requested format. A copy of a filesystem keeps the format of its source, regardless of this field.
    pub format: Format,
    /// If true, the volume is thin provisioned. Its image file allocates blocks only when they are written, so the disk
    /// can be overcommitted.
    pub sparse: bool,
}

impl Default for Layout {
    fn default() -> Self {
        Layout { disk: DATA.to_owned(), format: Format::default(), sparse: false }
    }
}

impl Layout {
    /// Parses the parameters of a StorageClass. `is_block` is true for a claim with `volumeMode: Block`.
    ///
    /// # Errors
    /// A parameter is unknown, has an invalid value, or conflicts with another parameter or with the volume mode.
    pub fn parse<'a>(
        parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
        is_block: bool,
    ) -> Result<Layout, InvalidParameter> {
        let invalid = |name: &str, reason| InvalidParameter { name: name.to_owned(), reason };
        let mut layout = Layout::default();
        let mut is_directory = false;
        // The name of a parameter that is only valid for images, if there is one.
        let mut image_parameter = None;
        for (name, value) in parameters {
            match (name, value) {
                ("type", "image" | "directory") => is_directory = value == "directory",
                ("type", _) => return Err(invalid(name, "must be image or directory")),
                ("disk", _) if is_disk_name(value) => layout.disk = value.to_owned(),
                ("disk", _) => return Err(invalid(name, "must be DATA or a name in machine.volumes")),
                (FS_TYPE | "fsType", "ext4" | "xfs") => {
                    layout.format = if value == "xfs" { Format::Xfs } else { Format::Ext4 };
                    image_parameter = Some(name);
                }
                (FS_TYPE | "fsType", _) => return Err(invalid(name, "must be ext4 or xfs")),
                ("sparse", "true" | "false") => {
                    layout.sparse = value == "true";
                    image_parameter = Some(name);
                }
                ("sparse", _) => return Err(invalid(name, "must be \"true\" or \"false\"")),
                _ => return Err(invalid(name, "is unknown; the parameters are type, disk, fsType and sparse")),
            }
        }
        if is_directory {
            if is_block {
                return Err(invalid("type", "a directory cannot have volumeMode: Block"));
            }
            if let Some(name) = image_parameter {
                return Err(invalid(name, "cannot be combined with type: directory"));
            }
            layout.format = Format::Directory;
        } else if is_block {
            layout.format = Format::Block;
        }
        Ok(layout)
    }

    /// Returns true if the volume reserves its whole size on the disk when it is created.
    pub fn is_reserved(&self) -> bool {
        !self.sparse && self.format != Format::Directory
    }

    /// Returns the size of the largest volume with this layout that fits on a disk now. A volume that reserves no space
    /// can have any size, unless the disk is full.
    pub fn largest_on(&self, disk: &crate::Disk) -> u64 {
        match disk.available_bytes {
            0 => 0,
            available if self.is_reserved() => available,
            _ => MAX_BYTES,
        }
    }
}

fn is_disk_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    name == DATA || (!name.is_empty() && name.bytes().all(is_plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_choose_a_layout_or_name_the_mistake() {
        // The last column is the layout as `DISK FORMAT SPARSE`, or the start of the error message.
        for (parameters, is_block, expected) in [
            ("", false, "DATA ext4 false"),
            ("fsType=xfs disk=fast sparse=true", false, "fast xfs true"),
            ("csi.storage.k8s.io/fstype=xfs", true, "DATA block false"),
            ("type=directory", false, "DATA directory false"),
            ("type=directory", true, "parameters[type]: a directory cannot"),
            ("sparse=false type=directory", false, "parameters[sparse]: cannot be combined with"),
            ("disk=../x", false, "parameters[disk]: must be DATA"),
            ("fsType=btrfs", false, "parameters[fsType]: must be ext4 or xfs"),
            ("replicas=3", false, "parameters[replicas]: is unknown"),
        ] {
            let found = match Layout::parse(parameters.split(' ').filter_map(|pair| pair.split_once('=')), is_block) {
                Ok(Layout { disk, format, sparse }) => format!("{disk} {format} {sparse}"),
                Err(error) => error.to_string(),
            };
            assert!(found.starts_with(expected), "{parameters}: {found}");
        }
    }

    #[test]
    fn sizes_are_rounded_up() {
        for (format, requested, expected) in [
            (Format::Ext4, 1, Ok(16 * MIB)),
            (Format::Xfs, 100 * MIB, Ok(300 * MIB)),
            // A billion bytes are 953.7 MiB.
            (Format::Block, 1_000_000_000, Ok(954 * MIB)),
            (Format::Block, u64::MAX, Err(InvalidSize)),
        ] {
            assert_eq!(format.size_for(requested), expected, "{format} {requested}");
        }
    }
}
