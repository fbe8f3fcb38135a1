//! Creates network namespaces and runs code in them.

use crate::{Error, Result, mount};
use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::{File, OpenOptions};
use std::path::Path;

/// Runs `f` in the network namespace at `path`, on a new thread, and returns its result.
///
/// Only the new thread enters the namespace, so the caller's threads are not affected. Sockets that `f` opens and
/// returns remain in the namespace at `path`. Mounts, including /sys, remain the caller's.
///
/// # Errors
/// ENOENT if `path` is missing. From setns(2), EINVAL if it is not a network namespace and EPERM without CAP_SYS_ADMIN.
/// `f` has not run in these cases.
pub fn run_in<T: Send>(path: &Path, f: impl FnOnce() -> T + Send) -> Result<T> {
    let namespace = File::open(path).map_err(|e| Error::at("open", path, e))?;
    on_thread(move || {
        setns(&namespace, CloneFlags::CLONE_NEWNET).map_err(|e| Error::at("setns", path, e))?;
        Ok(f())
    })
}

/// Creates a network namespace and bind-mounts it to a new file at `path`, as CNI runtimes do.
///
/// # Errors
/// EEXIST if `path` exists, EPERM without CAP_SYS_ADMIN. The new file is removed after a failure.
pub fn create(path: &Path) -> Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(|e| Error::at("mkdir", parent, e))?;
    }
    OpenOptions::new().write(true).create_new(true).open(path).map_err(|e| Error::at("create", path, e))?;
    let made = on_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|e| Error::new("unshare", "network namespace", e))?;
        mount::mount(Some("/proc/thread-self/ns/net"), path, None, MsFlags::MS_BIND, None)
    });
    if made.is_err() {
        let _ = std::fs::remove_file(path);
    }
    made
}

/// Removes a namespace that [`create`] made. The kernel frees the namespace once no process or socket uses it.
///
/// # Errors
/// ENOENT if `path` is missing. A file with nothing mounted on it is removed too.
pub fn remove(path: &Path) -> Result<()> {
    let detach = true;
    // EINVAL means that nothing is mounted on the file.
    mount::unmount(path, detach).or_else(|e| if e.is(Errno::EINVAL) { Ok(()) } else { Err(e) })?;
    std::fs::remove_file(path).map_err(|e| Error::at("remove", path, e))
}

fn on_thread<T: Send>(f: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let worker = std::thread::Builder::new()
            .name("netns".into())
            .spawn_scoped(scope, f)
            .map_err(|e| Error::new("spawn", "namespace thread", e))?;
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn caller_namespace_is_unchanged() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root");
        let own = std::fs::read_link("/proc/thread-self/ns/net").unwrap();
        let path = std::env::temp_dir().join(format!("corten-netns-{}", std::process::id()));
        create(&path).unwrap();
        let inside = run_in(&path, || std::fs::read_link("/proc/thread-self/ns/net").unwrap()).unwrap();
        remove(&path).unwrap();
        assert_ne!(own, inside);
        assert_eq!(own, std::fs::read_link("/proc/thread-self/ns/net").unwrap());
        assert!(!path.exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn an_unmounted_file_is_removed() {
        let path = std::env::temp_dir().join(format!("corten-netns-unmounted-{}", std::process::id()));
        File::create(&path).unwrap();
        remove(&path).unwrap();
        assert!(!path.exists());
    }
}
