//! Bounds what the kubelet makes of a pod. References let a small pod repeat a large value without end. Pure.

use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Debug, thiserror::Error)]
#[error("{what} would take more than {mebibytes} MiB")]
pub struct TooLarge {
    what: &'static str,
    mebibytes: usize,
}

#[derive(Debug)]
pub struct Allowance {
    what: &'static str,
    mebibytes: usize,
    /// The bytes that an item takes besides its content.
    overhead: usize,
    used: AtomicUsize,
}

impl Allowance {
    /// For an environment or a command line. With the usual stack, execve(2) takes half as much.
    pub fn for_process(what: &'static str) -> Self {
        Allowance { what, mebibytes: 4, overhead: 64, used: AtomicUsize::new(0) }
    }

    /// For the generated volumes of one pod. A file takes at least a page.
    pub fn for_volumes() -> Self {
        let what = "the pod's ConfigMap, Secret, downward API and projected volumes";
        Allowance { what, mebibytes: 16, overhead: 4096, used: AtomicUsize::new(0) }
    }

    /// Counts an item of this size.
    pub fn take(&self, bytes: usize) -> Result<(), TooLarge> {
        let size = bytes + self.overhead;
        if self.used.fetch_add(size, Ordering::Relaxed) + size > self.mebibytes << 20 {
            return Err(TooLarge { what: self.what, mebibytes: self.mebibytes });
        }
        Ok(())
    }
}
