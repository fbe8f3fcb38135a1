//! Atomic file replacement: a reader sees either the old or the new content.

#![expect(clippy::disallowed_methods, reason = "syncs only for durable writes, whose callers clippy checks")]

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

/// The options of [`write_atomic`], such as `WriteOptions::PRIVATE.durable()`.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct WriteOptions {
    mode: u32,
    directory_mode: u32,
    durable: bool,
}

impl WriteOptions {
    /// Mode 0644, without waiting for the disk: a power cut can leave the file empty.
    pub const PUBLIC: Self = Self { mode: 0o644, directory_mode: 0o755, durable: false };
    /// Like [`Self::PUBLIC`], with mode 0600.
    pub const PRIVATE: Self = Self { mode: 0o600, ..Self::PUBLIC };

    /// Syncs the file and its directory, so that the new content survives a power cut. Such a write blocks until the
    /// disk has answered, so async code must make it through [`crate::task::blocking`].
    pub const fn durable(self) -> Self {
        Self { durable: true, ..self }
    }

    /// Sets the mode of the directories that have to be created, by default 0755.
    pub const fn directory_mode(self, directory_mode: u32) -> Self {
        Self { directory_mode, ..self }
    }
}

/// Replaces a file by writing `<path>.new` and renaming it. Creates missing directories.
///
/// Only one writer at a time may use a path. If the writer is killed, `<path>.new` remains until the next write.
///
/// # Errors
/// Returns the file system's error, which does not name the path. The file keeps its old content, unless the error is
/// from the last step, the sync of the directory.
pub fn write_atomic(path: &Path, content: &[u8], options: WriteOptions) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let mut file = create(temporary.as_ref(), options)?;
    let replaced = file.write_all(content).and_then(|()| {
        if options.durable {
            file.sync_all()?;
        }
        fs::rename(&temporary, path)
    });
    // Remove the temporary file after a failure, because the cause may be a full disk.
    if let Err(error) = replaced {
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    if options.durable { sync_parent(path) } else { Ok(()) }
}

/// Syncs the directory that contains `path`, which makes the creation, renaming or removal of that entry durable.
///
/// # Errors
/// The directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Creates a new file. An existing file is removed first, because it would keep its mode and could be a symbolic link.
fn create(path: &Path, options: WriteOptions) -> io::Result<File> {
    let open = || File::options().write(true).create_new(true).mode(options.mode).open(path);
    match open() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs::remove_file(path)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => create_directories(parent(path), options)?,
        opened => return opened,
    }
    open()
}

fn create_directories(path: &Path, options: WriteOptions) -> io::Result<()> {
    let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
    DirBuilder::new().recursive(true).mode(options.directory_mode).create(path)?;
    if options.durable {
        // Each new directory is durable only once its parent has been synced.
        for directory in path.ancestors().take(missing) {
            sync_parent(directory)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn an_open_file_keeps_its_content_and_new_directories_get_their_mode() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b/key.pem");
        write_atomic(&path, b"old", WriteOptions::PUBLIC.directory_mode(0o700).durable()).unwrap();
        let reader = File::open(&path).unwrap();
        write_atomic(&path, b"new", WriteOptions::PRIVATE).unwrap();
        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(fs::read(&path).unwrap(), b"new");
        // These are the modes of `key.pem`, `b` and `a`.
        let modes: Vec<u32> = path.ancestors().take(3).map(|path| path.metadata().unwrap().mode() & 0o777).collect();
        assert_eq!(modes, [0o600, 0o700, 0o700]);
    }

    #[test]
    fn a_leftover_link_is_not_followed() {
        let root = tempfile::tempdir().unwrap();
        symlink("other", root.path().join("file.new")).unwrap();
        write_atomic(&root.path().join("file"), b"new", WriteOptions::PUBLIC).unwrap();
        // Only `file` exists. Following the link would have created `other` too.
        assert_eq!(root.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_nothing_behind() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("directory")).unwrap();
        // A file cannot replace a directory, so the rename fails. The temporary file must then be gone.
        write_atomic(&root.path().join("directory"), b"new", WriteOptions::PUBLIC).unwrap_err();
        assert_eq!(root.path().read_dir().unwrap().count(), 1);
    }
}
