//! Mount helpers for tmpfs, hugetlbfs, bind mounts and teardown. All of them block.
#![expect(clippy::disallowed_methods, reason = "pods' volumes are set up and torn down on threads of their own")]

use std::io;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use daemon::task;
use linux::mount::{Mounted, is_mount_point, mounted};
use linux::path_fd::PathFd;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// Time to wait for an NFS unmount before forcing it.
const NFS_UNMOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// Mounts a file system that needs no device on `path` unless something is mounted there.
pub fn ensure(path: &Path, fs_type: &str, options: Option<&str>) -> io::Result<()> {
    std::fs::create_dir_all(path)?;
    if is_mount_point(path).map_err(|e| e.source)? {
        return Ok(());
    }
    mount(Some(fs_type), path, Some(fs_type), MsFlags::empty(), options).map_err(io::Error::from)
}

/// Like [`ensure`] for tmpfs, with `noswap` where supported (Linux 6.4).
pub fn ensure_tmpfs(path: &Path, options: &str) -> io::Result<()> {
    match ensure(path, "tmpfs", Some(&format!("{options},noswap"))) {
        Err(error) if error.raw_os_error() == Some(Errno::EINVAL as i32) => ensure(path, "tmpfs", Some(options)),
        other => other,
    }
}

/// Bind-mounts a file or directory on `target`, replacing any mount from an earlier container.
pub fn bind(source: &PathFd, target: &Path, dir: bool) -> io::Result<()> {
    while is_mount_point(target).map_err(|e| e.source)? {
        umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).map_err(io::Error::from)?;
    }
    if dir {
        std::fs::create_dir_all(target)?;
    } else {
        target.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::OpenOptions::new().create(true).append(true).open(target)?;
    }
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(&source.path()), target, None::<&str>, flags, None::<&str>).map_err(io::Error::from)
}

/// Unmounts everything at or below a directory, deepest first. May block on an NFS server.
pub fn unmount_below(dir: &Path) -> io::Result<()> {
    let mut below: Vec<Mounted> =
        mounted().map_err(|e| e.source)?.into_iter().filter(|m| m.target.starts_with(dir)).collect();
    below.sort_by(|a, b| b.target.cmp(&a.target));
    for Mounted { target, fstype, .. } in below {
        if fstype.starts_with("nfs") {
            unmount_share(&target)?;
        } else {
            umount2(&target, MntFlags::UMOUNT_NOFOLLOW).map_err(io::Error::from)?;
        }
    }
    Ok(())
}

/// Unmounts cleanly if the server responds in time; otherwise forces it and loses unflushed writes.
fn unmount_share(target: &Path) -> io::Result<()> {
    let (done, outcome) = mpsc::channel();
    let unmounted = target.to_owned();
    std::thread::spawn(task::isolated_blocking(move || done.send(umount2(&unmounted, MntFlags::UMOUNT_NOFOLLOW))));
    let outcome = outcome.recv_timeout(NFS_UNMOUNT_TIMEOUT).unwrap_or_else(|_| {
        let forced = MntFlags::MNT_FORCE | MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
        match umount2(target, forced) {
            // The regular unmount completed after all.
            Err(Errno::EINVAL) => Ok(()),
            outcome => outcome,
        }
    });
    outcome.map_err(io::Error::from)
}
