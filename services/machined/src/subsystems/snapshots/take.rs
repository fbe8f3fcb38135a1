//! Takes a snapshot from the store (Corten's etcd), and labels it with its cluster and time while it streams.
//!
//! The store sends a tar archive followed by its SHA-256 digest. The label is inserted as the first entry, and the
//! digest is computed anew. A restore unpacks the label as one more file, which the database ignores.

use futures_util::stream::BoxStream;
use hyper::body::Bytes;
use jiff::Timestamp;
use machine_config::{ClusterIdentity, Label, Purpose};
use sha2::{Digest as _, Sha256};
use store_api::etcdserverpb::SnapshotRequest;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::transport::Channel;

const DIGEST_BYTES: usize = 32;
/// The block size of a tar archive.
const BLOCK_BYTES: usize = 512;

pub(crate) type Chunks = BoxStream<'static, Result<Bytes, Status>>;

/// A snapshot that the store is sending.
pub(crate) struct Snapshot {
    pub(crate) bytes: u64,
    pub(crate) chunks: Chunks,
}

pub(crate) async fn take(channel: Channel, cluster: ClusterIdentity) -> Result<Snapshot, Status> {
    let mut rest = MaintenanceClient::new(channel).snapshot(SnapshotRequest {}).await?.into_inner();
    let first = rest.message().await?.ok_or_else(|| Status::data_loss("the store's snapshot is empty"))?;
    let bytes = first.remaining_bytes + first.blob.len() as u64;
    let chunks = tokio_stream::once(Ok(first)).chain(rest).map(|chunk| chunk.map(|chunk| chunk.blob));
    let label = Label::new(Purpose::Snapshot, cluster, Timestamp::now());
    // Prepending the label to an empty document yields only the label's text.
    let label_text = label.prepend_to("");
    Ok(prepend(entry(&label_text)?, Snapshot { bytes, chunks: Box::pin(chunks) }))
}

/// Encodes the label as an entry of a tar archive.
fn entry(text: &str) -> std::io::Result<Bytes> {
    let mut header = tar::Header::new_ustar();
    header.set_path(Label::ENTRY)?;
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(text.len() as u64);
    header.set_cksum();
    let mut entry = [header.as_bytes().as_slice(), text.as_bytes()].concat();
    entry.resize(entry.len().next_multiple_of(BLOCK_BYTES), 0);
    Ok(entry.into())
}

/// Puts `entry` before the archive, and replaces the digest at the end. The old digest is verified, so that damaged
/// data never gets a valid new one.
fn prepend(entry: Bytes, snapshot: Snapshot) -> Snapshot {
    let mut archive_left = (snapshot.bytes as usize).saturating_sub(DIGEST_BYTES);
    // `old` hashes the original archive, and `new` the labelled one. `trailer` collects the store's digest.
    let mut old = Sha256::new();
    let mut new = Sha256::new_with_prefix(&entry);
    let mut trailer = Vec::new();
    let rest = snapshot.chunks.map(move |chunk| {
        let mut chunk = chunk?;
        // Move the bytes beyond the end of the archive from the chunk to `trailer`.
        trailer.extend_from_slice(&chunk.split_off(archive_left.min(chunk.len())));
        archive_left -= chunk.len();
        old.update(&chunk);
        new.update(&chunk);
        if trailer.len() < DIGEST_BYTES {
            return Ok(chunk);
        }
        if trailer != old.finalize_reset()[..] {
            return Err(Status::data_loss("the store's snapshot does not match its checksum"));
        }
        Ok([&chunk[..], &new.finalize_reset()[..]].concat().into())
    });
    Snapshot { bytes: snapshot.bytes + entry.len() as u64, chunks: Box::pin(tokio_stream::once(Ok(entry)).chain(rest)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_digest(archive: &str) -> Vec<u8> {
        [archive.as_bytes(), &Sha256::digest(archive)[..]].concat()
    }

    /// Streams `file` through `prepend` in chunks of `size` bytes, and returns the output.
    async fn labelled(file: &[u8], size: usize) -> Result<Vec<u8>, Status> {
        let chunks: Vec<_> = file.chunks(size).map(Bytes::copy_from_slice).map(Ok).collect();
        let snapshot = Snapshot { bytes: file.len() as u64, chunks: Box::pin(tokio_stream::iter(chunks)) };
        Ok(prepend("label ".into(), snapshot).chunks.collect::<Result<Vec<Bytes>, Status>>().await?.concat())
    }

    #[tokio::test]
    async fn only_an_intact_snapshot_gets_a_new_digest() {
        let mut file = with_digest("archive");
        for size in 1..=file.len() {
            assert_eq!(labelled(&file, size).await.unwrap(), with_digest("label archive"), "chunks of {size}");
        }
        // Corrupt the archive, so that it no longer matches its digest.
        file[0] ^= 1;
        assert!(labelled(&file, 8).await.is_err());
    }
}
