//! Reads the size of the machine's memory, and the resident memory of a process.

use crate::{Error, Result};
use std::path::PathBuf;

/// Resident memory of a process in bytes (proc(5), `smaps_rollup`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Resident {
    /// All mapped pages that are in memory, including shared ones.
    pub rss: u64,
    /// Like `rss`, but each shared page is divided by the number of processes that map it, so that the sum over all
    /// processes counts every page once.
    pub pss: u64,
    /// Pages that are not shared, which are freed when the process exits.
    pub private: u64,
    /// Pages without a file behind them, such as heap and stacks. The kernel cannot drop and reread these pages.
    pub anonymous: u64,
}

/// Returns the machine's usable memory in bytes.
///
/// # Errors
/// sysinfo(2) is not permitted.
pub fn total() -> Result<u64> {
    Ok(nix::sys::sysinfo::sysinfo().map_err(|errno| Error::new("sysinfo", "memory", errno))?.ram_total())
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

/// Parses lines such as `Private_Dirty:   1234 kB`. The first line, which has the address range, is ignored.
fn parse_rollup(text: &str) -> Resident {
    let sum = |names: &[&str]| -> u64 {
        let lines = text.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| names.contains(name));
        lines.filter_map(|(_, rest)| rest.split_ascii_whitespace().next()?.parse::<u64>().ok()).sum::<u64>() * 1024
    };
    Resident {
        rss: sum(&["Rss"]),
        pss: sum(&["Pss"]),
        private: sum(&["Private_Clean", "Private_Dirty"]),
        anonymous: sum(&["Anonymous"]),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn own_memory_is_plausible() {
        let text = "55-7f ---p 00000000 00:00 0 [rollup]\nRss: 300 kB\nPss:  200 kB\nPss_Anon: 9 kB\nPrivate_Clean: 1 kB\nPrivate_Dirty: 2 kB\nAnonymous: 10 kB\n";
        let want = super::Resident { rss: 300 << 10, pss: 200 << 10, private: 3 << 10, anonymous: 10 << 10 };
        assert_eq!(super::parse_rollup(text), want);
        let own = super::resident(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(own.rss > 100 * 1024 && own.rss < 10 << 30 && own.pss <= own.rss && own.private <= own.pss, "{own:?}");
    }
}
