//! The commands `store snapshot restore` and `store snapshot status`, which work on a snapshot file without a running
//! member.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Parser, Subcommand, ValueEnum};
use rocksdb::WriteBatch;
use sha2::{Digest, Sha256};

use crate::config::{ClusterFlags, Url};
use crate::engine::Engine;
use crate::error::Error;
use crate::lease::LeaseTable;
use crate::mvcc::Mvcc;
use crate::raft::membership::{self, Identity};
use crate::raft::{StoredMembership, log_id};
use crate::schema::{self, Applied, state};

/// Length of the SHA-256 digest after the archive.
const DIGEST: usize = 32;
/// Offset and bytes of the magic number of a bbolt database, which etcd's snapshots are.
const BBOLT: (u64, [u8; 4]) = (16, 0xED0C_DAED_u32.to_le_bytes());

/// Commands other than running a member.
#[derive(Debug, Parser)]
#[command(name = "store", disable_help_subcommand = true)]
pub struct Offline {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Inspect or restore a snapshot file
    #[command(subcommand)]
    Snapshot(Snapshot),
}

#[derive(Debug, Subcommand)]
enum Snapshot {
    /// Restore a snapshot to the data directory of a member of a new cluster
    Restore(Box<Restore>),
    /// Show hash, revision, number of keys and size of a snapshot
    Status(Status),
}

#[derive(Debug, Args)]
struct Status {
    /// Path to the snapshot file
    file: PathBuf,
    /// Format of the output
    #[arg(short = 'w', long, value_enum, default_value = "simple")]
    write_out: OutputFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OutputFormat {
    /// One line with hash, revision, keys and bytes
    Simple,
    /// An object in JSON
    Json,
}

#[derive(Debug, Args)]
struct Restore {
    /// Path to the snapshot file, or to the data directory of a member that has stopped
    file: PathBuf,
    /// Path to the data directory of the new member; must be empty or not exist
    #[arg(long)]
    data_dir: PathBuf,
    /// Name of the new member
    #[arg(long, default_value = "default")]
    name: String,
    /// Peer URLs of the new member
    #[arg(long, value_delimiter = ',', default_value = "http://127.0.0.1:2380")]
    initial_advertise_peer_urls: Vec<Url>,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Ignore a missing or wrong integrity hash
    #[arg(long)]
    skip_hash_check: bool,
    /// Increase the latest revision by this number, so that clients never see it decrease
    #[arg(long, default_value_t = 0)]
    bump_revision: u64,
    /// Apply --bump-revision to this revision if the snapshot's is lower, as after an earlier restore
    #[arg(long, default_value_t = 0, requires = "mark_compacted")]
    bump_from: i64,
    /// Mark the latest revision as compacted, so that watches of the old cluster are cancelled
    #[arg(long)]
    mark_compacted: bool,
}

/// Failure of an offline command.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("{path}: {reason}")]
    File { path: PathBuf, reason: String },
    /// Flags contradict each other.
    #[error("{0}")]
    Flags(String),
    /// The content of the snapshot is invalid.
    #[error(transparent)]
    Store(#[from] Error),
}

fn file_error(path: &Path, reason: impl ToString) -> OfflineError {
    OfflineError::File { path: path.to_owned(), reason: reason.to_string() }
}

/// Runs a command and prints its result.
pub fn run(command: Offline) -> Result<(), OfflineError> {
    let Command::Snapshot(snapshot) = command.command;
    match snapshot {
        Snapshot::Restore(args) => restore(&args),
        Snapshot::Status(args) => {
            println!("{}", status(&args.file, args.write_out)?);
            Ok(())
        }
    }
}

/// Unpacks the archive into a directory and returns its digest. A wrong digest is an error unless `unchecked`.
fn unpack(file: &Path, dir: &Path, unchecked: bool) -> Result<[u8; 32], OfflineError> {
    let failed = |e: io::Error| file_error(file, e);
    let mut source = fs::File::open(file).map_err(failed)?;
    let length = source.metadata().map_err(failed)?.len();
    let mut magic = [0; 4];
    if source.read_exact_at(&mut magic, BBOLT.0).is_ok() && magic == BBOLT.1 {
        return Err(file_error(
            file,
            "this is a snapshot of etcd, whose format differs; move its objects with kubectl",
        ));
    }
    let signed = length % 512 == DIGEST as u64;
    if !signed && !unchecked {
        return Err(file_error(file, "snapshot missing hash but --skip-hash-check=false"));
    }
    let content = if signed { length - DIGEST as u64 } else { length };
    let mut hashing = HashingReader { source: io::Read::by_ref(&mut source).take(content), digest: Sha256::new() };
    let unpacked = tar::Archive::new(&mut hashing).unpack(dir);
    unpacked.map_err(|e| file_error(file, format!("not a snapshot of this store: {e}")))?;
    // The digest also covers the padding after the end of the archive.
    io::copy(&mut hashing, &mut io::sink()).map_err(failed)?;
    let digest: [u8; 32] = hashing.digest.finalize().into();
    let mut stored = Vec::new();
    source.read_to_end(&mut stored).map_err(failed)?;
    if stored != digest && !unchecked {
        return Err(file_error(file, "expected sha256 differs: the snapshot was changed"));
    }
    Ok(digest)
}

/// Copies the database of a stopped member to `dir`, and returns a digest of its position in the log.
fn copy(data_dir: &Path, dir: &Path) -> Result<[u8; 32], OfflineError> {
    // Opening would create a database.
    if !data_dir.join("member/CURRENT").exists() {
        return Err(file_error(data_dir, "not the data directory of a member"));
    }
    let (engine, _) = Engine::open(&data_dir.join("member"))?;
    if engine.get(schema::STATE, state::INSTALLING)?.is_some() {
        return Err(file_error(data_dir, "the member was still receiving its data"));
    }
    let position = engine.get(schema::STATE, state::APPLIED)?.unwrap_or_default();
    let applied = Applied::decode(&position).and_then(|applied| applied.log);
    // A member that was killed has its last writes only in the log, which does not say if they were committed.
    match crate::raft::log::open(&data_dir.join("wal"), applied.map(|(term, index)| log_id(term, index))) {
        Ok((_, tail)) => {
            let last = tail.last().map_or(0, |last| last.index);
            if let missing @ 1.. = last.saturating_sub(applied.map_or(0, |(_, index)| index)) {
                println!(
                    "warning: the member had not stored the last {missing} entries of its log, which are left out"
                );
            }
        }
        Err(error) => println!("warning: the member's last writes may be missing: {error}"),
    }
    engine.checkpoint(dir)?;
    Ok(Sha256::digest(position).into())
}

struct HashingReader<R> {
    source: R,
    digest: Sha256,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.digest.update(&buffer[..count]);
        Ok(count)
    }
}

/// A directory that is removed on drop.
struct TemporaryDirectory(PathBuf);

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        // The directory may not exist.
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn status(file: &Path, form: OutputFormat) -> Result<String, OfflineError> {
    let mut name = file.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{:016x}", rand::random::<u64>()));
    let dir = TemporaryDirectory(file.with_file_name(name));
    unpack(file, &dir.0, false)?;
    let (engine, _) = Engine::open(&dir.0)?;
    let mvcc = Mvcc::open(engine.clone(), &mut LeaseTable::default())?;
    let (hash, revision) = mvcc.hash(0)?;
    let mut records = 0u64;
    engine.scan(schema::MVCC, &[], |_, _| {
        records += 1;
        Ok(true)
    })?;
    let bytes = fs::metadata(file).map_err(|e| file_error(file, e))?.len();
    Ok(match form {
        OutputFormat::Simple => format!("{hash:x}, {revision}, {records}, {bytes} B"),
        OutputFormat::Json => serde_json::json!({
            "hash": hash, "revision": revision, "totalKey": records, "totalSize": bytes, "version": "3.6.0",
        })
        .to_string(),
    })
}

fn restore(args: &Restore) -> Result<(), OfflineError> {
    let flags = |e: crate::config::Invalid| OfflineError::Flags(e.to_string());
    args.cluster.validate(&args.name, &args.initial_advertise_peer_urls, &[]).map_err(flags)?;
    if args.bump_revision > 0 && !args.mark_compacted {
        return Err(OfflineError::Flags("--mark-compacted required if --bump-revision > 0".into()));
    }
    if fs::read_dir(&args.data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(file_error(&args.data_dir, "data-dir not empty or could not be read"));
    }
    let member = args.data_dir.join("member");
    fs::create_dir_all(&args.data_dir).map_err(|e| file_error(&args.data_dir, e))?;
    let digest =
        if args.file.is_dir() { copy(&args.file, &member) } else { unpack(&args.file, &member, args.skip_hash_check) };
    let restored = digest.and_then(|digest| restore_state(args, &member, digest));
    if restored.is_err() {
        // An incomplete data directory must not be used.
        drop(TemporaryDirectory(member));
    }
    restored
}

/// Turns the unpacked database into the initial state of a new cluster with a new identity. There is no vote and no
/// log: the log will begin after the restored state, so that members that are added later receive a snapshot.
fn restore_state(args: &Restore, dir: &Path, digest: [u8; 32]) -> Result<(), OfflineError> {
    let (engine, _) = Engine::open(dir)?;
    // Opening verifies every record before anything is changed.
    Mvcc::open(engine.clone(), &mut LeaseTable::default())?;
    let salt = hex::encode(digest);
    let own = (args.name.as_str(), args.initial_advertise_peer_urls.as_slice());
    let (cluster, member, initial_members) = membership::restored(&args.cluster, own, &salt)?;
    let identity = Identity { cluster, member, incarnation: membership::random_id(), is_initial_member: true };
    let bad = |e: &dyn std::fmt::Display| Error::Layout(format!("{}: {e}", args.file.display()));

    let applied = engine.get(schema::STATE, state::APPLIED)?.and_then(|payload| Applied::decode(&payload));
    let applied = applied.ok_or_else(|| bad(&"the applied index is missing"))?;
    let (term, index) = applied.log.unwrap_or((1, 1));
    let revision = applied.revision.max(args.bump_from).saturating_add_unsigned(args.bump_revision);
    let voters = initial_members.keys().copied().collect();
    let members = openraft::Membership::new(vec![voters], initial_members).map_err(|e| bad(&e))?;
    let stored = StoredMembership::new(Some(log_id(term, index)), members);
    let json = |value: Result<Vec<u8>, serde_json::Error>| value.map_err(|e| bad(&e));

    let mut batch = WriteBatch::default();
    let applied = Applied { log: Some((term, index)), revision };
    engine.put(&mut batch, schema::STATE, state::APPLIED, &applied.encode());
    engine.put(&mut batch, schema::STATE, state::MEMBERSHIP, &json(serde_json::to_vec(&stored))?);
    for key in [state::ALARMS, state::REMOVED, state::INSTALLING] {
        engine.delete(&mut batch, schema::STATE, key);
    }
    if args.mark_compacted {
        engine.put(&mut batch, schema::STATE, state::SCHEDULED_COMPACT, &revision.to_be_bytes());
    }
    engine.write(batch)?;
    identity.write(&engine)?;
    engine.sync()?;
    println!("restored revision {revision} as member {member:x} of cluster {cluster:x}");
    Ok(())
}
