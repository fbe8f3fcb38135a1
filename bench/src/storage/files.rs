//! Measures how long a snapshot stalls writes to a local volume, and how many bytes an incremental backup sends
//! compared with restic. The volume holds one large file of random bytes, which this process writes through
//! `/proc/<pid>/root` of the pod that mounts the volume.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use fuzzing::Random;
use serde_json::Value;
use tests::context::Context;
use tests::report::line;
use tests::support::{postgres, volumes};

use super::{CLUSTER, IDLE, wait_for_pods, wait_until_gone};

const TARGET_STALL_MILLISECONDS: f64 = 100.0;
const TARGET_PERCENT_OF_RESTIC: f64 = 5.0;
/// Size of one write in bytes, which is PostgreSQL's page size.
const PAGE: usize = 8192;
const MIB: usize = 1 << 20;
const SNAPSHOTS: usize = 3;
/// How long writes are measured before each snapshot, as a baseline.
const QUIET: Duration = Duration::from_secs(2);
const BACKUP_MIB: usize = 512;
/// This file exists if the kernel supports quotas on XFS.
const XFS_QUOTA_STATISTICS: &str = "/proc/fs/xfs/xqmstat";

/// Measures the longest write before and during snapshots of a volume that holds `gibibytes` of data.
pub fn stall(context: &Context, gibibytes: usize) -> Result<()> {
    let name = format!("{CLUSTER}-stall");
    let mut random = Random(1);
    let (_, file) = filled_volume(context, &name, "10Gi", gibibytes * 1024, &mut random)?;
    let pages = gibibytes * 1024 * MIB / PAGE;
    let (mut quiet, mut during) = (Vec::new(), Vec::new());
    for number in 0..SNAPSHOTS {
        quiet.push(longest_write(&file, pages, &mut random, || {
            std::thread::sleep(QUIET);
            Ok(())
        })?);
        let snapshot = format!("stall-{number}");
        during.push(longest_write(&file, pages, &mut random, || {
            volumes::create(context, &[volumes::snapshot(&snapshot, &name)])?;
            volumes::wait_for_snapshot(context, &snapshot)
        })?);
        context.kubectl(&format!("delete volumesnapshot {snapshot} --wait=false"))?;
        wait_until_gone(context, "localsnapshots")?;
    }
    println!("synced writes of random pages to a volume of 10 GiB with {gibibytes} GiB of data");
    println!("  the longest, in ms: {quiet:.1?} before the snapshots, {during:.1?} during them");
    line("longest during a snapshot, ms", during.into_iter().fold(0.0, f64::max), TARGET_STALL_MILLISECONDS);
    if !Path::new(XFS_QUOTA_STATISTICS).exists() {
        println!("  warning: this kernel lacks XFS quotas, so each snapshot was a full copy, unlike on a server");
    }
    Ok(())
}

/// Overwrites and syncs pages while `work` runs, and returns the duration of the slowest write in milliseconds.
fn longest_write(file: &File, pages: usize, random: &mut Random, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut longest = Duration::ZERO;
            while !is_done.load(Ordering::Relaxed) {
                let start = Instant::now();
                overwrite(file, random.below(pages), random)?;
                file.sync_data()?;
                longest = longest.max(start.elapsed());
            }
            anyhow::Ok(longest.as_secs_f64() * 1e3)
        });
        let outcome = work();
        is_done.store(true, Ordering::Relaxed);
        outcome.and(writer.join().map_err(|_| anyhow!("the writer panicked"))?)
    })
}

/// Compares the size of a full and of an incremental backup with restic's.
pub fn backup(context: &Context) -> Result<()> {
    let (_, restic) =
        image::files_of(&["restic"], &["usr/bin/restic"])?.pop().context("the restic package has no binary")?;
    let restic = || {
        let mut command = Command::new(&restic);
        command.env("RESTIC_PASSWORD", "of-the-benchmark").args(["--no-cache", "--quiet", "--repo"]);
        command.arg(context.cluster.folder.join("restic"));
        command
    };
    image::run(restic().arg("init"))?;
    let name = format!("{CLUSTER}-backup");
    let mut random = Random(2);
    let (path, file) = filled_volume(context, &name, "1Gi", BACKUP_MIB, &mut random)?;
    // Makes a backup with each tool, and returns the megabytes that Corten and restic sent.
    let back_up_with_both = || -> Result<[f64; 2]> {
        volumes::cortenctl(context, &format!("backup default/{name}"))?;
        let status = &volumes::local_volume(context, &name)?["status"];
        let ours =
            status["backup"]["sentBytes"].as_f64().with_context(|| format!("no backup.sentBytes in {status}"))?;
        let output = restic().args(["backup", "--json", "--stdin"]).stdin(File::open(&path)?).output()?;
        let failure = || format!("restic says: {}", String::from_utf8_lossy(&output.stderr));
        let summary: Value = serde_json::from_slice(&output.stdout).with_context(failure)?;
        Ok([ours / 1e6, summary["data_added_packed"].as_f64().with_context(failure)? / 1e6])
    };
    let [ours_first, theirs_first] = back_up_with_both()?;
    let pages = BACKUP_MIB * MIB / PAGE;
    // Change 1 % of the file: one random page in every hundred.
    for hundred in 0..pages / 100 {
        overwrite(&file, hundred * 100 + random.below(100), &mut random)?;
    }
    file.sync_all()?;
    let [ours, theirs] = back_up_with_both()?;
    println!("backups of a file of {BACKUP_MIB} MiB send {ours_first:.1} MB, and with restic {theirs_first:.1} MB");
    println!("  after 1 % of its pages have changed: {ours:.1} MB, and with restic {theirs:.1} MB");
    line("second backup, % of restic's", 100.0 * ours / theirs, TARGET_PERCENT_OF_RESTIC);
    Ok(())
}

/// Starts a pod with a new claim of the default StorageClass, and writes a file of `mebibytes` random data to its
/// volume. `size` is the size of the claim.
fn filled_volume(
    context: &Context,
    name: &str,
    size: &str,
    mebibytes: usize,
    random: &mut Random,
) -> Result<(PathBuf, File)> {
    volumes::create(context, &[volumes::claim(name, None, size), postgres::pod(name, IDLE)])?;
    wait_for_pods(context)?;
    let path = process_of(name)?.join("root/data/file");
    let mut file = File::create(&path).with_context(|| path.display().to_string())?;
    let mut buffer = vec![0; MIB];
    for _ in 0..mebibytes {
        fill(&mut buffer, random);
        file.write_all(&buffer)?;
    }
    file.sync_all()?;
    Ok((path, file))
}

/// Returns the directory in /proc of a pod's container. The process is recognized by `HOSTNAME`, which the container
/// runtime sets to the pod's name.
fn process_of(pod: &str) -> Result<PathBuf> {
    let variable = format!("HOSTNAME={pod}");
    let has_variable = |process: &Path| {
        let environment = fs::read(process.join("environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes())
    };
    let mut processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    processes.find(|process| has_variable(process)).with_context(|| format!("no process has {variable}"))
}

fn overwrite(file: &File, page: usize, random: &mut Random) -> Result<()> {
    let mut content = [0; PAGE];
    fill(&mut content, random);
    Ok(file.write_all_at(&content, u64::try_from(page * PAGE)?)?)
}

fn fill(buffer: &mut [u8], random: &mut Random) {
    for word in buffer.as_chunks_mut::<8>().0 {
        *word = random.next_u64().to_le_bytes();
    }
}
