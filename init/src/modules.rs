//! Kernel module loading. The image lists the module files in dependency order.
//!
//! Drivers are loaded first, because the next steps look for disks and network interfaces. Modules that only pods and
//! services need (netfilter, overlay) are loaded by a background thread: verifying thirty signatures takes a second on
//! an emulated CPU. Rarely needed modules (a board's `requested` list) are loaded on demand: `/sbin/modprobe` is this
//! program under another name.

use crate::step::{Error, Outcome};
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::JoinHandle;

const MODULES_DIR: &str = "/usr/lib/modules/corten";

/// Loads the modules of the named list, which has one file name per line.
pub fn load(list: &str) -> Outcome {
    let text = read(list)?;
    load_all(text.lines().filter(|line| !line.is_empty()))
}

fn read(list: &str) -> Result<String, Error> {
    let list = Path::new(MODULES_DIR).join(list);
    std::fs::read_to_string(&list).map_err(|e| Error::Other(format!("{}: {e}", list.display())))
}

fn load_all<'a>(names: impl Iterator<Item = &'a str>) -> Outcome {
    let names: Vec<&str> = names.collect();
    // Continue after a failure, since a module's hardware may simply be absent.
    let failures: Vec<String> = names
        .iter()
        .filter_map(|name| linux::module::load(&Path::new(MODULES_DIR).join(name)).err())
        .map(|e| e.to_string())
        .collect();
    if failures.is_empty() {
        Ok(format!("{} loaded", names.len()))
    } else {
        Err(Error::Other(format!("{} of {}: {}", failures.len(), names.len(), failures.join("; "))))
    }
}

/// Loads the requested module if this process was started as `/sbin/modprobe -q -- NAME`; returns `None` otherwise.
pub fn requested() -> Option<Outcome> {
    let mut arguments = std::env::args();
    arguments.next().filter(|program| program.ends_with("modprobe"))?;
    let name = arguments.next_back().unwrap_or_default();
    Some(read("requested").and_then(|list| match files(&list, &name) {
        Some(files) => load_all(files),
        None => Err(Error::Other(format!("module {name} is not in this image"))),
    }))
}

/// Looks up an alias in the `requested` list, whose lines are `ALIAS FILE...`.
fn files<'a>(list: &'a str, name: &str) -> Option<impl Iterator<Item = &'a str>> {
    list.lines().map(|line| line.split(' ')).find_map(|mut words| (words.next() == Some(name)).then_some(words))
}

/// The background thread that loads the `node` list.
pub struct Loader {
    thread: JoinHandle<Outcome>,
    /// Reaches EOF when the thread has finished.
    done: UnixStream,
}

pub fn load_in_background() -> Result<Loader, Error> {
    let failed = |e: std::io::Error| Error::Other(format!("loader thread: {e}"));
    let (done, held) = UnixStream::pair().map_err(failed)?;
    let work = move || {
        let outcome = load("node");
        drop(held);
        outcome
    };
    let thread = std::thread::Builder::new().name("modules".to_owned()).spawn(work).map_err(failed)?;
    Ok(Loader { thread, done })
}

impl Loader {
    /// Joins the thread and returns its result.
    pub fn finish(mut self) -> Outcome {
        let _ = self.done.read(&mut [0]);
        self.thread.join().unwrap_or_else(|_| Err(Error::Other("the loader thread panicked".to_owned())))
    }
}

impl AsFd for Loader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.done.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::files;

    #[test]
    fn requests_match_by_full_name() {
        let list = "fs-nfs sunrpc.ko nfs.ko\nfs-nfs4 nfsv4.ko\n";
        let found = |name: &str| files(list, name).map(|files| files.collect::<Vec<_>>());
        assert_eq!(found("fs-nfs"), Some(vec!["sunrpc.ko", "nfs.ko"]));
        assert_eq!(found("fs-nfs4"), Some(vec!["nfsv4.ko"]));
        assert_eq!(found("fs"), None);
    }
}
