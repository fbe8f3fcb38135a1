//! Reads sysfs with few system calls, and takes its paths apart.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::str::FromStr;

use nix::dir::Dir;
use nix::fcntl::{self, OFlag};
use nix::sys::stat::Mode;

const FOLDER: OFlag = OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);
const READ: OFlag = OFlag::O_RDONLY.union(OFlag::O_CLOEXEC);

/// An open directory. It stays bound to its device: after a removal all reads fail, even if another device has taken
/// the address.
pub(crate) struct Folder(OwnedFd);

/// A device in the list of a bus or a class.
pub(crate) struct DeviceLink {
    pub name: String,
    /// Relative to `sys`, such as `devices/pci0000:00/0000:00:03.0/virtio2/net/eth0`.
    pub path: String,
}

impl Folder {
    pub fn open(path: &Path) -> io::Result<Folder> {
        Ok(Folder(fcntl::open(path, FOLDER, Mode::empty())?))
    }

    pub fn folder(&self, path: &str) -> Option<Folder> {
        fcntl::openat(&self.0, path, FOLDER, Mode::empty()).ok().map(Folder)
    }

    /// Reads an attribute without the space around it. Missing, unreadable and empty ones are all `None`.
    pub fn text(&self, path: &str) -> Option<String> {
        let file = fcntl::openat(&self.0, path, READ, Mode::empty()).ok()?;
        // The first read of an attribute returns all of it.
        let mut buffer = [0; 1024];
        let length = nix::unistd::read(&file, &mut buffer).ok()?;
        let text = String::from_utf8_lossy(&buffer[..length]);
        Some(text.trim()).filter(|text| !text.is_empty()).map(str::to_owned)
    }

    /// Reads a string that the device supplies, and sanitizes it for printing.
    pub fn printable(&self, path: &str) -> Option<String> {
        Some(self.text(path)?.chars().filter(|c| !c.is_control()).take(128).collect())
    }

    pub fn number<T: FromStr>(&self, path: &str) -> Option<T> {
        self.text(path)?.parse().ok()
    }

    pub fn link(&self, path: &str) -> Option<String> {
        read_link(&self.0, path)
    }

    /// Lists the names in a directory; a missing one has none.
    pub fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let directory = match Dir::openat(&self.0, path, READ | OFlag::O_DIRECTORY, Mode::empty()) {
            Err(nix::Error::ENOENT) => return Ok(Vec::new()),
            opened => opened?,
        };
        let mut names = Vec::new();
        for entry in directory {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != "." && name != ".." {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Follows the links in a directory such as `class/net`, in the order of their names.
    pub fn members(&self, path: &str) -> io::Result<Vec<DeviceLink>> {
        let mut names = self.list(path)?;
        if names.is_empty() {
            return Ok(Vec::new());
        }
        names.sort_unstable();
        let list = fcntl::openat(&self.0, path, FOLDER, Mode::empty())?;
        let member = |name: String| {
            let path = read_link(&list, &name)?.trim_start_matches("../").to_owned();
            Some(DeviceLink { name, path })
        };
        Ok(names.into_iter().filter_map(member).collect())
    }
}

fn read_link(folder: impl AsFd, path: &str) -> Option<String> {
    fcntl::readlinkat(folder, path).ok()?.into_string().ok()
}

/// Reads a table of procfs; the error names the file.
pub(crate) fn table(root: &Path, path: &str) -> io::Result<String> {
    let bytes = std::fs::read(root.join(path)).map_err(|e| io::Error::new(e.kind(), format!("/{path}: {e}")))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// As [`table`], for one that a kernel without the feature lacks.
pub(crate) fn optional_table(root: &Path, path: &str) -> io::Result<String> {
    match table(root, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read,
    }
}

/// Reads the first paragraph of /proc/cpuinfo, which has one for each of perhaps hundreds of processors.
pub(crate) fn first_processor(root: &Path) -> String {
    let Ok(file) = File::open(root.join("proc/cpuinfo")) else { return String::new() };
    let lines = BufReader::new(file).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join("\n")
}

/// Finds a value in the lines `KEY=VALUE` of a file `uevent`.
pub(crate) fn variable<'a>(uevent: &'a str, key: &str) -> Option<&'a str> {
    uevent.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

pub(crate) fn basename(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Recognizes `0000:01:00.0`. Behind Intel's VMD, the domain has five digits.
pub(crate) fn is_pci_address(name: &str) -> bool {
    let is_hex = |digits: &[u8]| digits.iter().all(u8::is_ascii_hexdigit);
    matches!(name.as_bytes(), [domain @ .., b':', b1, b2, b':', d1, d2, b'.', function]
        if (4..=8).contains(&domain.len()) && is_hex(domain) && is_hex(&[*b1, *b2, *d1, *d2, *function]))
}

/// Recognizes `2-1.4`, but neither its interface `2-1.4:1.0` nor the I²C device `2-0050`.
pub(crate) fn is_usb_address(name: &str) -> bool {
    let is_number = |text: &str| !text.starts_with(['0', '+']) && text.parse::<u8>().is_ok();
    name.split_once('-').is_some_and(|(bus, ports)| is_number(bus) && ports.split('.').all(is_number))
}

/// Returns the address of the PCI function or USB device that is nearest to the end of a path.
pub(crate) fn owner(path: &str) -> Option<&str> {
    // A pod chooses the name with which an interface comes back, and it may look like an address.
    let is_interface = path.rsplit('/').nth(1) == Some("net");
    path.rsplit('/').skip(usize::from(is_interface)).find(|part| is_pci_address(part) || is_usb_address(part))
}

/// Lists the root complexes and PCI functions above the device at a path.
pub(crate) fn bridges(path: &str) -> Vec<String> {
    let above = path.rsplit_once('/').map_or("", |(above, _)| above);
    let is_root_complex = |part: &str| part.starts_with("pci") && part.contains(':');
    above.split('/').filter(|part| is_root_complex(part) || is_pci_address(part)).map(str::to_owned).collect()
}
