//! Memory usage of processes.
#![allow(unsafe_code)]

use crate::{Error, Result};
use std::path::{Path, PathBuf};

/// Resident memory of a process in bytes (proc(5), `smaps_rollup`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Resident {
    /// All mapped pages that are in memory, including shared ones.
    pub rss: u64,
    /// The same with each shared page divided by the number of its users, so that the sum over all processes counts
    /// every page once.
    pub pss: u64,
    /// Pages that are not shared, which are freed when the process exits.
    pub private: u64,
}

/// Reads the resident memory of a process. Kernel threads have none.
///
/// # Errors
/// The process does not exist, or reading is not permitted.
pub fn resident(pid: i32) -> Result<Resident> {
    let path = PathBuf::from(format!("/proc/{pid}/smaps_rollup"));
    let text = std::fs::read_to_string(&path).map_err(|e| Error::at("read", &path, e))?;
    Ok(parse_rollup(&text))
}

/// Parses lines such as `Private_Dirty:   1234 kB`. The first line is the address range.
fn parse_rollup(text: &str) -> Resident {
    let sum = |names: &[&str]| -> u64 {
        let lines = text.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| names.contains(name));
        lines.filter_map(|(_, rest)| rest.split_ascii_whitespace().next()?.parse::<u64>().ok()).sum::<u64>() * 1024
    };
    Resident { rss: sum(&["Rss"]), pss: sum(&["Pss"]), private: sum(&["Private_Clean", "Private_Dirty"]) }
}

/// Unmaps the code and constants of this program and its libraries. The kernel maps pages again when they are used, so
/// code that was only needed at startup no longer counts as memory of this process and can be reclaimed. The pages are
/// never written, so their content remains in the files (madvise(2), `MADV_DONTNEED`); only a debugger's breakpoints
/// are lost.
///
/// # Errors
/// The list of mappings cannot be read.
pub fn release_code_pages() -> Result<()> {
    let path = Path::new("/proc/self/maps");
    let maps = std::fs::read_to_string(path).map_err(|e| Error::at("read", path, e))?;
    for (start, end) in maps.lines().filter_map(unwritten) {
        // SAFETY: the range is a private file mapping that was never written, so it contains only what the file
        // contains. The file of a running program cannot be changed (ETXTBSY), and changes to a library's file would be
        // visible anyway.
        unsafe { libc::madvise(start as *mut libc::c_void, end - start, libc::MADV_DONTNEED) };
    }
    Ok(())
}

/// Parses a line of /proc/self/maps (proc(5)). Returns the start and end address if it is a file mapping that was never
/// writable: code, or the beginning of a file. Other read-only mappings may contain pointers that the loader has
/// relocated.
fn unwritten(line: &str) -> Option<(usize, usize)> {
    let mut words = line.split_ascii_whitespace();
    let (range, rights, offset) = (words.next()?, words.next()?, words.next()?);
    let file = words.nth(2)?;
    let begins = rights == "r--p" && offset.bytes().all(|digit| digit == b'0');
    if !file.starts_with('/') || !(begins || rights == "r-xp") {
        return None;
    }
    let (start, end) = range.split_once('-')?;
    Some((usize::from_str_radix(start, 16).ok()?, usize::from_str_radix(end, 16).ok()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn process_survives_dropping_code_pages() {
        let maps = "10-20 r--p 00000000 08:01 7 /bin/x\n20-40 r-xp 00001000 08:01 7 /bin/x\n40-50 r--p 00003000 08:01 7 /bin/x\n\
                    50-60 rw-p 00004000 08:01 7 /bin/x\n60-70 rw-p 00000000 00:00 0 \n80-90 r-xp 00000000 00:00 0 [vdso]\n\
                    a0-b0 r--p 00000000 00:00 0 \nb0-c0 r-xp 00001000 08:01 9 /lib/a b";
        let found: Vec<_> = maps.lines().filter_map(super::unwritten).collect();
        assert_eq!(found, [(0x10, 0x20), (0x20, 0x40), (0xb0, 0xc0)]);
        let own = || super::resident(i32::try_from(std::process::id()).unwrap()).unwrap().rss;
        let before = own();
        super::release_code_pages().unwrap();
        assert!(own() < before, "{before}");
    }

    #[test]
    fn own_memory_is_plausible() {
        let text = "55-7f ---p 00000000 00:00 0 [rollup]\nRss: 300 kB\nPss:  200 kB\nPss_Anon: 9 kB\nPrivate_Clean: 1 kB\nPrivate_Dirty: 2 kB\n";
        let want = super::Resident { rss: 300 << 10, pss: 200 << 10, private: 3 << 10 };
        assert_eq!(super::parse_rollup(text), want);
        let own = super::resident(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(own.rss > 100 * 1024 && own.rss < 10 << 30 && own.pss <= own.rss && own.private <= own.pss, "{own:?}");
    }
}
