//! Reads the state of an SR-IOV physical function (PF), such as a NIC, and of its virtual functions.
//!
//! The files are described in the kernel's `Documentation/ABI/testing/sysfs-bus-pci`.

use std::fs;
use std::path::{Path, PathBuf};

use netlink::{FunctionSetting, Handle};

use crate::host::blocking::NETWORK;
use crate::machine::Paths;

pub(super) const BUS: &str = "/sys/bus/pci";

/// A physical function of a PCI device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PhysicalFunction {
    /// The PCI address.
    pub(super) address: String,
    pub(super) has_driver: bool,
    pub(super) is_network: bool,
    /// The maximum number of virtual functions.
    pub(super) limit: u16,
    /// True if the kernel binds drivers to new virtual functions automatically.
    pub(super) autoprobe: bool,
    /// The index of its interface, if that is in the machine's network namespace.
    pub(super) link: Option<u32>,
    pub(super) is_up: bool,
    pub(super) functions: Vec<Function>,
}

/// A virtual function.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Function {
    pub(super) address: String,
    pub(super) driver: Option<String>,
    pub(super) driver_override: Option<String>,
    pub(super) settings: Vec<FunctionSetting>,
    /// True if its interface is in another network namespace.
    pub(super) in_other_netns: bool,
    /// True if its interface has an IP address, or carries a bond, a bridge or a VLAN of the machine.
    pub(super) is_used_by_machine: bool,
    pub(super) has_iommu: bool,
}

impl PhysicalFunction {
    pub(super) async fn read(handle: &Handle, paths: &Paths, address: &str) -> Result<Self, netlink::Error> {
        let global = handle.address_entries().await?.into_iter().filter(|entry| entry.global);
        let addressed: Vec<u32> = global.map(|entry| entry.interface).collect();
        let address = address.to_owned();
        let mut pf = NETWORK.run_with(paths, move |paths| Self::from_sysfs(paths, &address, &addressed)).await;
        if let Some(index) = pf.link
            && !pf.functions.is_empty()
        {
            let mut settings = handle.function_settings(index).await?;
            for (number, function) in (0..).zip(&mut pf.functions) {
                function.settings = settings.remove(&number).unwrap_or_default();
            }
        }
        Ok(pf)
    }

    /// Reads everything except the functions' settings. A PF that has disappeared looks like a PF without a driver.
    /// `addressed` has the indexes of the interfaces with a global IP address.
    pub(super) fn from_sysfs(paths: &Paths, address: &str, addressed: &[u32]) -> Self {
        let directory = directory(paths, address);
        let with_index = |interface: PathBuf| Some((index(&interface)?, interface));
        // In switchdev mode, the PF also has a representor interface for each function. The PF's own interface was
        // created first, and so has the lowest index.
        let link = entries(&directory.join("net")).filter_map(with_index).min_by_key(|(index, _)| *index);
        let flags = link.as_ref().and_then(|(_, interface)| text(&interface.join("flags")));
        let flags = flags.and_then(|flags| i32::from_str_radix(flags.strip_prefix("0x")?, 16).ok());
        // The symbolic links `virtfn0`, `virtfn1` and so on point to the PCI addresses of the virtual functions.
        let addresses = (0..).map_while(|number: u32| link_name(&directory.join(format!("virtfn{number}"))));
        Self {
            address: address.to_owned(),
            has_driver: driver(&directory).is_some(),
            // PCI class 0x02 is a network controller.
            is_network: text(&directory.join("class")).is_some_and(|class| class.starts_with("0x02")),
            limit: text(&directory.join("sriov_totalvfs")).and_then(|limit| limit.parse().ok()).unwrap_or(0),
            autoprobe: text(&directory.join("sriov_drivers_autoprobe")).is_none_or(|value| value != "0"),
            link: link.map(|(index, _)| index),
            is_up: flags.is_some_and(|flags| flags & nix::libc::IFF_UP != 0),
            functions: addresses.map(|address| Function::read(paths, address, addressed)).collect(),
        }
    }
}

impl Function {
    fn read(paths: &Paths, address: String, addressed: &[u32]) -> Self {
        let directory = directory(paths, &address);
        let net = directory.join("net");
        // An interface has an `upper_*` link for each bond, bridge or VLAN on top of it.
        let is_upper =
            |file: PathBuf| file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("upper_"));
        let is_used = |interface: PathBuf| {
            index(&interface).is_some_and(|index| addressed.contains(&index)) || entries(&interface).any(is_upper)
        };
        Self {
            address,
            driver: driver(&directory),
            driver_override: text(&directory.join("driver_override")).filter(|name| name != "(null)"),
            settings: Vec::new(),
            // sysfs hides the interfaces of other network namespaces, which leaves `net` empty.
            in_other_netns: net.exists() && entries(&net).next().is_none(),
            is_used_by_machine: entries(&net).any(is_used),
            has_iommu: directory.join("iommu_group").exists(),
        }
    }
}

pub(super) fn directory(paths: &Paths, address: &str) -> PathBuf {
    paths.at(BUS).join("devices").join(address)
}

pub(super) fn driver(device: &Path) -> Option<String> {
    link_name(&device.join("driver"))
}

/// Reads a sysfs attribute, without the surrounding whitespace.
pub(super) fn text(file: &Path) -> Option<String> {
    fs::read_to_string(file).ok().map(|text| text.trim().to_owned())
}

/// Reads the index of a network interface from its directory in sysfs.
fn index(interface: &Path) -> Option<u32> {
    text(&interface.join("ifindex"))?.parse().ok()
}

/// Lists the paths in a directory, ignoring all errors.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the last component of the target of a symbolic link.
fn link_name(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.file_name()?.to_string_lossy().into_owned())
}
