//! The root file system: an image file inside the initramfs, mounted read-only through a loop device and entered.
//!
//! The initramfs cannot serve as the root: runc's pivot_root fails on it, and it is writable.

use crate::step::{Error, Outcome};
use linux::mount::{self, MsFlags};
use std::ffi::CString;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The image; it exists only in the initramfs.
const IMAGE: &str = "/root.img";
const NEW_ROOT: &str = "/newroot";
const INIT: &str = "/sbin/init";

/// True before the root file system is entered.
pub fn in_initramfs() -> bool {
    Path::new(IMAGE).exists()
}

/// Mounts the image read-only at [`NEW_ROOT`].
pub fn mount_image() -> Outcome {
    let fstype = file_system(Path::new(IMAGE))?;
    // No direct I/O: initramfs files exist only in the page cache.
    let device = linux::loopdev::attach_read_only(Path::new(IMAGE), false)?;
    let path = device.path.display().to_string();
    mount::mount_dir(&path, Path::new(NEW_ROOT), fstype, MsFlags::MS_RDONLY | MsFlags::MS_NODEV, None)?;
    Ok(format!("{fstype} on {path}"))
}

/// Moves the kernel file systems to the new root, frees the initramfs, and executes the node's init. `last` runs just
/// before the exec. Returns only on error.
pub fn enter(last: impl FnOnce()) -> Error {
    let go = || -> Result<(), Error> {
        for dir in ["dev", "proc", "sys", "run"] {
            mount::move_mount(&Path::new("/").join(dir), &Path::new(NEW_ROOT).join(dir))?;
        }
        // The loop device keeps the unlinked image alive, and modules and microcode are already loaded.
        let _ = std::fs::remove_dir_all("/usr");
        let _ = std::fs::remove_dir_all("/kernel");
        let _ = std::fs::remove_file(IMAGE);
        mount::switch_root(Path::new(NEW_ROOT))?;
        last();
        let program = CString::new(INIT).map_err(|e| Error::Other(e.to_string()))?;
        let argv = [program.clone()];
        nix::unistd::execv(&program, &argv).map_err(|e| Error::Other(format!("execute {INIT}: {e}")))?;
        Ok(())
    };
    go().err().unwrap_or_else(|| Error::Other("exec returned unexpectedly".to_owned()))
}

/// Detects the file system type of an image by its magic number.
fn file_system(path: &Path) -> Result<&'static str, Error> {
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(2048).read_to_end(&mut head));
    read.map_err(|e| Error::Other(format!("{}: {e}", path.display())))?;
    by_magic(&head).ok_or_else(|| Error::Other(format!("{} is neither EROFS nor squashfs", path.display())))
}

fn by_magic(head: &[u8]) -> Option<&'static str> {
    if head.starts_with(b"hsqs") {
        Some("squashfs")
    } else if head.get(1024..1028) == Some(&0xE0F5_E1E2_u32.to_le_bytes()) {
        Some("erofs")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn magic_numbers() {
        let mut erofs = vec![0; 1024];
        erofs.extend_from_slice(&[0xE2, 0xE1, 0xF5, 0xE0]);
        assert_eq!(super::by_magic(&erofs), Some("erofs"));
        assert_eq!(super::by_magic(b"hsqs and more"), Some("squashfs"));
        assert_eq!(super::by_magic(b"hs"), None);
    }
}
