//! NVIDIA's GPUs, whose driver comes in a layer and tells sysfs nothing.
//!
//! [`procfs`] reads the kernel module's files and [`layer`] finds the libraries. [`gpu`] prepares each GPU with
//! [`smi`], by the plan of [`mig`].

mod gpu;
mod layer;
mod mig;
mod procfs;
mod program;
mod smi;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use device_api::{Device, Kind, Mig, Problem};

use crate::cdi::Edits;
use gpu::{Gpu, Scan};
use layer::Layer;
use procfs::Driver;

const MODPROBE_DEADLINE: Duration = Duration::from_secs(60);
/// A program that hangs holds up the scans of all devices, so it gets few tries.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(3600));
const REBUILD: &str = "build NVIDIA's layer with the modules and libraries of one version; see docs/hardware/gpus.md";

pub struct Nvidia {
    root: PathBuf,
    mig: Vec<Mig>,
    /// By the name of the device.
    gpus: BTreeMap<String, (Gpu, Retry)>,
    uvm: Retry,
    edits: Arc<Edits>,
    next_scan: Option<Instant>,
}

impl Nvidia {
    /// Looks for `proc`, the layers and `modprobe` below `root`.
    pub fn new(root: &Path, mig: &[Mig]) -> Self {
        Nvidia {
            root: root.to_owned(),
            mig: mig.to_vec(),
            gpus: BTreeMap::new(),
            uvm: Retry::default(),
            edits: Arc::default(),
            next_scan: None,
        }
    }

    /// Completes the GPUs of a scan, and appends their MIG instances. Blocks while it prepares a GPU that is new.
    ///
    /// `is_allocated` is true if the device, a part of it or its parent is allocated.
    pub fn complete(&mut self, devices: &mut Vec<Device>, is_allocated: &dyn Fn(&Device) -> bool) {
        self.complete_at(Instant::now(), devices, is_allocated);
    }

    /// Stands in for `complete` in the first scan, so that other devices need not wait for `nvidia-smi`: keeps the GPUs
    /// from pods, and calls for another scan at once.
    ///
    /// Declines if one of the `allocated` devices is NVIDIA's. It would seem to be gone, and its pods would be told so.
    pub fn postpone<'a>(&mut self, devices: &mut [Device], mut allocated: impl Iterator<Item = &'a Device>) -> bool {
        if allocated.any(is_nvidia_gpu) {
            return false;
        }
        for device in devices.iter_mut().filter(|device| is_nvidia_gpu(device)) {
            device.unavailable = Some("it is being prepared".to_owned());
            self.next_scan = Some(Instant::now());
        }
        true
    }

    /// Returns what a container needs besides `device.nodes`; nothing for other devices.
    pub fn edits(&self, device: &Device) -> Arc<Edits> {
        if is_nvidia_gpu(device) { Arc::clone(&self.edits) } else { Arc::default() }
    }

    /// Returns the time at which something that has failed or was postponed is due.
    pub fn next_scan(&self) -> Option<Instant> {
        self.next_scan
    }

    /// Returns whether the end of an allocation calls for a scan.
    pub fn is_waiting(&self) -> bool {
        self.gpus.values().any(|(gpu, _)| gpu.is_waiting)
    }

    fn complete_at(&mut self, now: Instant, devices: &mut Vec<Device>, is_allocated: &dyn Fn(&Device) -> bool) {
        self.gpus.retain(|name, _| devices.iter().any(|device| device.name == *name && is_nvidia_gpu(device)));
        self.next_scan = None;
        if !devices.iter().any(is_nvidia_gpu) {
            return;
        }
        let (driver, uvm) = self.read_driver(now);
        let layer = driver
            .as_ref()
            .map_err(Clone::clone)
            .and_then(|driver| Layer::find(&self.root, &driver.version).map_err(|error| problem(error, REBUILD)));
        self.edits = Arc::new(layer.as_ref().map(Layer::edits).unwrap_or_default());
        let mut instances = Vec::new();
        for device in devices.iter_mut().filter(|device| is_nvidia_gpu(device)) {
            let (gpu, retry) = self.gpus.entry(device.name.clone()).or_default();
            let mut prepare = || {
                let driver = driver.as_ref().map_err(Clone::clone)?;
                let minor = gpu::describe(device, driver)?;
                // A GPU that has fallen off the bus would only make nvidia-smi hang.
                if let Some(problem) = &device.problem {
                    return Err(problem.clone());
                }
                let scan = Scan { driver, layer: layer.as_ref().map_err(Clone::clone)?, mig: &self.mig, is_allocated };
                retry.run(now, || gpu.prepare(device, minor, &scan)).and(uvm.clone())
            };
            let found = prepare().err();
            device.problem = device.problem.take().or(found);
            instances.extend(gpu.partition(device));
        }
        devices.extend(instances);
        // An attempt that was due and has not been made is no longer needed.
        let retries = self.gpus.values().map(|(_, retry)| retry).chain([&self.uvm]);
        self.next_scan = retries.filter_map(Retry::next_try).filter(|at| *at > now).min();
    }

    /// Also loads `nvidia-uvm` if the layer has not. It has no modalias, and CUDA in a container cannot load it.
    fn read_driver(&mut self, now: Instant) -> (Result<Driver, Problem>, Result<(), Problem>) {
        let unknown = || problem("/proc/driver/nvidia/version names no version", REBUILD);
        let read = || Driver::read(&self.root).ok_or_else(unknown);
        let driver = read();
        if driver.as_ref().map_or(true, Driver::has_uvm) {
            return (driver, Ok(()));
        }
        let loaded = self.uvm.run(now, || {
            let mut modprobe = Command::new(self.root.join("sbin/modprobe"));
            let failed = |error| problem(format!("CUDA needs nvidia-uvm, but {error}"), REBUILD);
            modprobe.arg("nvidia-uvm");
            program::run(modprobe, MODPROBE_DEADLINE).map_err(failed)?;
            read()?.has_uvm().then_some(()).ok_or_else(|| problem("nvidia-uvm is not in /proc/devices", REBUILD))
        });
        (read(), loaded)
    }
}

/// An operation that is retried with back-off. Until the next try, it returns its last failure.
struct Retry {
    backoff: Backoff,
    /// The problem, and the time of the next try.
    failure: Option<(Problem, Instant)>,
}

impl Default for Retry {
    fn default() -> Self {
        Retry { backoff: RETRIES, failure: None }
    }
}

impl Retry {
    fn run(&mut self, now: Instant, work: impl FnOnce() -> Result<(), Problem>) -> Result<(), Problem> {
        if let Some((problem, _)) = self.failure.as_ref().filter(|(_, at)| *at > now) {
            return Err(problem.clone());
        }
        let started = Instant::now();
        let outcome = work();
        match &outcome {
            Ok(()) => *self = Retry::default(),
            Err(problem) => self.failure = Some((problem.clone(), now + started.elapsed() + self.backoff.next_delay())),
        }
        outcome
    }

    fn next_try(&self) -> Option<Instant> {
        self.failure.as_ref().map(|(_, at)| *at)
    }
}

fn is_nvidia_gpu(device: &Device) -> bool {
    device.kind == Kind::Gpu && device.driver.as_deref() == Some("nvidia")
}

fn problem(reason: impl std::fmt::Display, remedy: &str) -> Problem {
    Problem { reason: reason.to_string(), remedy: remedy.to_owned() }
}
