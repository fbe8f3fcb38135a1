//! The usage of memory and swap, from /proc/meminfo (proc_meminfo(5)).

use std::io;

use machine_api::v1::MemoryResponse;
use procfs::{FromRead as _, Meminfo};

const MEMINFO: &str = "/proc/meminfo";

pub(crate) fn read() -> io::Result<MemoryResponse> {
    parse(&std::fs::read_to_string(MEMINFO).map_err(|error| io::Error::other(format!("{MEMINFO}: {error}")))?)
}

fn parse(text: &str) -> io::Result<MemoryResponse> {
    let info = Meminfo::from_read(text.as_bytes()).map_err(|error| io::Error::other(format!("{MEMINFO}: {error}")))?;
    let required =
        |name: &str, bytes: Option<u64>| bytes.ok_or_else(|| io::Error::other(format!("{MEMINFO} lacks {name}")));
    Ok(MemoryResponse {
        total_bytes: info.mem_total,
        free_bytes: info.mem_free,
        available_bytes: required("MemAvailable", info.mem_available)?,
        cache_bytes: info.buffers + info.cached + required("SReclaimable", info.s_reclaimable)?,
        shared_bytes: required("Shmem", info.shmem)?,
        swap_total_bytes: info.swap_total,
        swap_free_bytes: info.swap_free,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `SwapCached` and `ShmemHugePages` must not be mistaken for `Cached` and `Shmem`, which come after them.
    const TEXT: &str = "MemTotal:     1000 kB\nMemFree:  200 kB\nMemAvailable: 600 kB\nBuffers: 10 kB\n\
        SwapCached: 7 kB\nCached: 300 kB\nSwapTotal: 50 kB\nSwapFree: 40 kB\nShmemHugePages: 9 kB\nShmem: 5 kB\n\
        SReclaimable: 20 kB\nHugePages_Total: 0\nActive: 1 kB\nInactive: 1 kB\nDirty: 1 kB\nWriteback: 1 kB\n\
        Mapped: 1 kB\nSlab: 1 kB\nCommitted_AS: 1 kB\nVmallocTotal: 1 kB\nVmallocUsed: 1 kB\nVmallocChunk: 0 kB\n";

    #[test]
    fn fields_are_found_by_their_whole_names() {
        let memory = parse(TEXT).unwrap();
        // The cache is the sum of Buffers, Cached and SReclaimable.
        let found = [
            memory.total_bytes,
            memory.free_bytes,
            memory.available_bytes,
            memory.cache_bytes,
            memory.shared_bytes,
            memory.swap_free_bytes,
        ];
        assert_eq!(found, [1000, 200, 600, 330, 5, 40].map(|kibibytes| kibibytes * 1024));
        for field in ["MemAvailable", "SReclaimable"] {
            assert_eq!(
                parse(&TEXT.replace(field, "Other")).unwrap_err().to_string(),
                format!("/proc/meminfo lacks {field}")
            );
        }
        // The parser itself rejects a text without `MemFree`, and a value that is not a number.
        for (from, to) in [("MemFree", "Other"), ("600", "many")] {
            assert!(parse(&TEXT.replace(from, to)).unwrap_err().to_string().starts_with("/proc/meminfo: "));
        }
    }
}
