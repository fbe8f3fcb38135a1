//! Streams a container log, optionally following it across rotations.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use daemon::fs::{Events, Watcher};
use tokio::sync::mpsc;

use super::Options;
use crate::log_format::{Filter, Formatter, tail_start};
use crate::observed::ContainerState;
use crate::shared::Shared;

const CHUNK: usize = 64 * 1024;

pub struct Reader {
    path: PathBuf,
    /// Shared with the blocking thread that reads the next chunk.
    file: Arc<File>,
    formatter: Formatter,
    rest: Vec<u8>,
    budget: Option<u64>,
}

enum ReadEnd {
    /// Reached the current end of the file.
    End,
    /// Reached `limitBytes`, or the client disconnected.
    Stop,
}

impl Reader {
    /// Opens the log and seeks according to `tailLines`. Blocks.
    pub fn open(path: &str, filter: Filter, options: &Options) -> io::Result<Reader> {
        // Under cri-dockerd the log is a symlink, and a follower must watch the directory of its target.
        let path = std::fs::canonicalize(path)?;
        let mut file = File::open(&path)?;
        if let Some(count) = options.tail_lines {
            seek_tail(&mut file, usize::try_from(count).unwrap_or(usize::MAX))?;
        }
        Ok(Reader {
            path,
            file: Arc::new(file),
            formatter: Formatter::new(filter),
            rest: Vec::new(),
            budget: options.limit_bytes,
        })
    }

    /// Streams to the end of the file or, with `follow`, until the container exits.
    pub async fn run(mut self, shared: Arc<Shared>, id: String, follow: bool, sender: mpsc::Sender<io::Result<Bytes>>) {
        let watch = if follow { self.watch() } else { None };
        let mut events = shared.container_events.subscribe();
        // Read once more after the container exits to get its final output.
        let mut last_pass = watch.is_none();
        loop {
            // Looking for a new file before the read ensures that the last lines of the old one are sent.
            let successor = self.open_successor();
            match self.drain(&sender).await {
                Ok(ReadEnd::Stop) => return,
                Ok(ReadEnd::End) => {}
                Err(error) => {
                    let _ = sender.send(Err(error)).await;
                    return;
                }
            }
            if let Some(successor) = successor {
                self.file = Arc::new(successor);
                continue;
            }
            let Some(watch) = watch.as_ref().filter(|_| !last_pass) else { return };
            tokio::select! {
                () = sender.closed() => return,
                changed = watch.changed() => last_pass = changed.is_err(),
                _ = events.recv() => last_pass = has_ended(&shared, &id).await,
            }
        }
    }

    fn watch(&self) -> Option<Watcher> {
        Watcher::new(self.path.parent()?, Events::Any).ok()
    }

    async fn drain(&mut self, sender: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<ReadEnd> {
        loop {
            let file = Arc::clone(&self.file);
            let chunk = daemon::task::blocking(move || read_chunk(&file)).await?;
            if chunk.is_empty() {
                return Ok(ReadEnd::End);
            }
            self.rest.extend_from_slice(&chunk);
            let Some(end) = self.rest.iter().rposition(|b| *b == b'\n') else { continue };
            let mut out = Vec::new();
            for line in self.rest[..end].split(|b| *b == b'\n') {
                self.formatter.line(line, &mut out);
            }
            self.rest.drain(..=end);
            if let Some(budget) = &mut self.budget {
                out.truncate(usize::try_from(*budget).unwrap_or(usize::MAX));
                *budget -= out.len() as u64;
            }
            let spent = self.budget == Some(0);
            if !out.is_empty() && sender.send(Ok(out.into())).await.is_err() || spent {
                return Ok(ReadEnd::Stop);
            }
        }
    }

    /// Opens the new file if the log has been rotated.
    fn open_successor(&self) -> Option<File> {
        let (new, old) = (std::fs::metadata(&self.path).ok()?, self.file.metadata().ok()?);
        if (new.dev(), new.ino()) == (old.dev(), old.ino()) {
            return None;
        }
        File::open(&self.path).ok()
    }
}

/// Reads up to [`CHUNK`] bytes from the current position. Blocks.
fn read_chunk(mut file: &File) -> io::Result<Vec<u8>> {
    let mut chunk = vec![0; CHUNK];
    let length = file.read(&mut chunk)?;
    chunk.truncate(length);
    Ok(chunk)
}

async fn has_ended(shared: &Shared, id: &str) -> bool {
    !matches!(shared.cri.container_state(id).await, Ok(ContainerState::Running | ContainerState::Created))
}

/// Seeks to the last `count` lines, reading backwards in growing windows.
fn seek_tail(file: &mut File, count: usize) -> io::Result<()> {
    let length = file.metadata()?.len();
    let mut window = CHUNK as u64;
    loop {
        let from = length.saturating_sub(window);
        file.seek(SeekFrom::Start(from))?;
        let mut data = Vec::new();
        Read::by_ref(file).take(length - from).read_to_end(&mut data)?;
        let start = tail_start(&data, count);
        if start > 0 || from == 0 {
            file.seek(SeekFrom::Start(from + start as u64))?;
            return Ok(());
        }
        window = window.saturating_mul(4);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_follower_notices_writes_behind_a_symlink() {
        let [docker, pods] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (file, link) = (docker.path().join("id-json.log"), pods.path().join("0.log"));
        File::create(&file).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let reader = Reader::open(link.to_str().unwrap(), Filter::default(), &Options::default()).unwrap();
        let watch = reader.watch().unwrap();
        std::fs::write(&file, "line").unwrap();
        tokio::time::timeout(std::time::Duration::from_secs(30), watch.changed()).await.unwrap().unwrap();
    }

    #[test]
    fn tails_are_found_from_the_end() {
        let path = std::env::temp_dir().join(format!("kubelet-tail-{}", std::process::id()));
        let text: String = (0..50_000).map(|n| format!("line {n}\n")).collect();
        std::fs::write(&path, text).unwrap();
        let mut file = File::open(&path).unwrap();
        seek_tail(&mut file, 20_000).unwrap();
        let mut rest = String::new();
        file.read_to_string(&mut rest).unwrap();
        assert!(rest.starts_with("line 30000\n"));
        assert_eq!(rest.lines().count(), 20_000);
        std::fs::remove_file(path).unwrap();
    }
}
