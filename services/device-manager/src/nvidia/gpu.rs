//! One GPU: its description, its division into MIG instances, and the devices that those become.

use device_api::{Device, Mig, Problem};
use tracing::info;

use super::layer::Layer;
use super::mig::{self, Instance, Layout, Mode};
use super::problem;
use super::procfs::{Capabilities, Driver};
use super::smi::{self, Smi};

const DIVIDED: &str = "it is divided into MIG instances";
const WAITING: &str = "its MIG instances change once no pod uses the GPU";
const CHECK_LOG: &str = "look for NVRM in the kernel's log; the layer must have the GSP firmware of its version";
const CHECK_PROFILES: &str = "check that the profiles in machine.devices.mig exist on this GPU and fit together";

/// The inputs that all GPUs share in one scan.
pub struct Scan<'a> {
    pub driver: &'a Driver,
    pub layer: &'a Layer,
    pub mig: &'a [Mig],
    pub is_allocated: &'a dyn Fn(&Device) -> bool,
}

/// The cached output of `nvidia-smi`, which is too slow to run in every scan.
#[derive(Default)]
pub struct Gpu {
    layout: Layout,
    bytes: Option<u64>,
    /// The instances in `/proc` at the time of the answers; `None` if those are out of date.
    seen: Option<Capabilities>,
    /// The layout is to change, but a pod has the GPU or a part of it.
    pub is_waiting: bool,
}

/// Adds what the kernel module tells about a GPU, and returns its minor number.
pub fn describe(device: &mut Device, driver: &Driver) -> Result<u32, Problem> {
    let unlisted = || problem("NVIDIA's driver does not list it", CHECK_LOG);
    let information = driver.information(&device.address).ok_or_else(unlisted)?;
    device.driver_version = Some(driver.version.clone());
    device.serial = information.uuid;
    device.firmware = information.video_bios;
    if let Some(model) = information.model {
        device.product_name = model;
    }
    device.nodes.retain(|node| !node.path.starts_with("/dev/nvidia"));
    device.nodes.extend(driver.nodes(information.minor));
    if information.is_excluded {
        return Err(problem("NVIDIA's driver excludes it", "take it out of the module's parameter NVreg_ExcludedGpus"));
    }
    Ok(information.minor)
}

impl Gpu {
    /// Initializes the GPU and gives it the configured instances. Runs no program if that has been done.
    pub fn prepare(&mut self, device: &mut Device, minor: u32, scan: &Scan<'_>) -> Result<(), Problem> {
        let address = device.address.clone();
        let present = scan.driver.capabilities(minor);
        let Some((program, libraries)) = scan.layer.smi() else {
            let is_whole = present.is_empty() && wanted(scan.mig, device)?.is_empty();
            let lacking = || problem("MIG needs nvidia-smi", "add the package nvidia-smi to NVIDIA's layer");
            return is_whole.then_some(()).ok_or_else(lacking);
        };
        let smi = Smi { program, libraries, address: &address };
        if self.seen != Some(present) {
            let inspected = smi.enable_persistence().and_then(|()| self.inspect(&smi, scan.driver, minor));
            inspected.map_err(|error| problem(error, CHECK_LOG))?;
            // Only now is its UUID certain to be known.
            describe(device, scan.driver)?;
        }
        let wanted = wanted(scan.mig, device)?;
        if self.layout.mode == Mode::Unsupported && !wanted.is_empty() {
            return Err(problem("it does not support MIG", "leave it out of the selectors in machine.devices.mig"));
        }
        let steps = mig::plan(&self.layout, wanted);
        self.is_waiting = !steps.is_empty() && self.is_in_use(device, scan.is_allocated);
        if steps.is_empty() || self.is_waiting {
            return Ok(());
        }
        info!(device = device.name, ?steps, "changing MIG instances");
        (self.seen, self.layout.instances) = (None, Vec::new());
        let changed = steps.iter().try_for_each(|step| smi.perform(step));
        changed.and_then(|()| self.inspect(&smi, scan.driver, minor)).map_err(|error| match error {
            smi::Error::Pending => problem(error, "reboot the machine"),
            _ => problem(error, CHECK_PROFILES),
        })?;
        let is_done = mig::plan(&self.layout, wanted).is_empty();
        is_done.then_some(()).ok_or_else(|| problem("its MIG instances are not those asked for", CHECK_PROFILES))
    }

    /// Completes the device, and returns one for each instance. They share its problem.
    pub fn partition(&self, device: &mut Device) -> Vec<Device> {
        // A GPU that waits for a new layout gets no new allocations, so it drains and stays free during the change.
        let waiting = self.is_waiting.then_some(WAITING);
        let part = |instance| Device { unavailable: waiting.map(str::to_owned), ..part(device, instance) };
        let parts = self.layout.instances.iter().filter(|instance| !instance.nodes.is_empty()).map(part).collect();
        device.unavailable = waiting.or((self.layout.mode == Mode::Enabled).then_some(DIVIDED)).map(str::to_owned);
        device.bytes = self.bytes;
        parts
    }

    fn inspect(&mut self, smi: &Smi<'_>, driver: &Driver, minor: u32) -> Result<(), smi::Error> {
        let (mode, bytes) = smi.query()?;
        let listed = if mode == Mode::Enabled { smi.instances()? } else { Vec::new() };
        let seen = driver.capabilities(minor);
        let instance = |(id, profile)| Instance { id, profile, nodes: seen.get(&id).cloned().unwrap_or_default() };
        let layout = Layout { mode, instances: listed.into_iter().map(instance).collect() };
        *self = Gpu { layout, bytes, seen: Some(seen), is_waiting: false };
        Ok(())
    }

    /// Ignores allocations of instances that do not exist: after a reboot, their pods wait for them to be created
    /// again.
    fn is_in_use(&self, device: &Device, is_allocated: &dyn Fn(&Device) -> bool) -> bool {
        // A partition without a name conflicts only with an allocation of the whole GPU.
        let unnamed = Device { parent: Some(device.name.clone()), ..Device::default() };
        is_allocated(&unnamed) || self.layout.instances.iter().any(|instance| is_allocated(&part(device, instance)))
    }
}

/// Returns the profiles of the first rule that selects the GPU.
fn wanted<'a>(rules: &'a [Mig], device: &Device) -> Result<&'a [String], Problem> {
    for (index, rule) in rules.iter().enumerate() {
        let failed = |error| problem(format!("machine.devices.mig[{index}].selector fails: {error}"), "correct it");
        if rule.selector.matches(device).map_err(failed)? {
            return Ok(&rule.profiles);
        }
    }
    Ok(&[])
}

/// The name includes the profile, so that a pod never gets an instance of another size in the place of its own.
fn part(gpu: &Device, instance: &Instance) -> Device {
    let profile = instance.profile.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    // A render node would give access to the whole GPU.
    let shared = gpu.nodes.iter().filter(|node| node.path.starts_with("/dev/nvidia"));
    Device {
        name: format!("{}-mig-{profile}-{}", gpu.name, instance.id),
        parent: Some(gpu.name.clone()),
        profile: Some(instance.profile.clone()),
        nodes: shared.chain(&instance.nodes).cloned().collect(),
        serial: None,
        sriov: None,
        bytes: None,
        ..gpu.clone()
    }
}
