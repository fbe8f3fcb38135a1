//! Sets up the swap area of `machine.swap` at boot: a file on DATA, or a zram device.
//!
//! A file on DATA is encrypted whenever DATA is, and needs no key of its own. The area does not change until the next
//! boot, because the kubelet divides it among pods when it starts, and because disabling it under load could exhaust
//! the memory.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use disk_layout::{SWAP_FILE, format_size};
use linux::cgroup::Cgroup;
use machine_config::{Module, Swap, SwapKind};

use super::kernel;
use crate::config::Subscription;
use crate::host::files::{self, FileError};
use crate::machine::Machine;

pub(crate) const NAME: &str = "swap";
/// The device that the module `zram` creates when it is loaded, and the attribute with its size in bytes.
const ZRAM_DEVICE: &str = "/dev/zram0";
const ZRAM_SIZE: &str = "/sys/block/zram0/disksize";
/// The share of DATA that a new swap file must leave free. By default, the kubelet evicts pods below 15 %.
const KEEP_FREE_PERCENT: u64 = 20;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the machine shares its host's kernel")]
    SharedKernel,
    #[error("another swap area is in use until the next boot")]
    NeedsReboot,
    #[error("machine.swap.size is too large: DATA has space for {}", format_size(*.room))]
    NoRoom { room: u64 },
    #[error(transparent)]
    Module(#[from] kernel::Error),
    #[error(transparent)]
    System(#[from] linux::Error),
    #[error(transparent)]
    File(#[from] FileError),
}

/// Sets up swap and reports the outcome. The boot waits for that report, so that the kubelet finds the swap area.
pub(super) async fn run(machine: Arc<Machine>, mut updates: Subscription) {
    let wanted = updates.begin().machine.settings.swap;
    let mut problems = Vec::new();
    match (set_up(&machine, wanted).await, wanted) {
        (Ok(()), None) => {}
        (Ok(()), Some(swap)) => machine.stages.done(NAME, format_size(swap.bytes)),
        (Err(error), _) => {
            let line = format!("{NAME}: {error}");
            machine.stages.failed(NAME, error.to_string());
            machine.console_warn(&line);
            problems.push(line);
        }
    }
    updates.report(problems);
    // This acknowledges all later configurations, and never returns.
    updates.changed(|_| false).await;
}

async fn set_up(machine: &Machine, wanted: Option<Swap>) -> Result<(), Error> {
    if !machine.owns_kernel {
        return if wanted.is_some() { Err(Error::SharedKernel) } else { Ok(()) };
    }
    if wanted.is_some_and(|swap| swap.kind == SwapKind::Zram) {
        kernel::load(machine, &Module { name: "zram".to_owned(), parameters: Vec::new() }).await?;
    }
    daemon::task::blocking(move || set_up_blocking(wanted)).await
}

fn set_up_blocking(wanted: Option<Swap>) -> Result<(), Error> {
    // An area is in use already if machined has restarted.
    if let Some(area) = area_in_use() {
        return if wanted == Some(area) { Ok(()) } else { Err(Error::NeedsReboot) };
    }
    if wanted.is_none_or(|swap| swap.kind != SwapKind::File) {
        files::remove(Path::new(SWAP_FILE))?;
    }
    let Some(Swap { kind, bytes }) = wanted else { return Ok(()) };
    // The store must not wait for its pages, and the keys that the services hold must not reach a disk.
    Cgroup::new("system").forbid_swap()?;
    match kind {
        SwapKind::File => {
            let outcome = enable_file(bytes);
            if outcome.is_err() {
                // A file that is not used must not take up space.
                files::remove(Path::new(SWAP_FILE))?;
            }
            outcome
        }
        SwapKind::Zram => {
            // The size can be set only once.
            if zram_bytes() != Some(bytes) {
                fs::write(ZRAM_SIZE, bytes.to_string()).map_err(|error| FileError::new(Path::new(ZRAM_SIZE), error))?;
            }
            Ok(linux::swap::enable(Path::new(ZRAM_DEVICE), bytes)?)
        }
    }
}

fn area_in_use() -> Option<Swap> {
    if linux::swap::is_enabled(Path::new(SWAP_FILE)) {
        Some(Swap { kind: SwapKind::File, bytes: file_bytes() })
    } else if linux::swap::is_enabled(Path::new(ZRAM_DEVICE)) {
        Some(Swap { kind: SwapKind::Zram, bytes: zram_bytes()? })
    } else {
        None
    }
}

fn file_bytes() -> u64 {
    fs::metadata(SWAP_FILE).map_or(0, |metadata| metadata.len())
}

fn zram_bytes() -> Option<u64> {
    fs::read_to_string(ZRAM_SIZE).ok()?.trim().parse().ok()
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn enable_file(bytes: u64) -> Result<(), Error> {
    let path = Path::new(SWAP_FILE);
    let data = nix::sys::statvfs::statvfs("/var").map_err(|errno| linux::Error::new("statvfs", "/var", errno))?;
    let [total, available] = [data.blocks(), data.blocks_available()].map(|blocks| blocks * data.fragment_size());
    let room = max_file_bytes(total, available, file_bytes());
    if bytes > room {
        return Err(Error::NoRoom { room });
    }
    linux::swap::allocate(path, bytes)?;
    Ok(linux::swap::enable(path, bytes)?)
}

/// Returns the largest size for a swap file that now has `existing` bytes. A file may always keep its size, so that a
/// machine does not lose its swap because its disk has filled up.
fn max_file_bytes(total: u64, available: u64, existing: u64) -> u64 {
    existing + available.saturating_sub(total / 100 * KEEP_FREE_PERCENT)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_swap_file_does_not_grow_into_disk_pressure() {
        for (available, existing, expected) in [(900, 0, 700), (150, 0, 0), (500, 100, 400), (0, 100, 100)] {
            assert_eq!(super::max_file_bytes(1000, available, existing), expected, "{available} {existing}");
        }
    }
}
