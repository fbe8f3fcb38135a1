//! Container log rotation: renames a full log, has the runtime reopen it, compresses older files and deletes the
//! oldest. The latest rotated file stays uncompressed because followers may still be reading it.
//!
//! ```text
//! c/0.log                     current
//! c/0.log.20260101-000000     latest rotation
//! c/0.log.20251231-230000.gz
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daemon::Shutdown;
use flate2::Compression;
use flate2::write::GzEncoder;
use tokio::time::{MissedTickBehavior, interval};

use crate::observed::ContainerState;
use crate::runtime;
use crate::shared::Shared;

/// A failure to rotate a container's log.
#[derive(Debug, thiserror::Error)]
pub enum RotationError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Reopen(#[from] runtime::Error),
}

/// Checks log sizes periodically until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: Shutdown) {
    let mut ticks = interval(shared.config.container_log_monitor_interval.0);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            _ = ticks.tick() => rotate_all(&shared).await,
        }
    }
}

async fn rotate_all(shared: &Shared) {
    let limit =
        apimachinery::quantity::Quantity::parse(&shared.config.container_log_max_size).map_or(10 << 20, |q| q.value());
    let files = usize::try_from(shared.config.container_log_max_files).unwrap_or(5).max(2);
    let mut pods = shared.pod_allocations.pods();
    let with_full_logs = daemon::task::blocking(move || {
        pods.retain(|pod| full_log_below(Path::new(&pod.log_directory()), limit));
        pods
    });
    for pod in with_full_logs.await {
        let Ok(observed) = shared.cri.observe(&pod.metadata.uid).await else { continue };
        for container in observed.containers.iter().filter(|c| c.state == ContainerState::Running) {
            let path = PathBuf::from(&container.log_path);
            if size(&path) < limit {
                continue;
            }
            if let Err(error) = rotate(shared, &container.id, path.clone(), files).await {
                tracing::warn!(path = %path.display(), %error, "failed to rotate the container log");
            }
        }
    }
}

async fn rotate(shared: &Shared, id: &str, path: PathBuf, files: usize) -> Result<(), RotationError> {
    // Followers are done with earlier rotations, so free their space first.
    let settle = path.clone();
    daemon::task::blocking(move || compress_and_prune(&settle, files)).await?;
    let stamp: String = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string();
    let renamed = PathBuf::from(format!("{}.{stamp}", path.display()));
    fs::rename(&path, &renamed)?;
    if let Err(error) = shared.cri.reopen_log(id).await {
        // The runtime is still writing to the old file, so restore its name.
        fs::rename(&renamed, &path)?;
        return Err(error.into());
    }
    Ok(())
}

/// Compresses rotated logs and deletes the oldest, so that at most `files` exist after the next rotation.
fn compress_and_prune(path: &Path, files: usize) -> io::Result<()> {
    for part in rotated(path)? {
        match part.extension().and_then(|e| e.to_str()) {
            Some("gz") => {}
            // Left over from a crash during compression; the source still exists.
            Some("tmp") => fs::remove_file(part)?,
            _ => compress(&part)?,
        }
    }
    for old in surplus(rotated(path)?, files) {
        fs::remove_file(old)?;
    }
    Ok(())
}

/// Creates the compressed file atomically.
fn compress(path: &Path) -> io::Result<()> {
    let tmp = PathBuf::from(format!("{}.tmp", path.display()));
    let mut encoder = GzEncoder::new(File::create(&tmp)?, Compression::fast());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?;
    fs::rename(&tmp, format!("{}.gz", path.display()))?;
    fs::remove_file(path)
}

/// A symlink counts as empty. cri-dockerd links to a file that Docker rotates itself, and cannot reopen it.
fn size(path: &Path) -> i64 {
    let file = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file);
    file.map_or(0, |m| i64::try_from(m.len()).unwrap_or(i64::MAX))
}

fn full_log_below(dir: &Path, limit: i64) -> bool {
    let containers = fs::read_dir(dir).into_iter().flatten().flatten();
    containers.flat_map(|c| fs::read_dir(c.path()).into_iter().flatten().flatten()).any(|f| size(&f.path()) >= limit)
}

/// Lists the rotated files, oldest first.
fn rotated(path: &Path) -> io::Result<Vec<PathBuf>> {
    let prefix = format!("{}.", path.file_name().map(|n| n.to_string_lossy()).unwrap_or_default());
    let dir = path.parent().unwrap_or(Path::new("/"));
    let mut found: Vec<PathBuf> = fs::read_dir(dir)?
        .flatten()
        .filter(|e| e.file_name().to_string_lossy().starts_with(&prefix))
        .map(|e| e.path())
        .collect();
    found.sort();
    Ok(found)
}

/// Returns the oldest files over the limit, leaving room for the current log and its replacement.
fn surplus(mut parts: Vec<PathBuf>, files: usize) -> Vec<PathBuf> {
    let keep = files.saturating_sub(2);
    parts.truncate(parts.len().saturating_sub(keep));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    #[test]
    fn a_log_behind_a_symlink_is_never_full() {
        let root = tempfile::tempdir().unwrap();
        let [own, linked] = ["own", "linked"].map(|pod| root.path().join(pod));
        for pod in [&own, &linked] {
            fs::create_dir_all(pod.join("c")).unwrap();
        }
        fs::write(own.join("c/0.log"), "full").unwrap();
        std::os::unix::fs::symlink(own.join("c/0.log"), linked.join("c/0.log")).unwrap();
        assert_eq!([own, linked].map(|pod| full_log_below(&pod, 4)), [true, false]);
    }

    #[test]
    fn oldest_rotated_logs_are_removed_first() {
        let parts = ["a.1", "a.2", "a.3"].map(PathBuf::from).to_vec();
        assert_eq!(surplus(parts.clone(), 4), [PathBuf::from("a.1")]);
        assert!(surplus(parts, 5).is_empty());
    }

    #[test]
    fn rotated_logs_are_compressed_and_pruned() {
        let dir = std::env::temp_dir().join(format!("kubelet-rotate-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let log = dir.join("0.log");
        fs::write(&log, "current").unwrap();
        for (stamp, text) in
            [("20260101-000000.gz", "x"), ("20260102-000000.gz", "x"), ("20260103-000000", "last words")]
        {
            fs::write(dir.join(format!("0.log.{stamp}")), text).unwrap();
        }
        fs::write(dir.join("0.log.20260104-000000.tmp"), "half").unwrap();
        compress_and_prune(&log, 4).unwrap();
        let names: Vec<String> =
            rotated(&log).unwrap().iter().map(|p| p.file_name().unwrap().to_string_lossy().into_owned()).collect();
        assert_eq!(names, ["0.log.20260102-000000.gz", "0.log.20260103-000000.gz"]);
        let mut text = String::new();
        let packed = File::open(dir.join("0.log.20260103-000000.gz")).unwrap();
        flate2::read::GzDecoder::new(packed).read_to_string(&mut text).unwrap();
        assert_eq!(text, "last words");
        fs::remove_dir_all(dir).unwrap();
    }
}
