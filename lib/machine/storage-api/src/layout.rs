//! The place and form of a volume, as the parameters of a class choose them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The disk that holds /var. No user volume can have this name.
pub const DATA: &str = "DATA";

const MIB: u64 = 1 << 20;
/// The largest file of ext4, on which an image may lie.
const MAX_BYTES: u64 = (16 << 40) - MIB;
const FS_TYPE: &str = "csi.storage.k8s.io/fstype";

/// The form in which a pod gets a volume. All but [`Format::Directory`] are image files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    #[default]
    Ext4,
    Xfs,
    Block,
    Directory,
}

impl Format {
    /// Returns the `volumeMode` of its claims.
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Layout {
    /// [`DATA`], or the name of an entry of `machine.volumes`.
    pub disk: String,
    pub format: Format,
    /// The image takes its blocks when they are written, so the disk can be overbooked.
    pub sparse: bool,
}

impl Default for Layout {
    fn default() -> Self {
        Layout { disk: DATA.to_owned(), format: Format::default(), sparse: false }
    }
}

impl Layout {
    /// Reads the parameters of a class, for a claim in `volumeMode: Block` or for another.
    ///
    /// # Errors
    /// A parameter is unknown, has an invalid value, or does not go with the others or with the mode.
    pub fn parse<'a>(
        parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
        is_block: bool,
    ) -> Result<Layout, InvalidParameter> {
        let invalid = |name: &str, reason| InvalidParameter { name: name.to_owned(), reason };
        let mut layout = Layout::default();
        let mut is_directory = false;
        let mut for_images = None;
        for (name, value) in parameters {
            match (name, value) {
                ("type", "image" | "directory") => is_directory = value == "directory",
                ("type", _) => return Err(invalid(name, "must be image or directory")),
                ("disk", _) if is_disk_name(value) => layout.disk = value.to_owned(),
                ("disk", _) => return Err(invalid(name, "must be DATA or a name in machine.volumes")),
                (FS_TYPE | "fsType", "ext4") => (layout.format, for_images) = (Format::Ext4, Some(name)),
                (FS_TYPE | "fsType", "xfs") => (layout.format, for_images) = (Format::Xfs, Some(name)),
                (FS_TYPE | "fsType", _) => return Err(invalid(name, "must be ext4 or xfs")),
                ("sparse", "true" | "false") => (layout.sparse, for_images) = (value == "true", Some(name)),
                ("sparse", _) => return Err(invalid(name, "must be \"true\" or \"false\"")),
                _ => return Err(invalid(name, "is unknown; the parameters are type, disk, fsType and sparse")),
            }
        }
        layout.format = match (is_directory, is_block, for_images) {
            (true, true, _) => return Err(invalid("type", "a directory cannot have volumeMode: Block")),
            (true, false, Some(name)) => return Err(invalid(name, "does not go with type: directory")),
            (true, false, None) => Format::Directory,
            (false, true, _) => Format::Block,
            (false, false, _) => layout.format,
        };
        Ok(layout)
    }

    /// Returns true if the volume takes its whole size from the disk at once.
    pub fn is_reserved(&self) -> bool {
        !self.sparse && self.format != Format::Directory
    }

    /// Returns the size of the largest volume that a disk can take now.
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
        for (parameters, is_block, expected) in [
            ("", false, "DATA ext4 false"),
            ("fsType=xfs disk=fast sparse=true", false, "fast xfs true"),
            ("csi.storage.k8s.io/fstype=xfs", true, "DATA block false"),
            ("type=directory", false, "DATA directory false"),
            ("type=directory", true, "parameters[type]: a directory cannot"),
            ("sparse=false type=directory", false, "parameters[sparse]: does not go with"),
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
            (Format::Block, 1_000_000_000, Ok(954 * MIB)),
            (Format::Block, u64::MAX, Err(InvalidSize)),
        ] {
            assert_eq!(format.size_for(requested), expected, "{format} {requested}");
        }
    }
}
