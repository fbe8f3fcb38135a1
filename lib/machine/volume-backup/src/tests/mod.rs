//! Tests of backing up, restoring and pruning a volume, with injected faults.
//!
//! A volume is divided into 16 MiB *segments*. A *pack* is an object with blocks of one segment, and a *manifest* lists
//! the packs of a backup. The *index* is a local file that records what has been uploaded. The tests identify each
//! backup by its time in seconds. `prune(newest, count)` keeps `count` backups of a volume, up to and including
//! `newest`, and also any that are dated later.
//!
//! Debian has no small S3 server, so these tests implement one. `S3_SERVER=HOST:PORT` runs them against a real server
//! that has a bucket `backups` for the access key `corten` and the secret `corten-secret`, over plain HTTP.

mod catalog;
mod server;

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::sync::Arc;

use jiff::Timestamp;
use nix::fcntl::{FallocateFlags, fallocate};
use s3::Payload;
use storage_api::{BackupId, Backups, Bucket, ClaimTemplate, Format, Retention};

use crate::pack::{BLOCK_BYTES, SEGMENT_BYTES};
use crate::{About, Error, Origin, Repository};
use server::Relay;

const SEGMENT: u64 = SEGMENT_BYTES as u64;
const BLOCK: u64 = BLOCK_BYTES as u64;
/// The amount of random data at the start of each of a new volume's two segments.
const PART: u64 = 256 << 10;

pub(crate) fn id(second: i64) -> BackupId {
    let [node, namespace, claim, volume] = ["n1", "shop", "data", "pvc-1"].map(str::to_owned);
    BackupId { node, namespace, claim, volume, time: Timestamp::from_second(second).unwrap() }
}

fn origin() -> Origin {
    let claim = ClaimTemplate { labels: [("app".to_owned(), "db".to_owned())].into(), ..ClaimTemplate::default() };
    Origin { cluster: "production.1a2b3c4d".to_owned(), claim: Some(claim) }
}

struct Volume {
    directory: tempfile::TempDir,
    image: File,
    settings: Backups,
    /// A TCP proxy in front of the server. `relay.fail(bytes, connections)` starts an outage after that many more
    /// bytes, and ends the outage once it has broken that many connections.
    relay: Arc<Relay>,
    repository: Repository,
}

impl Volume {
    async fn new() -> Volume {
        let server = match std::env::var("S3_SERVER") {
            Ok(server) => server,
            Err(_) => server::serve().await,
        };
        let (relay, authority) = Relay::to(server).await;
        let s3 = Bucket {
            uses_tls: false,
            authority,
            region: "us-east-1".to_owned(),
            name: "backups".to_owned(),
            prefix: format!("{:x}/", rand::random::<u64>()),
            access_key: "corten".to_owned(),
            secret_key: "corten-secret".to_owned(),
            ca: None,
            path_style: true,
        };
        let settings = Backups {
            schedule: String::new(),
            retention: Retention::last(1),
            read_only: false,
            encryption_key: [1; 32],
            previous_encryption_keys: Vec::new(),
            s3,
        };
        let directory = tempfile::tempdir().unwrap();
        let image = File::create(directory.path().join("image")).unwrap();
        let volume = Volume { directory, image, repository: Repository::new(&settings).unwrap(), settings, relay };
        volume.write_random(0, PART);
        volume.write_random(SEGMENT, PART);
        volume
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write_random(&self, offset: u64, bytes: u64) {
        let mut data = vec![0; bytes as usize];
        aws_lc_rs::rand::fill(&mut data).unwrap();
        self.image.write_all_at(&data, offset).unwrap();
    }

    fn content(&self) -> Vec<u8> {
        fs::read(self.path("image")).unwrap()
    }

    async fn back_up(&self, id: &BackupId) -> Result<u64, Error> {
        let about = About { format: Format::Xfs, bytes: self.image.metadata().unwrap().len() };
        self.repository.back_up(id, &about, &origin(), &self.path("image"), &self.path("index")).await
    }

    async fn prune(&self, newest: i64, count: u32) -> Result<(), Error> {
        self.repository.prune(&id(newest), Retention::last(count), &[]).await
    }

    /// Makes the backup with the time `second`, and checks that it can be restored. The upload must have `expected`
    /// bytes, plus a small allowance for headers and encryption.
    async fn round_trip(&self, second: i64, expected: u64) {
        let sent = self.back_up(&id(second)).await.unwrap();
        assert!(
            (expected..expected + expected / 1000 + 2048).contains(&sent),
            "backup {second} sent {sent} for {expected}"
        );
        assert!(self.restore(second).await.unwrap() == self.content(), "backup {second}");
    }

    async fn restore(&self, second: i64) -> Result<Vec<u8>, Error> {
        let about = self.repository.about(&id(second)).await?;
        assert_eq!(about.format, Format::Xfs);
        File::create(self.path("restored")).unwrap().set_len(about.bytes).unwrap();
        self.repository.restore(&id(second), &self.path("restored")).await?;
        Ok(fs::read(self.path("restored")).unwrap())
    }

    async fn packs(&self) -> Vec<String> {
        let mut names = self.repository.bucket.list("packs/", |name, _| Some(name.to_owned())).await.unwrap();
        names.sort();
        names
    }

    async fn times(&self) -> Vec<i64> {
        self.repository.list().await.unwrap().iter().map(|backup| backup.id.time.as_second()).collect()
    }

    /// Stores a changed copy of an object.
    async fn copy(&self, from: &str, to: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut object = self.repository.bucket.get(from, usize::MAX).await.unwrap();
        change(&mut object);
        self.repository.bucket.put(to, &Payload::new(object)).await.unwrap();
    }

    fn set_retries(&mut self, retries: u32) {
        self.repository.bucket = self.repository.bucket.clone().with_retries(retries);
    }
}

#[tokio::test]
async fn only_changed_data_is_sent() {
    let volume = Volume::new().await;
    // Once a preallocated range has been read, `SEEK_DATA` reports it as data. Its zeros must not be uploaded.
    fallocate(&volume.image, FallocateFlags::empty(), PART as i64, 1 << 20).unwrap();
    let first = volume.content();
    volume.round_trip(1, 2 * PART).await;
    // The restored file is sparse. `blocks` counts in units of 512 bytes.
    assert!(fs::metadata(volume.path("restored")).unwrap().blocks() * 512 < 3 * PART);
    volume.round_trip(2, 0).await;
    // Change one block twice, and the two blocks around the segment boundary.
    volume.write_random(BLOCK + 7, 1);
    volume.write_random(BLOCK + 8, 16);
    volume.write_random(SEGMENT - BLOCK, 2 * BLOCK);
    volume.round_trip(3, 3 * BLOCK).await;
    // Neither a block of zeros nor a hole uploads any data.
    volume.image.write_all_at(&[0; BLOCK_BYTES], 0).unwrap();
    let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    fallocate(&volume.image, punch, SEGMENT as i64, SEGMENT as i64).unwrap();
    volume.round_trip(4, 0).await;
    // The volume grows, and no longer ends with a whole block.
    volume.write_random(3 * SEGMENT, BLOCK + 100);
    volume.round_trip(5, BLOCK + 100).await;
    assert!(volume.restore(1).await.unwrap() == first);
    // The target file still has the smaller size of backup 1.
    assert!(matches!(volume.repository.restore(&id(5), &volume.path("restored")).await, Err(Error::ShortImage { .. })));
    assert!(matches!(volume.back_up(&id(5)).await, Err(Error::Exists(_))));
    assert!(volume.restore(6).await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn names_with_special_characters_survive_a_listing_of_several_pages() {
    let bucket = Volume::new().await.repository.bucket;
    // Real servers return a thousand keys in a page.
    let names: Vec<String> = (0..1005).map(|number| format!("a b+c&d<e%41/f+ &{number:04}")).collect();
    for name in &names {
        bucket.put(name, &Payload::new(b"x".to_vec())).await.unwrap();
    }
    assert_eq!(bucket.list("a b+c&", |name, _| Some(name.to_owned())).await.unwrap(), names);
    assert_eq!(bucket.get(&names[0], 1).await.unwrap(), b"x");
    bucket.delete(&names[0]).await.unwrap();
    assert!(bucket.get(&names[0], 1).await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn a_whole_segment_that_does_not_compress_fits_into_a_pack() {
    let volume = Volume::new().await;
    volume.write_random(0, SEGMENT);
    volume.round_trip(1, SEGMENT + PART).await;
}

#[tokio::test]
async fn an_outdated_damaged_or_missing_index_only_causes_data_to_be_uploaded_again() {
    let volume = Volume::new().await;
    volume.round_trip(1, 2 * PART).await;
    let mut index = fs::read(volume.path("index")).unwrap();
    volume.write_random(0, PART);
    volume.round_trip(2, PART).await;
    volume.prune(2, 1).await.unwrap();
    // An outdated index refers to a pack that has been pruned.
    fs::write(volume.path("index"), &index).unwrap();
    volume.round_trip(3, PART).await;
    index = fs::read(volume.path("index")).unwrap();
    // The index has a record with a checksum for each segment. One flipped bit spoils one record, so only one of the
    // two segments is uploaded again.
    index[5000] ^= 1;
    fs::write(volume.path("index"), &index).unwrap();
    volume.round_trip(4, PART).await;
    // Without an index, both segments are uploaded again.
    fs::remove_file(volume.path("index")).unwrap();
    volume.round_trip(5, 2 * PART).await;
}

#[tokio::test]
async fn damage_in_the_bucket_is_named_and_lost_packs_are_sent_again() {
    let volume = Volume::new().await;
    volume.round_trip(1, 2 * PART).await;
    let packs = volume.packs().await;
    // Flip one bit of a pack.
    let flip = |object: &mut Vec<u8>| object[1000] ^= 1;
    volume.copy(&packs[0], &packs[0], flip).await;
    assert!(matches!(volume.restore(1).await, Err(Error::Damaged(name)) if name == packs[0]));
    // Undo the flip, and store the intact pack under the name of another pack.
    volume.copy(&packs[0], &packs[0], flip).await;
    volume.copy(&packs[0], &packs[1], |_| {}).await;
    assert!(matches!(volume.restore(1).await, Err(Error::Damaged(name)) if name == packs[1]));
    volume.repository.bucket.delete(&packs[1]).await.unwrap();
    assert!(matches!(volume.restore(1).await, Err(Error::Lost(name)) if name == packs[1]));
    volume.round_trip(2, PART).await;
    // A pack with the wrong size counts as lost.
    volume.copy(&packs[0], &packs[0], |object| object.truncate(100)).await;
    volume.round_trip(3, PART).await;
    // A manifest is valid only under its own name.
    volume.copy(&format!("manifests/{}", id(3)), &format!("manifests/{}", id(4)), |_| {}).await;
    assert!(matches!(volume.restore(4).await, Err(Error::Damaged(_))));
}

#[tokio::test]
async fn a_backup_fails_if_the_server_corrupts_an_object() {
    let mut volume = Volume::new().await;
    volume.settings.s3.authority = server::serve().await;
    volume.repository = Repository::new(&volume.settings).unwrap();
    // The test server corrupts packs and manifests named `rotten`. The second attempt must not reuse the corrupt
    // pack of the first. The third attempt backs up an empty volume. It uploads no packs, so the corruption is first
    // noticed in an object below `manifests/`.
    let rotten = BackupId { claim: "rotten".to_owned(), ..id(1) };
    for tree in ["packs/", "packs/", "manifests/"] {
        if tree == "manifests/" {
            volume.image.set_len(0).unwrap();
        }
        assert!(matches!(volume.back_up(&rotten).await, Err(Error::Changed(name)) if name.starts_with(tree)));
        assert!(volume.times().await.is_empty());
    }
}

#[tokio::test]
async fn pruning_leaves_what_the_kept_backups_of_all_volumes_need() {
    let volume = Volume::new().await;
    // The name of this other volume starts with `pvc-1`, the name of the volume that is pruned.
    volume.back_up(&BackupId { volume: "pvc-10".to_owned(), ..id(0) }).await.unwrap();
    let mut before = Vec::new();
    for second in 1..=12 {
        volume.write_random(second as u64 * BLOCK, BLOCK);
        volume.back_up(&id(second)).await.unwrap();
        volume.prune(second, 2).await.unwrap();
        assert!(second == 1 || volume.restore(second - 1).await.unwrap() == before, "{second}");
        before = volume.content();
    }
    assert_eq!(volume.times().await, [0, 11, 12]);
    // Backups 1 to 8 each add a pack to the first segment, which may have at most eight. Backup 9 therefore merges the
    // seven small ones into its own pack. That leaves five: the packs of backups 1, 9, 10, 11 and 12. The second
    // segment and the two segments of the other volume have one pack each.
    assert_eq!(volume.packs().await.len(), 5 + 3);
    // Pruning fails if the backup that is named as the newest does not exist.
    assert!(volume.prune(13, 1).await.unwrap_err().is_not_found());
    // The clock is set back to second 5. Pruning must then keep backup 12, which seems to be in the future.
    volume.write_random(0, PART);
    volume.round_trip(5, PART).await;
    volume.prune(5, 1).await.unwrap();
    assert!(volume.restore(12).await.unwrap() == before && volume.restore(5).await.unwrap() == volume.content());
}

#[tokio::test]
async fn backups_of_a_former_key_stay_whole_until_they_expire() {
    let mut volume = Volume::new().await;
    volume.round_trip(1, 2 * PART).await;
    let former = volume.repository.clone();
    volume.repository = Repository::new(&Backups { encryption_key: [2; 32], ..volume.settings.clone() }).unwrap();
    assert!(matches!(volume.restore(1).await, Err(Error::WrongKey(_))));
    volume.round_trip(2, 2 * PART).await;
    volume.prune(2, 2).await.unwrap();
    former.restore(&id(1), &volume.path("restored")).await.unwrap();
    volume.prune(2, 1).await.unwrap();
    assert_eq!((volume.times().await, volume.packs().await.len()), (vec![2], 2));
}

#[tokio::test]
async fn a_backup_outlasts_a_short_outage_and_is_resumed_after_a_long_one() {
    let mut volume = Volume::new().await;
    // The short outage starts in the middle of the first pack, and breaks two connections.
    volume.relay.fail(PART as i64 / 2, 2);
    volume.round_trip(1, 2 * PART).await;
    volume.set_retries(1);
    // The long outages start after one and a half packs. `fail(0, 0)` ends an outage.
    for second in [2, 3] {
        volume.write_random(0, PART);
        volume.write_random(SEGMENT, PART);
        volume.relay.fail(PART as i64 * 3 / 2, i64::MAX);
        assert!(matches!(volume.back_up(&id(second)).await, Err(Error::Bucket(_))));
        volume.relay.fail(0, 0);
    }
    assert_eq!(volume.times().await, [1]);
    // The pack that was complete before the outage is not uploaded again.
    volume.round_trip(4, PART).await;
    // Interrupt pruning again and again. Each attempt may send 400 bytes more, which is less than one request. Every
    // listed backup must stay restorable.
    volume.set_retries(0);
    for bytes in (0..20_000).step_by(400) {
        volume.relay.fail(bytes, i64::MAX);
        let pruned = volume.prune(4, 1).await;
        volume.relay.fail(0, 0);
        for second in volume.times().await {
            volume.restore(second).await.unwrap();
        }
        if pruned.is_ok() {
            break;
        }
    }
    assert_eq!((volume.times().await, volume.packs().await.len()), (vec![4], 2));
}
