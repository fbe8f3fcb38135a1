//! Test helpers that run external tools, and that search this process's memory for leftover keys.
#![expect(clippy::disallowed_methods, reason = "a test may block")]

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use procfs::process::{MMPermissions, Process};

use crate::Secret;

const PAGE: usize = 4096;

/// Runs a script in `directory`, and returns its output.
pub(crate) fn shell(directory: &Path, script: &str) -> Vec<u8> {
    let script = format!("PATH=$PATH:/usr/sbin:/usr/libexec; {script}");
    let output = Command::new("sh").args(["-ec", &script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// A part of a secret to search memory for. Its bits are inverted, so that the search does not find this copy.
pub(crate) struct Needle(Vec<u8>);

impl Needle {
    /// Takes bytes 16 to 32 of the secret. It skips the first 16, which the allocator overwrites in a freed block
    /// anyway.
    pub(crate) fn of(secret: &[u8]) -> Needle {
        Needle(secret[16..32].iter().map(|byte| !byte).collect())
    }

    pub(crate) fn is_in(&self, bytes: &[u8]) -> bool {
        // Testing the first byte separately only makes the search faster.
        let first = !self.0[0];
        let is_match = |window: &[u8]| window.iter().zip(&self.0).all(|(byte, inverted)| *byte == !inverted);
        bytes.windows(self.0.len()).any(|window| window[0] == first && is_match(window))
    }

    /// Searches the heap and all stacks.
    pub(crate) fn is_in_memory(&self) -> bool {
        // Run one search at a time, because another search's buffer may hold a copy of the page that had the secret.
        static SEARCHING: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _guard = SEARCHING.lock().unwrap();
        let memory = File::open("/proc/self/mem").unwrap();
        let mut page = Secret::zeroed(PAGE);
        let maps = Process::myself().unwrap().maps().unwrap();
        let writable = MMPermissions::READ | MMPermissions::WRITE | MMPermissions::PRIVATE;
        let ranges = maps.into_iter().filter(|map| map.perms == writable).map(|map| map.address);
        let mut addresses = ranges.flat_map(|(start, end)| (start..end).step_by(PAGE));
        addresses.any(|at| memory.read_exact_at(&mut page, at).is_ok() && *page != [0; PAGE] && self.is_in(&page))
    }
}
