//! The index: a local file that caches, for each segment (16 MiB) of a volume, the hashes of the segment's blocks and
//! the packs (objects in the bucket) that hold the blocks. The next backup uses the index to upload only the changed
//! blocks.
//!
//! The file is an array of fixed-size records, indexed by segment number. A record has four parts, in this order:
//!
//! 1. The *layers*, each of which names one pack and the number of entries in that pack.
//! 2. The *owners*: one byte for each block, with the number of the layer that holds the block.
//! 3. The hash of each block.
//! 4. A keyed checksum.
//!
//! Records do not depend on each other. Each is overwritten as soon as its pack is stored, and the file is never
//! synced: a record that is torn, outdated or from another volume only causes its segment to be uploaded again.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

use crate::image::uncache;
use crate::keys::{HASH_BYTES, Keys};
use crate::pack::{BLOCKS, Pack};
use crate::segment::{Layer, MAX_PACKS, Segment};

/// A layer is stored as its pack, followed by its number of entries in two bytes.
const LAYER_BYTES: usize = Pack::ENCODED_BYTES + 2;
/// The sum of the layers, the owners, the hashes and the checksum.
const RECORD_BYTES: usize = MAX_PACKS * LAYER_BYTES + BLOCKS + BLOCKS * HASH_BYTES + HASH_BYTES;
/// Stored in place of a layer's number for a block that no pack holds.
const NO_OWNER: u8 = u8::MAX;

pub(crate) struct Index {
    file: File,
    keys: Arc<Keys>,
    volume_path: String,
}

impl Index {
    pub(crate) fn open(path: &Path, keys: Arc<Keys>, volume_path: String) -> io::Result<Index> {
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        Ok(Index { file, keys, volume_path })
    }

    /// Reads the record of a segment. Returns `None` if it is missing or its checksum is wrong.
    pub(crate) fn read(&self, number: u32) -> Option<Segment> {
        let mut record = vec![0; RECORD_BYTES];
        self.file.read_exact_at(&mut record, offset(number)).ok()?;
        // Drop the earlier records from the page cache, so that a large index does not fill it.
        uncache(&self.file, 0..offset(number));
        let (content, checksum) = record.split_last_chunk()?;
        if *checksum != self.keys.checksum(&self.volume_path, number, content) {
            return None;
        }
        let (layers, rest) = content.split_at(MAX_PACKS * LAYER_BYTES);
        let (owners, hashes) = rest.split_at(BLOCKS);
        let layer = |&[pack @ .., low, high]: &[u8; LAYER_BYTES]| Layer {
            pack: Pack::decode(pack),
            entries: u16::from_le_bytes([low, high]),
        };
        Some(Segment {
            // A record always has `MAX_PACKS` slots for layers. An unused slot is all zeros, so its `entries` is 0.
            layers: layers.as_chunks().0.iter().map(layer).filter(|layer| layer.entries > 0).collect(),
            owners: owners.iter().map(|&owner| if owner == NO_OWNER { None } else { Some(owner) }).collect(),
            hashes: hashes.as_chunks().0.to_vec(),
        })
    }

    pub(crate) fn write(&self, number: u32, segment: &Segment) -> io::Result<()> {
        let mut record = Vec::with_capacity(RECORD_BYTES);
        for layer in &segment.layers {
            record.extend(layer.pack.encode().into_iter().chain(layer.entries.to_le_bytes()));
        }
        record.resize(MAX_PACKS * LAYER_BYTES, 0);
        record.extend(segment.owners.iter().map(|owner| owner.unwrap_or(NO_OWNER)));
        record.extend_from_slice(segment.hashes.as_flattened());
        record.extend(self.keys.checksum(&self.volume_path, number, &record));
        self.file.write_all_at(&record, offset(number))?;
        uncache(&self.file, 0..offset(number));
        Ok(())
    }
}

fn offset(number: u32) -> u64 {
    u64::from(number) * RECORD_BYTES as u64
}
