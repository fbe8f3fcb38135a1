//! The usage of memory and swap, from /proc/meminfo (proc_meminfo(5)).

use std::io;

use machine_api::v1::MemoryResponse;

const MEMINFO: &str = "/proc/meminfo";

pub(crate) fn read() -> io::Result<MemoryResponse> {
    parse(&std::fs::read_to_string(MEMINFO).map_err(|error| io::Error::other(format!("{MEMINFO}: {error}")))?)
}

fn parse(text: &str) -> io::Result<MemoryResponse> {
    let bytes = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.strip_suffix(" kB"));
        let kibibytes = value.and_then(|value| value.trim().parse::<u64>().ok());
        kibibytes.map(|number| number * 1024).ok_or_else(|| io::Error::other(format!("{MEMINFO} lacks {name}")))
    };
    Ok(MemoryResponse {
        total_bytes: bytes("MemTotal")?,
        free_bytes: bytes("MemFree")?,
        available_bytes: bytes("MemAvailable")?,
        cache_bytes: bytes("Buffers")? + bytes("Cached")? + bytes("SReclaimable")?,
        shared_bytes: bytes("Shmem")?,
        swap_total_bytes: bytes("SwapTotal")?,
        swap_free_bytes: bytes("SwapFree")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "MemTotal:     1000 kB\nMemFree:  200 kB\nMemAvailable: 600 kB\nBuffers: 10 kB\n\
        SwapCached: 7 kB\nCached: 300 kB\nSwapTotal: 50 kB\nSwapFree: 40 kB\nShmemHugePages: 9 kB\nShmem: 5 kB\n\
        SReclaimable: 20 kB\nHugePages_Total: 0\n";

    #[test]
    fn fields_are_found_by_their_whole_names() {
        let m = parse(TEXT).unwrap();
        let found = [m.total_bytes, m.free_bytes, m.available_bytes, m.cache_bytes, m.shared_bytes, m.swap_free_bytes];
        assert_eq!(found, [1000, 200, 600, 330, 5, 40].map(|kibibytes| kibibytes * 1024));
        for (from, to, field) in [("MemFree", "Other", "MemFree"), ("600", "many", "MemAvailable")] {
            assert_eq!(parse(&TEXT.replace(from, to)).unwrap_err().to_string(), format!("/proc/meminfo lacks {field}"));
        }
    }
}
