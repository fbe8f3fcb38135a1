//! Lets several processes build into one directory, while machines boot from the files in it.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::{say, tree};

/// Creates a directory if it is missing, and locks it until the returned file is dropped.
pub fn lock(folder: &Path) -> Result<File> {
    let file = fs::create_dir_all(folder).and_then(|()| File::open(folder));
    let file = file.with_context(|| format!("create {}", folder.display()))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            say(&format!("waiting for another command that uses {}", folder.display()));
            file.lock()?;
        }
        Err(TryLockError::Error(error)) => return Err(error).with_context(|| format!("lock {}", folder.display())),
    }
    Ok(file)
}

/// Exclusive access to an output directory, with a work directory in it that is removed on drop.
///
/// Readers take no lock. Each output is therefore written in the work directory and then renamed into place.
pub struct Staging {
    out: PathBuf,
    pub work: PathBuf,
    _lock: File,
}

impl Staging {
    /// Waits until no other process builds into `out`.
    pub fn begin(out: &Path) -> Result<Staging> {
        let staging = Staging { out: out.to_owned(), work: out.join("work"), _lock: lock(out)? };
        tree::remove(&staging.work)?;
        fs::create_dir(&staging.work).with_context(|| format!("create {}", staging.work.display()))?;
        Ok(staging)
    }

    /// Has `write` create a file or directory, puts that in place of the output `name`, and returns its path.
    pub fn publish(&self, name: &str, write: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
        let (staged, output) = (self.work.join(name), self.out.join(name));
        write(&staged).with_context(|| format!("write {}", staged.display()))?;
        replace(&staged, &output).with_context(|| format!("replace {}", output.display()))?;
        Ok(output)
    }

    /// Like [`Staging::publish`], for a file with this content.
    pub fn publish_bytes(&self, name: &str, content: &[u8]) -> Result<PathBuf> {
        self.publish(name, |file| Ok(fs::write(file, content)?))
    }
}

/// Makes `old` equal to `new`. A file that is in both is never missing or incomplete meanwhile.
fn replace(new: &Path, old: &Path) -> std::io::Result<()> {
    if !(is_directory(new) && is_directory(old)) {
        // rename(2) replaces neither a directory with a file nor the reverse.
        if is_directory(new) != is_directory(old) && old.symlink_metadata().is_ok() {
            remove(old)?;
        }
        return fs::rename(new, old);
    }
    for entry in fs::read_dir(old)? {
        let entry = entry?;
        if new.join(entry.file_name()).symlink_metadata().is_err() {
            remove(&entry.path())?;
        }
    }
    for entry in fs::read_dir(new)? {
        let entry = entry?;
        replace(&entry.path(), &old.join(entry.file_name()))?;
    }
    fs::set_permissions(old, new.metadata()?.permissions())
}

fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

fn remove(path: &Path) -> std::io::Result<()> {
    if is_directory(path) { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // If this fails, the next build removes the directory or reports the error.
        let _ = tree::remove(&self.work);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Tree;

    fn publish(out: &Path, files: &[&str], content: &[u8]) {
        let mut tree = Tree::default();
        for file in files {
            tree.bytes(file, 0o644, content);
        }
        Staging::begin(out).unwrap().publish("root", |folder| tree.write_to(folder)).unwrap();
    }

    #[test]
    fn readers_see_whole_files_while_several_builds_run() {
        let out = tempfile::tempdir().unwrap();
        let content = vec![7; 1 << 20];
        let build = || publish(out.path(), &["boot/kernel"], &content);
        build();
        std::thread::scope(|scope| {
            let builds: Vec<_> = (0..8).map(|_| scope.spawn(build)).collect();
            while !builds.iter().all(|build| build.is_finished()) {
                assert_eq!(fs::read(out.path().join("root/boot/kernel")).unwrap().len(), content.len());
            }
        });
    }

    #[test]
    fn a_directory_keeps_nothing_of_an_earlier_build() {
        let out = tempfile::tempdir().unwrap();
        publish(out.path(), &["gone/file", "was-file", "was-directory/file"], b"old");
        let files = ["was-file/file", "was-directory"];
        publish(out.path(), &files, b"new");
        assert!(!out.path().join("root/gone").exists() && !out.path().join("work").exists());
        for file in files {
            assert_eq!(fs::read(out.path().join("root").join(file)).unwrap(), b"new");
        }
    }
}
