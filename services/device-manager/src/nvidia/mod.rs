//! PLACEHOLDER with the interface; helper `nvidia` replaces this file.

use std::path::Path;
use std::sync::Arc;

use device_api::{Device, Mig};

use crate::cdi::Edits;

pub struct Nvidia;

impl Nvidia {
    /// `root` is --host-root; look for layers below it too (`run/corten/layers/*`).
    pub fn new(_root: &Path, _mig: &[Mig]) -> Self {
        Nvidia
    }

    /// Runs after every scan, on a blocking thread. Completes `devices` (nodes, serial, problem) and appends MIG
    /// instances (name of at most 50 characters, `parent`, `profile`). `used_by_machine` keeps a GPU from being offered
    /// whole. `is_held` is true if the device, a part of it or its parent is allocated.
    pub fn complete(&mut self, _devices: &mut Vec<Device>, _is_held: &dyn Fn(&Device) -> bool) {}

    /// Returns what a container needs besides `device.nodes`; nothing for other devices.
    pub fn edits(&self, _device: &Device) -> Arc<Edits> {
        Arc::default()
    }
}
