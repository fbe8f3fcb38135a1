//! The layout of the root image under dm-verity: the file system, then its SHA-256 hash tree, with neither a superblock
//! nor a salt. A salt would protect nothing here, since the image is public, and images must be reproducible.

use std::fmt;

/// Name of the kernel argument whose value is a [`Root`].
pub const ARGUMENT: &str = "corten.verity";
/// Name of the device-mapper mapping.
pub const MAPPING: &str = "corten-root";
/// Size of a data block and of a hash block, in bytes.
pub const BLOCK: usize = 4096;

/// The facts that pin the contents of a root image, written as `BLOCKS:HASH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Root {
    /// Number of data blocks, after which the hash tree begins.
    pub blocks: u32,
    /// The root hash in hexadecimal.
    pub hash: String,
}

impl Root {
    pub fn parse(text: &str) -> Option<Root> {
        let (blocks, hash) = text.split_once(':')?;
        let is_hash = hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_hash.then_some(Root { blocks: blocks.parse().ok()?, hash: hash.to_owned() })
    }

    /// Returns the size of the file system in units of 512 bytes.
    pub fn sectors(&self) -> u64 {
        u64::from(self.blocks) * (BLOCK as u64 / 512)
    }

    /// Returns the parameters of the target `verity` for the image on `device`.
    ///
    /// A bad block panics the kernel. By default it would only fail one read, and a machine that runs on half broken
    /// never falls back to its other slot.
    pub fn parameters(&self, device: &str) -> String {
        let Root { blocks, hash } = self;
        format!("1 {device} {device} {BLOCK} {BLOCK} {blocks} {blocks} sha256 {hash} - 1 panic_on_corruption")
    }
}

impl fmt::Display for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.blocks, self.hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_and_a_whole_hash_are_accepted() {
        let hash = "0f".repeat(32);
        let root = Root::parse(&format!("3:{hash}")).unwrap();
        assert_eq!((root.sectors(), root.to_string()), (24, format!("3:{hash}")));
        assert_eq!(root.parameters("d"), format!("1 d d 4096 4096 3 3 sha256 {hash} - 1 panic_on_corruption"));
        for wrong in [String::new(), hash.clone(), format!(":{hash}"), format!("3:{hash}0"), "3:0f".to_owned()] {
            assert_eq!(Root::parse(&wrong), None, "{wrong}");
        }
    }
}
