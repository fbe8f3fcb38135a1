//! [`Repository`], the handle to the backups in a bucket, with the steps that backing up, restoring and pruning share.

use std::sync::Arc;

use storage_api::{BackupId, Backups};
use tokio::task::spawn_blocking;

use crate::error::Error;
use crate::keys::Keys;
use crate::manifest::{self, About, Manifest};
use crate::pack::Pack;

/// Enough retries to outlast an outage of 15 to 20 seconds, such as a restart of the S3 server.
const RETRIES: u32 = 6;

/// The backups in one bucket. All its async methods can safely be cancelled.
#[derive(Clone)]
pub struct Repository {
    pub(crate) bucket: s3::Client,
    pub(crate) keys: Arc<Keys>,
    pub(crate) is_read_only: bool,
}

impl Repository {
    /// # Errors
    /// Fails if the CA certificate in the bucket's settings is invalid.
    pub fn new(settings: &Backups) -> Result<Self, Error> {
        let bucket = s3::Client::new(&settings.s3, daemon::tls::system_roots)?.with_retries(RETRIES);
        let keys = Keys::new(&settings.encryption_key).with_previous(&settings.previous_encryption_keys);
        Ok(Repository { bucket, keys: Arc::new(keys), is_read_only: settings.read_only })
    }

    /// # Errors
    /// Fails if the settings forbid writing to the bucket.
    pub fn check_writable(&self) -> Result<(), Error> {
        if self.is_read_only { Err(Error::ReadOnly) } else { Ok(()) }
    }

    /// Reads the format and size of the volume in a backup.
    ///
    /// # Errors
    /// Fails if the request to the bucket fails, or if the backup is missing, damaged or encrypted with another key.
    pub async fn about(&self, id: &BackupId) -> Result<About, Error> {
        Ok(self.manifest(id).await?.about)
    }

    /// Returns the packs (the objects that hold the data) of a volume, sorted.
    pub(crate) async fn packs_in(&self, volume_path: &str) -> Result<Vec<Pack>, Error> {
        let pack = |name: &str, bytes| Pack::from_listing(volume_path, name, bytes);
        let mut packs = self.bucket.list(&format!("packs/{volume_path}"), pack).await?;
        packs.sort_unstable();
        Ok(packs)
    }

    /// Downloads and decrypts the manifest, the object that lists the packs of a backup.
    pub(crate) async fn manifest(&self, id: &BackupId) -> Result<Manifest, Error> {
        let name = manifest::name(id);
        let object = match self.bucket.get(&name, manifest::MAX_OBJECT_BYTES).await {
            Err(error) if error.is_not_found() => return Err(Error::NotFound(id.to_string())),
            object => object?,
        };
        // Decrypting is CPU-bound, so it runs on a blocking thread.
        let keys = self.keys.clone();
        spawn_blocking(move || Manifest::decode(&keys.open(&name, object)?).ok_or(Error::Damaged(name))).await?
    }
}
