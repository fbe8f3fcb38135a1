//! The name and encoding of a manifest, the object that lists the packs of one backup. A pack is an object with some
//! blocks of one 16 MiB segment of the volume. The crate's documentation specifies both formats.

pub(crate) use storage_api::catalog::manifest_name as name;
use storage_api::{BackupId, Format};

use crate::pack::Pack;

/// The size limit of a manifest. It allows for eight packs in every segment of the largest possible volume.
pub(crate) const MAX_OBJECT_BYTES: usize = 160 << 20;

/// The format and size of a backed-up volume. A volume that the backup is restored into must match them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct About {
    pub format: Format,
    pub bytes: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) about: About,
    /// Sorted by segment. The packs of one segment are sorted from old to new.
    pub(crate) packs: Vec<Pack>,
}

/// Returns the path of the backup's volume below `manifests/` and below `packs/`, with a trailing slash.
pub(crate) fn volume_path(id: &BackupId) -> String {
    format!("{}/{}/{}/{}/", id.node, id.namespace, id.claim, id.volume)
}

impl Manifest {
    /// Encodes the volume's size (8 bytes, little endian), its format (1 byte), and then the packs (16 bytes each).
    pub(crate) fn encode(&self) -> Vec<u8> {
        let format = match self.about.format {
            Format::Ext4 => 0,
            Format::Xfs => 1,
            Format::Block => 2,
            Format::Directory => 3,
        };
        let mut content = self.about.bytes.to_le_bytes().to_vec();
        content.push(format);
        for pack in &self.packs {
            content.extend(pack.encode());
        }
        content
    }

    pub(crate) fn decode(content: &[u8]) -> Option<Manifest> {
        let (volume_size, rest) = content.split_first_chunk()?;
        let (format, rest) = rest.split_first()?;
        // The format's number is its index in this list, which must agree with `encode`.
        let format = *[Format::Ext4, Format::Xfs, Format::Block, Format::Directory].get(usize::from(*format))?;
        // Bytes that are left over after the last whole pack make the manifest invalid.
        let (packs, []) = rest.as_chunks() else { return None };
        let about = About { format, bytes: u64::from_le_bytes(*volume_size) };
        Some(Manifest { about, packs: packs.iter().copied().map(Pack::decode).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_the_documented_one() {
        for (format, number) in [(Format::Ext4, 0), (Format::Xfs, 1), (Format::Block, 2), (Format::Directory, 3)] {
            let packs = vec![Pack { segment: 5, run: 6, bytes: 7 }];
            let manifest = Manifest { about: About { format, bytes: 256 }, packs };
            // The size 256 (8 bytes), the format (1), and the pack's segment (4), run (8) and size (4).
            let content = [0, 1, 0, 0, 0, 0, 0, 0, number, 5, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0];
            assert_eq!(manifest.encode(), content);
            assert_eq!(Manifest::decode(&content), Some(manifest));
            // The last byte is missing.
            assert_eq!(Manifest::decode(&content[..24]), None);
        }
    }
}
