//! Tells which devices a container has been given.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use nix::sys::stat::{major, minor};
use nix::unistd::{AccessFlags, access, getuid};

/// Returns the lines `user UID`, `variable NAME=VALUE` and `node PATH=MAJOR:MINOR`, and last `end`.
pub fn report() -> String {
    let mut lines = vec![format!("user {}", getuid())];
    lines.extend(std::env::vars().map(|(name, value)| format!("variable {name}={value}")));
    add_nodes(Path::new("/dev"), &mut lines);
    lines.join("\n") + "\nend\n"
}

/// Adds the nodes that this process may read and write. `access` asks the device cgroup too, and unlike `open` it
/// does not disturb a device of the host that happens to have a made number.
fn add_nodes(folder: &Path, lines: &mut Vec<String>) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let (Ok(facts), path) = (entry.metadata(), entry.path()) else { continue };
        let is_node = facts.file_type().is_char_device() || facts.file_type().is_block_device();
        if facts.is_dir() {
            add_nodes(&path, lines);
        } else if is_node && access(&path, AccessFlags::R_OK | AccessFlags::W_OK).is_ok() {
            lines.push(format!("node {}={}:{}", path.display(), major(facts.rdev()), minor(facts.rdev())));
        }
    }
}
