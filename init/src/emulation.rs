//! Tuning for an emulated processor, requested with the kernel argument `corten.emulated`.
//!
//! QEMU without KVM runs about twenty times slower than its host, and discards its cached address translations at every
//! switch between processes. With the default time slice, refilling them takes much of the processor's time.

use crate::step::{Error, Outcome};
use linux::mount::{self, MsFlags};
use linux::process::Spawn;
use std::path::Path;

const DEBUGFS: &str = "/sys/kernel/debug";
/// Files below [`DEBUGFS`] with their values. The scheduler has no sysctls for these.
const SETTINGS: [(&str, &str); 2] = [("sched/base_slice_ns", "40000000"), ("sched/features", "NO_WAKEUP_PREEMPTION")];

pub fn lengthen_time_slices() -> Outcome {
    let debugfs = Path::new(DEBUGFS);
    mount::mount(Some("debugfs"), debugfs, Some("debugfs"), MsFlags::empty(), None)?;
    let written = SETTINGS.iter().try_for_each(|(file, value)| {
        std::fs::write(debugfs.join(file), value).map_err(|e| Error::Other(format!("{DEBUGFS}/{file}: {e}")))
    });
    mount::unmount(debugfs, false)?;
    written.map(|()| "long time slices".to_owned())
}

/// Runs containerd's initializers in the background, so that QEMU translates them while the disk and the network leave
/// a processor idle. The process is reaped like an orphan.
pub fn warm_up() -> Outcome {
    let argv = ["/usr/bin/containerd", "--version"].map(Into::into).into();
    Spawn { argv, ..Spawn::default() }.start()?;
    Ok("warming up containerd".to_owned())
}
