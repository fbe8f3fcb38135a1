//! The modaliases of the machine's devices: from sysfs for those that exist, from uevents for those that appear.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, sockopt};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The multicast group of the kernel's own events.
const KERNEL_GROUP: u32 = 1;
/// Room for the events that pile up while a driver probes a controller with many disks.
const BUFFER_BYTES: usize = 8 << 20;

/// Lists the modaliases of all devices, sorted by bus and address so that interfaces get the same names on every boot.
pub fn scan() -> Vec<String> {
    devices().into_iter().map(|(_, modalias)| modalias).collect()
}

/// Lists the directories of all devices with their modaliases, in the order of [`scan`].
pub fn devices() -> Vec<(PathBuf, String)> {
    let devices =
        sorted_entries(Path::new("/sys/bus")).into_iter().flat_map(|bus| sorted_entries(&bus.join("devices")));
    let read = |device: &Path| Some(modalias(&std::fs::read_to_string(device.join("uevent")).ok()?)?.to_owned());
    devices.filter_map(|device| read(&device).map(|modalias| (device, modalias))).collect()
}

pub fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(directory).into_iter().flatten().flatten().map(|e| e.path()).collect();
    paths.sort();
    paths
}

/// Finds the modalias among the properties of a `uevent` file or of an event.
fn modalias(properties: &str) -> Option<&str> {
    properties.split(['\n', '\0']).find_map(|property| property.strip_prefix("MODALIAS="))
}

/// A subscription to the kernel's uevents.
pub struct Uevents(OwnedFd);

impl Uevents {
    pub fn open() -> linux::Result<Uevents> {
        let open = || {
            let protocol = SockProtocol::NetlinkKObjectUEvent;
            let fd = socket::socket(AddressFamily::Netlink, SockType::Datagram, SockFlag::SOCK_CLOEXEC, protocol)?;
            socket::setsockopt(&fd, sockopt::RcvBufForce, &BUFFER_BYTES)?;
            socket::bind(fd.as_raw_fd(), &NetlinkAddr::new(0, KERNEL_GROUP))?;
            Ok(Uevents(fd))
        };
        open().map_err(|errno: Errno| linux::Error::new("subscribe to", "uevents", errno))
    }

    /// Waits for events and returns the modaliases of the added devices, or `None` if there was no event at all.
    pub fn receive(&self, timeout: PollTimeout) -> linux::Result<Option<Vec<String>>> {
        let failed = |errno: Errno| linux::Error::new("receive", "uevents", errno);
        match poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], timeout) {
            Ok(0) => return Ok(None),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(failed(errno)),
        }
        let mut added = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            match socket::recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    added.extend(added_device(&String::from_utf8_lossy(&buffer[..length])).map(str::to_owned))
                }
                Err(Errno::EAGAIN) => return Ok(Some(added)),
                // Events were lost, but their devices are in sysfs.
                Err(Errno::ENOBUFS) => added.extend(scan()),
                Err(errno) => return Err(failed(errno)),
            }
        }
    }
}

fn added_device(event: &str) -> Option<&str> {
    modalias(event.strip_prefix("add@")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_added_devices_need_a_driver() {
        for (event, expected) in [
            ("add@/devices/0:0:0:0\0ACTION=add\0MODALIAS=scsi:t-0x00\0SEQNUM=7\0", Some("scsi:t-0x00")),
            ("remove@/devices/0:0:0:0\0ACTION=remove\0MODALIAS=scsi:t-0x00\0", None),
            ("add@/devices/virtual/net/veth0\0ACTION=add\0INTERFACE=veth0\0", None),
        ] {
            assert_eq!(added_device(event), expected, "{event:?}");
        }
        assert_eq!(modalias("DRIVER=virtio_net\nMODALIAS=virtio:d01v1AF4\n"), Some("virtio:d01v1AF4"));
    }
}
