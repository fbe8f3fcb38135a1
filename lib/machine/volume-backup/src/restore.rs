//! Restores a backup into an image file. For each 16 MiB segment, it downloads the packs (data objects) that the
//! backup's manifest lists, applies them from old to new, and writes the result.

use std::path::Path;

use storage_api::BackupId;
use tokio::task::spawn_blocking;

use crate::error::Error;
use crate::image::Image;
use crate::manifest::{self, Manifest};
use crate::pack::{self, Pack, SEGMENT_BYTES};
use crate::repository::Repository;

impl Repository {
    /// Writes a backup into an existing file of zeros, and syncs it. Blocks of zeros are not written.
    ///
    /// # Errors
    /// Fails if a request to the bucket fails, or if the backup is missing, incomplete, damaged or encrypted with
    /// another key. Also fails if the file cannot be written, or is smaller than the size from [`Self::about`].
    /// After an error, the file may hold a part of the backup.
    pub async fn restore(&self, id: &BackupId, image: &Path) -> Result<(), Error> {
        let Manifest { about, packs } = self.manifest(id).await?;
        let (volume_path, path) = (manifest::volume_path(id), image.to_owned());
        let is_writable = true;
        let mut image = spawn_blocking(move || Image::open(&path, is_writable, about.bytes)).await??;
        for packs in packs.chunk_by(|first, second| first.segment == second.segment) {
            let number = packs[0].segment;
            let segment = self.assemble(&volume_path, packs).await?;
            // The blocking task takes ownership of the image, and returns it for the next segment.
            image = spawn_blocking(move || image.write(number, &segment).map(|()| image)).await??;
        }
        spawn_blocking(move || image.sync()).await?
    }

    /// Puts a segment together in memory, so that each block is written once and in order.
    async fn assemble(&self, volume_path: &str, packs: &[Pack]) -> Result<Vec<u8>, Error> {
        let mut segment = vec![0; SEGMENT_BYTES];
        for pack in packs {
            let (keys, name) = (self.keys.clone(), pack.name(volume_path));
            let object = match self.bucket.get(&name, pack::MAX_OBJECT_BYTES).await {
                Err(error) if error.is_not_found() => return Err(Error::Lost(name)),
                object => object?,
            };
            segment = spawn_blocking(move || {
                let content = keys.open(&name, object)?;
                pack::apply(&content, &mut segment).ok_or(Error::Damaged(name))?;
                Ok::<_, Error>(segment)
            })
            .await??;
        }
        Ok(segment)
    }
}
