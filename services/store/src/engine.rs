//! RocksDB with typed access to checksummed values. The only file that sets its options.
//!
//! Applied state is written without RocksDB's WAL and becomes durable when memtables are flushed. After a crash, newer
//! entries are replayed from the Raft log. Every record of both has a checksum.

use std::path::Path;
use std::sync::Arc;

use rocksdb::{
    BlockBasedOptions, BoundColumnFamily, Cache, ColumnFamilyDescriptor, DB, DBCompressionType, Direction,
    FlushOptions, IteratorMode, LogLevel, Options, ReadOptions, ReadTier, WriteBatch, WriteOptions,
};

use tokio::sync::oneshot;

use crate::error::Error;
use crate::schema::{self, Corruption, Revision};
use node_services::sizing;
use store_api::mvccpb::KeyValue;

const MIB: usize = 1 << 20;

/// The open database. Clones share it, and dropping the last one closes it.
#[derive(Clone)]
pub struct Engine {
    open: Arc<Open>,
}

/// Fields are dropped in this order, so the signal comes after the database is closed.
struct Open {
    db: DB,
    _closed: oneshot::Sender<()>,
}

/// Notification that a database is closed.
pub struct Closed(oneshot::Receiver<()>);

impl Closed {
    /// Waits until nothing uses the database any more.
    pub async fn wait(self) {
        // The sender is never used, only dropped.
        let _ = self.0.await;
    }
}

impl Engine {
    /// Opens or creates the database in `dir`.
    ///
    /// # Errors
    /// The directory is unusable or in use by another process, or the data is corrupt or has an unknown format.
    pub fn open(dir: &Path) -> Result<(Self, Closed), Error> {
        // One small cache for all families: clients keep hot objects in their own watch caches.
        let cache = Cache::new_lru_cache(sizing::current("store").cache);
        let families = schema::FAMILIES.map(|name| ColumnFamilyDescriptor::new(name, family_options(name, &cache)));
        let db = DB::open_cf_descriptors(&database_options(), dir, families)?;
        let (sender, closed) = oneshot::channel();
        let engine = Engine { open: Arc::new(Open { db, _closed: sender }) };
        engine.check_format()?;
        Ok((engine, Closed(closed)))
    }

    fn check_format(&self) -> Result<(), Error> {
        match self.get(schema::STATE, schema::state::FORMAT)? {
            None => {
                let mut batch = WriteBatch::default();
                self.put(&mut batch, schema::STATE, schema::state::FORMAT, &[schema::FORMAT]);
                self.write(batch)?;
                self.sync()
            }
            Some(format) if *format == [schema::FORMAT] => Ok(()),
            Some(format) => {
                Err(Error::Layout(format!("layout {format:?} is unknown; this version reads {}", schema::FORMAT)))
            }
        }
    }

    #[expect(clippy::expect_used, reason = "every family in schema::FAMILIES was opened, and none is ever dropped")]
    fn family(&self, name: &str) -> Arc<BoundColumnFamily<'_>> {
        self.open.db.cf_handle(name).expect("an open column family")
    }

    /// Adds a value with its checksum to a batch.
    pub fn put(&self, batch: &mut WriteBatch, family: &'static str, key: &[u8], payload: &[u8]) {
        self.put_sealed(batch, family, key, &schema::seal(family, key, payload));
    }

    /// Adds a value that already carries its checksum.
    pub fn put_sealed(&self, batch: &mut WriteBatch, family: &'static str, key: &[u8], value: &[u8]) {
        batch.put_cf(&self.family(family), key, value);
    }

    /// Adds the deletion of a key to a batch.
    pub fn delete(&self, batch: &mut WriteBatch, family: &'static str, key: &[u8]) {
        batch.delete_cf(&self.family(family), key);
    }

    /// Adds the deletion of all keys in `from..to` to a batch.
    pub fn delete_range(&self, batch: &mut WriteBatch, family: &'static str, from: &[u8], to: &[u8]) {
        batch.delete_range_cf(&self.family(family), from, to);
    }

    /// Reads and verifies one value.
    ///
    /// # Errors
    /// The disk failed or the value is corrupt.
    pub fn get(&self, family: &'static str, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.open.db.get_cf(&self.family(family), key)? {
            None => Ok(None),
            Some(value) => Ok(Some(schema::unseal(family, key, &value)?.to_vec())),
        }
    }

    /// Writes a batch to the memtables only. It becomes durable with their next flush, atomically and after everything
    /// before it. After a crash the Raft log is replayed.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        Ok(self.open.db.write_opt(batch, &options)?)
    }

    /// Flushes the memtables: everything written before the call is durable afterwards. Writes may continue meanwhile.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub fn sync(&self) -> Result<(), Error> {
        let families = schema::FAMILIES.map(|name| self.family(name));
        let families: Vec<_> = families.iter().collect();
        Ok(self.open.db.flush_cfs_opt(&families, &FlushOptions::default())?)
    }

    /// Calls `visit` with every key and raw value from `from` on, until it returns `false` or the family ends.
    ///
    /// # Errors
    /// The disk failed, or `visit`'s own error.
    pub fn scan<F>(&self, family: &'static str, from: &[u8], mut visit: F) -> Result<(), Error>
    where
        F: FnMut(&[u8], Box<[u8]>) -> Result<bool, Error>,
    {
        let mut options = ReadOptions::default();
        // A scan of the history must not evict useful blocks from the small cache.
        options.fill_cache(false);
        let mode = IteratorMode::From(from, Direction::Forward);
        let mut last: Box<[u8]> = from.into();
        for item in self.open.db.iterator_cf_opt(&self.family(family), options, mode) {
            let (key, value) = item.map_err(|e| checksum_error(family, &last, e))?;
            if !visit(&key, value)? {
                break;
            }
            last = key;
        }
        Ok(())
    }

    /// Creates a consistent view of all families.
    pub fn view(&self) -> View<'_> {
        View { engine: self, snapshot: self.open.db.snapshot() }
    }

    /// Adds a sorted table file to a family.
    ///
    /// # Errors
    /// The file is corrupt, or the disk failed or is full.
    pub fn ingest(
        &self,
        family: &'static str,
        file: &Path,
        options: &rocksdb::IngestExternalFileOptions,
    ) -> Result<(), Error> {
        Ok(self.open.db.ingest_external_file_cf_opts(&self.family(family), options, vec![file])?)
    }

    /// Creates a snapshot of the key-value records.
    pub fn snapshot(&self) -> Records<'_> {
        Records { snapshot: self.open.db.snapshot(), family: self.family(schema::MVCC), tier: ReadTier::All }
    }

    /// Does the same, but reads fail with [`Error::NotInMemory`] instead of waiting for the disk.
    pub fn snapshot_in_memory(&self) -> Records<'_> {
        Records { tier: ReadTier::BlockCache, ..self.snapshot() }
    }

    /// Reads the current record of a revision.
    ///
    /// # Errors
    /// The record is missing or corrupt, or the disk failed.
    pub fn record(&self, revision: Revision) -> Result<KeyValue, Error> {
        decode_existing(revision, self.open.db.get_cf(&self.family(schema::MVCC), revision.key())?)
    }

    /// Returns the size of table files and memtables in bytes.
    pub fn size(&self) -> u64 {
        let property = |name: &str| -> u64 {
            let of =
                |family| self.open.db.property_int_value_cf(&self.family(family), name).ok().flatten().unwrap_or(0);
            schema::FAMILIES.iter().map(|f| of(*f)).sum()
        };
        property("rocksdb.total-sst-files-size") + property("rocksdb.cur-size-all-mem-tables")
    }

    /// Rewrites all tables to reclaim the space of deleted records.
    pub fn defragment(&self) {
        for family in schema::FAMILIES {
            self.open.db.compact_range_cf(&self.family(family), None::<&[u8]>, None::<&[u8]>);
        }
    }

    /// Copies the state that a power failure would leave: everything that was flushed.
    #[cfg(test)]
    pub(crate) fn copy_durable(&self, dir: &Path) -> Result<(), Error> {
        // RocksDB flushes first if its own log, which is not written here, exceeds this size.
        const NEVER: u64 = u64::MAX;
        Ok(rocksdb::checkpoint::Checkpoint::new(&self.open.db)?.create_checkpoint_with_log_size(dir, NEVER)?)
    }

    /// Creates a consistent copy in `dir`, which must not exist; unchanged table files are hard links.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), Error> {
        Ok(rocksdb::checkpoint::Checkpoint::new(&self.open.db)?.create_checkpoint(dir)?)
    }
}

/// Reports a checksum failure of RocksDB with the last good key, which is as precise as an iterator allows.
fn checksum_error(family: &'static str, last: &[u8], error: rocksdb::Error) -> Error {
    match error.kind() {
        rocksdb::ErrorKind::Corruption => {
            Corruption::new(family, last, format!("at or after this key: {error}")).into()
        }
        _ => error.into(),
    }
}

fn decode_existing(revision: Revision, value: Option<Vec<u8>>) -> Result<KeyValue, Error> {
    match value {
        Some(value) => Ok(schema::decode_record(revision, value)?.1),
        None => Err(Corruption::new(schema::MVCC, &revision.key(), "missing").into()),
    }
}

/// A consistent view of all families.
pub struct View<'e> {
    engine: &'e Engine,
    snapshot: rocksdb::SnapshotWithThreadMode<'e, DB>,
}

impl View<'_> {
    /// Calls `visit` with every key and raw value of a family, until it returns `false` or the family ends.
    ///
    /// # Errors
    /// The disk failed, or `visit`'s own error.
    pub fn scan<F>(&self, family: &'static str, mut visit: F) -> Result<(), Error>
    where
        F: FnMut(&[u8], Box<[u8]>) -> Result<bool, Error>,
    {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut last: Box<[u8]> = Box::default();
        for item in self.snapshot.iterator_cf_opt(&self.engine.family(family), options, IteratorMode::Start) {
            let (key, value) = item.map_err(|e| checksum_error(family, &last, e))?;
            if !visit(&key, value)? {
                break;
            }
            last = key;
        }
        Ok(())
    }
}

/// A snapshot of the key-value records.
pub struct Records<'e> {
    snapshot: rocksdb::SnapshotWithThreadMode<'e, DB>,
    family: Arc<BoundColumnFamily<'e>>,
    tier: ReadTier,
}

impl Records<'_> {
    /// Loads the record of a revision.
    ///
    /// # Errors
    /// The record is missing or corrupt, or the disk failed.
    pub fn load(&self, revision: Revision) -> Result<KeyValue, Error> {
        let mut options = ReadOptions::default();
        options.set_read_tier(self.tier);
        match self.snapshot.get_cf_opt(&self.family, revision.key(), options) {
            Err(error) if error.kind() == rocksdb::ErrorKind::Incomplete => Err(Error::NotInMemory),
            // Only a read that may use the disk can tell that a record is missing.
            Ok(None) if self.tier != ReadTier::All => Err(Error::NotInMemory),
            value => decode_existing(revision, value?),
        }
    }
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    // Without a write-ahead log (see `Engine::write`) all families must be flushed together.
    options.set_atomic_flush(true);
    options.set_db_write_buffer_size(16 * MIB);
    // One thread for flushes and one for compactions: a control plane writes little, and memory matters more.
    options.set_max_background_jobs(2);
    // A flushed table has less than 1 MiB, so there can be hundreds. A list reads them at random, and should not
    // have to open them again and again.
    options.set_max_open_files(8192);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(MIB);
    options.set_log_level(LogLevel::Warn);
    options
}

fn family_options(name: &str, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_format_version(6);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(match name {
        schema::MVCC => 4 * MIB,
        _ => MIB / 4,
    });
    options.set_max_write_buffer_number(2);
    options.set_target_file_size_base(16 * MIB as u64);
    options.set_max_bytes_for_level_base(64 * MIB as u64);
    options
}
