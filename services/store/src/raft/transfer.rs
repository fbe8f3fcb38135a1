//! Snapshots for members that are too far behind for the log: the state machine as a stream of records.
//!
//! The sender reads all column families from one consistent view and holds one chunk at a time. The receiver verifies
//! every record and writes it into sorted table files. When all are synced, they replace its own state. A mark in the
//! database makes that idempotent: after a crash the next start repeats it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter, WriteBatch};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::wire::pb;
use super::{SnapshotMeta, log_id, thread};
use crate::engine::Engine;
use crate::error::Error;
use crate::schema::{self, Applied, state};

const CHUNK_BYTES: usize = 256 << 10;
/// Number of chunks in flight, enough to keep disk and network busy at the same time.
const CHUNKS: usize = 4;
/// Prefix of directories with received snapshots, in the data directory.
const INCOMING: &str = "incoming-";

/// Lists the column families in a snapshot. Log and vote belong to each member alone.
fn families() -> impl Iterator<Item = &'static str> {
    schema::FAMILIES.into_iter()
}

/// Tells whether a record belongs to this member alone and is not part of a snapshot.
fn is_member_local(family: &str, key: &[u8]) -> bool {
    family == schema::STATE && [state::FORMAT, state::IDENTITY, state::INSTALLING].contains(&key)
}

/// Streams the current state machine after the chunk `first`. After a failure the stream ends without its last chunk.
pub fn send(engine: Engine, first: pb::SnapshotChunk) -> ReceiverStream<pb::SnapshotChunk> {
    let (out, chunks) = mpsc::channel(CHUNKS);
    thread::produce(out, move |push| {
        if !push(first) {
            return;
        }
        match stream(&engine, push) {
            Ok(true) => {
                let last = pb::SnapshotChunk { complete: true, ..Default::default() };
                // The receiver may be gone.
                let _ = push(last);
            }
            Ok(false) => tracing::debug!("the receiver of a snapshot is gone"),
            Err(error) => tracing::error!(%error, "cannot read a snapshot"),
        }
    });
    ReceiverStream::new(chunks)
}

/// Sends all records; returns false if the receiver is gone.
fn stream(engine: &Engine, push: &mut dyn FnMut(pb::SnapshotChunk) -> bool) -> Result<bool, Error> {
    let view = engine.view();
    for family in families() {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        let mut listening = true;
        let chunk = |pairs: Vec<pb::Pair>| pb::SnapshotChunk { family: family.into(), pairs, ..Default::default() };
        view.scan(family, |key, value| {
            if is_member_local(family, key) {
                return Ok(true);
            }
            schema::unseal(family, key, &value)?;
            bytes += key.len() + value.len();
            pairs.push(pb::Pair { key: key.to_vec().into(), value: value.into_vec().into() });
            if bytes >= CHUNK_BYTES {
                bytes = 0;
                listening = push(chunk(std::mem::take(&mut pairs)));
            }
            Ok(listening)
        })?;
        if !listening || (!pairs.is_empty() && !push(chunk(pairs))) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A completely received snapshot.
#[derive(Debug)]
pub struct Received {
    /// Directory with the table files.
    pub dir: PathBuf,
    pub meta: SnapshotMeta,
}

/// Writes a snapshot into table files while it is received.
pub struct Receiver {
    dir: PathBuf,
    meta: SnapshotMeta,
    applied: bool,
}

impl Receiver {
    /// Creates a new directory in the data directory.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub fn new(data_dir: &Path) -> Result<Self, Error> {
        let dir = data_dir.join(format!("{INCOMING}{:016x}", rand::random::<u64>()));
        fs::create_dir_all(&dir).map_err(|e| disk(&dir, &e))?;
        let meta = SnapshotMeta { last_log_id: None, last_membership: Default::default() };
        Ok(Receiver { dir, meta, applied: false })
    }

    /// Writes all chunks up to the last one. Blocks. Removes the directory on failure.
    ///
    /// # Errors
    /// A record is corrupt or out of order, the stream ended early, or the disk failed.
    pub fn receive(mut self, chunks: &mut dyn Iterator<Item = pb::SnapshotChunk>) -> Result<Received, Error> {
        match self.take_all(chunks) {
            Ok(()) => Ok(Received { dir: self.dir, meta: self.meta }),
            Err(error) => {
                remove(&self.dir);
                Err(error)
            }
        }
    }

    fn take_all(&mut self, chunks: &mut dyn Iterator<Item = pb::SnapshotChunk>) -> Result<(), Error> {
        let options = Options::default();
        let mut open: Option<(&'static str, SstFileWriter<'_>)> = None;
        loop {
            let chunk = chunks.next().ok_or_else(|| invalid_snapshot("the stream ended early"))?;
            if chunk.complete {
                break;
            }
            let family =
                families().find(|f| *f == chunk.family).ok_or_else(|| invalid_snapshot("unknown column family"))?;
            if open.as_ref().is_none_or(|(current, _)| *current != family) {
                if let Some((_, mut file)) = open.take() {
                    file.finish()?;
                }
                let path = self.dir.join(format!("{family}.sst"));
                if path.exists() {
                    return Err(invalid_snapshot("duplicate column family"));
                }
                let file = SstFileWriter::create(&options);
                file.open(&path)?;
                open = Some((family, file));
            }
            let Some((_, file)) = &mut open else { continue };
            for pair in chunk.pairs {
                self.verify_record(family, &pair)?;
                file.put(&pair.key, &pair.value)?;
            }
        }
        if let Some((_, mut file)) = open {
            file.finish()?;
        }
        if !self.applied {
            return Err(invalid_snapshot("the applied index is missing"));
        }
        // The table writer syncs the files, but not their directory entries.
        #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
        let dir = fs::File::open(&self.dir).and_then(|dir| dir.sync_all());
        dir.map_err(|e| disk(&self.dir, &e))
    }

    /// Verifies a record, and collects the metadata of the snapshot from it.
    fn verify_record(&mut self, family: &'static str, pair: &pb::Pair) -> Result<(), Error> {
        let payload = schema::unseal(family, &pair.key, &pair.value)?;
        if is_member_local(family, &pair.key) {
            return Err(invalid_snapshot("it holds the sender's own identity"));
        }
        if family == schema::STATE && pair.key == state::APPLIED {
            let applied = Applied::decode(payload).ok_or_else(|| invalid_snapshot("invalid applied index record"))?;
            self.meta.last_log_id = applied.log.map(|(term, index)| log_id(term, index));
            self.applied = true;
        }
        if family == schema::STATE && pair.key == state::MEMBERSHIP {
            self.meta.last_membership =
                serde_json::from_slice(payload).map_err(|e| invalid_snapshot(&e.to_string()))?;
        }
        Ok(())
    }
}

fn invalid_snapshot(reason: &str) -> Error {
    Error::Consensus(format!("a snapshot from another member cannot be used: {reason}"))
}

fn disk(path: &Path, error: &io::Error) -> Error {
    Error::Layout(format!("{}: {error}", path.display()))
}

fn remove(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir) {
        tracing::warn!(%error, dir = %dir.display(), "cannot remove a received snapshot");
    }
}

/// Replaces the state machine by a received snapshot. Once the mark is written, this must be completed.
///
/// # Errors
/// The disk failed or is full. The process must stop; the next start continues.
pub fn install(engine: &Engine, dir: &Path) -> Result<(), Error> {
    let mut batch = WriteBatch::default();
    engine.put(&mut batch, schema::STATE, state::INSTALLING, dir.as_os_str().as_encoded_bytes());
    engine.write(batch)?;
    engine.sync()?;
    replace(engine, dir)
}

fn replace(engine: &Engine, dir: &Path) -> Result<(), Error> {
    for family in families() {
        let mut batch = WriteBatch::default();
        let mut first: Option<Vec<u8>> = None;
        let mut last = Vec::new();
        engine.scan(family, &[], |key, _| {
            if !is_member_local(family, key) {
                first.get_or_insert_with(|| key.to_vec());
                last = key.to_vec();
                if family == schema::STATE {
                    engine.delete(&mut batch, family, key);
                }
            }
            Ok(true)
        })?;
        if let Some(first) = first.filter(|_| family != schema::STATE) {
            // The end of the range is exclusive, so it must be the successor of the last key.
            last.push(0);
            engine.delete_range(&mut batch, family, &first, &last);
        }
        engine.write(batch)?;
        let file = dir.join(format!("{family}.sst"));
        if file.exists() {
            // The file is copied, not moved, since a repetition needs it again.
            engine.ingest(family, &file, &IngestExternalFileOptions::default())?;
        }
    }
    let mut batch = WriteBatch::default();
    engine.delete(&mut batch, schema::STATE, state::INSTALLING);
    engine.write(batch)?;
    engine.sync()?;
    remove(dir);
    Ok(())
}

/// Resumes an installation that a crash interrupted, and removes incomplete snapshots.
///
/// # Errors
/// The disk failed, or the files of an interrupted installation are missing.
pub fn resume(engine: &Engine, data_dir: &Path) -> Result<(), Error> {
    if let Some(dir) = engine.get(schema::STATE, state::INSTALLING)? {
        let name = String::from_utf8(dir).map_err(|_| invalid_snapshot("its directory has no name"))?;
        // The data directory may have been moved.
        let name =
            Path::new(&name).file_name().ok_or_else(|| invalid_snapshot("its directory has no name"))?.to_owned();
        let dir = data_dir.join(name);
        if !dir.is_dir() {
            return Err(Error::Layout(format!("{}: a partially installed snapshot is missing", dir.display())));
        }
        tracing::warn!(dir = %dir.display(), "resuming an interrupted snapshot installation");
        replace(engine, &dir)?;
    }
    let entries = fs::read_dir(data_dir).map_err(|e| disk(data_dir, &e))?;
    for entry in entries.flatten().filter(|e| e.file_name().to_string_lossy().starts_with(INCOMING)) {
        remove(&entry.path());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(dir: &Path, keys: std::ops::Range<u8>) -> Engine {
        let (engine, _) = Engine::open(dir).unwrap();
        let mut batch = WriteBatch::default();
        for key in keys {
            engine.put(&mut batch, schema::LEASE, &[key], &[key; 100]);
        }
        let applied = Applied { log: Some((2, 9)), revision: 5 };
        engine.put(&mut batch, schema::STATE, state::APPLIED, &applied.encode());
        engine.put(&mut batch, schema::STATE, state::IDENTITY, dir.as_os_str().as_encoded_bytes());
        engine.write(batch).unwrap();
        engine
    }

    fn keys(engine: &Engine, family: &'static str) -> Vec<Vec<u8>> {
        let mut found = Vec::new();
        engine
            .scan(family, &[], |key, _| {
                found.push(key.to_vec());
                Ok(true)
            })
            .unwrap();
        found
    }

    /// Sends `from`'s content, lets `change` tamper with the chunks, and receives it in `to`.
    async fn transfer(
        from: &Engine,
        to: &Path,
        change: impl FnMut(&mut pb::SnapshotChunk) -> bool + Send + 'static,
    ) -> Result<Received, Error> {
        use futures_util::StreamExt;

        let mut change = change;
        let mut chunks = send(from.clone(), pb::SnapshotChunk::default());
        let (forward, arrived) = mpsc::channel(1);
        let receiver = Receiver::new(to).unwrap();
        let receiving = thread::consume(arrived, move |chunks| receiver.receive(chunks));
        chunks.next().await;
        while let Some(mut chunk) = chunks.next().await {
            if change(&mut chunk) && forward.send(chunk).await.is_err() {
                break;
            }
        }
        drop(forward);
        receiving.await.unwrap()
    }

    #[tokio::test]
    async fn snapshot_transfers_data_and_keeps_member_local_state() {
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [from, to] = [engine(&folders[0].path().join("db"), 0..50), engine(&folders[1].path().join("db"), 40..90)];
        let received = transfer(&from, folders[1].path(), |_| true).await.unwrap();
        assert_eq!(received.meta.last_log_id, Some(log_id(2, 9)));
        install(&to, &received.dir).unwrap();
        assert_eq!(keys(&to, schema::LEASE), keys(&from, schema::LEASE));
        assert_eq!(keys(&to, schema::STATE), keys(&from, schema::STATE));
        let identity = to.get(schema::STATE, state::IDENTITY).unwrap().unwrap();
        assert!(identity.starts_with(folders[1].path().as_os_str().as_encoded_bytes()));
        assert!(!received.dir.exists() && to.get(schema::STATE, state::INSTALLING).unwrap().is_none());
    }

    #[tokio::test]
    async fn interrupted_install_resumes() {
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [from, to] = [engine(&folders[0].path().join("db"), 0..50), engine(&folders[1].path().join("db"), 40..90)];
        let received = transfer(&from, folders[1].path(), |_| true).await.unwrap();
        let mut batch = WriteBatch::default();
        to.put(&mut batch, schema::STATE, state::INSTALLING, received.dir.as_os_str().as_encoded_bytes());
        to.delete_range(&mut batch, schema::LEASE, &[0], &[255]);
        to.write(batch).unwrap();
        let incomplete = folders[1].path().join(format!("{INCOMING}1"));
        fs::create_dir(&incomplete).unwrap();
        resume(&to, folders[1].path()).unwrap();
        assert_eq!(keys(&to, schema::LEASE), keys(&from, schema::LEASE));
        assert!(!incomplete.exists() && !received.dir.exists());
    }

    #[tokio::test]
    async fn corrupt_or_truncated_stream_is_cleaned_up() {
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let from = engine(&folders[0].path().join("db"), 0..50);
        let flip = |chunk: &mut pb::SnapshotChunk| {
            if let Some(pair) = chunk.pairs.first_mut() {
                let mut value = pair.value.to_vec();
                value[4] ^= 1;
                pair.value = value.into();
            }
            true
        };
        let error = transfer(&from, folders[1].path(), flip).await.unwrap_err().to_string();
        assert!(error.contains("checksum"), "{error}");
        let error = transfer(&from, folders[1].path(), |chunk| !chunk.complete).await.unwrap_err().to_string();
        assert!(error.contains("ended early"), "{error}");
        assert_eq!(fs::read_dir(folders[1].path()).unwrap().count(), 0);
    }
}
