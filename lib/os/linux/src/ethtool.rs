//! Reads a NIC's firmware version and enables Wake-on-LAN, as ethtool(8) does.
//!
//! Both use the SIOCETHTOOL ioctl, because ethtool's netlink interface has no request for driver information.
#![allow(unsafe_code)]

use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

use nix::errno::Errno;

use crate::{Error, Result};

// From linux/ethtool.h.
const ETHTOOL_GDRVINFO: u32 = 3;
const ETHTOOL_GWOL: u32 = 5;
const ETHTOOL_SWOL: u32 = 6;
const WAKE_MAGIC: u32 = 1 << 5;

/// The layout of struct ethtool_drvinfo.
#[repr(C)]
#[derive(Default)]
struct DriverInfo {
    command: u32,
    driver: [u8; 32],
    version: [u8; 32],
    firmware: [u8; 32],
    rest: [u32; 24],
}

/// The layout of struct ethtool_wolinfo.
#[repr(C)]
#[derive(Default)]
struct WolInfo {
    command: u32,
    supported: u32,
    enabled: u32,
    password: [u8; 6],
}

const _: () = assert!(size_of::<DriverInfo>() == 196 && size_of::<WolInfo>() == 20);

/// Returns the firmware version of an interface's NIC, which is empty if the driver does not report it.
///
/// # Errors
/// ENODEV if there is no such interface, EOPNOTSUPP if it has no driver information at all.
pub fn firmware(interface: &str) -> Result<String> {
    let mut info = DriverInfo { command: ETHTOOL_GDRVINFO, ..DriverInfo::default() };
    // SAFETY: this command takes a struct ethtool_drvinfo.
    unsafe { ioctl("ETHTOOL_GDRVINFO", interface, &mut info) }?;
    let text = info.firmware.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok(String::from_utf8_lossy(text).trim().to_owned())
}

/// Enables Wake-on-LAN by magic packet, keeping other wake-up modes. Returns false if the NIC does not support it.
///
/// # Errors
/// ENODEV if there is no such interface, EPERM without `CAP_NET_ADMIN`, or an error of the driver.
pub fn arm_wake_on_lan(interface: &str) -> Result<bool> {
    let mut info = wake_on_lan(interface)?;
    // Change the settings only if the mode is supported and not yet enabled.
    if info.supported & !info.enabled & WAKE_MAGIC != 0 {
        info.command = ETHTOOL_SWOL;
        info.enabled |= WAKE_MAGIC;
        // SAFETY: this command takes a struct ethtool_wolinfo.
        unsafe { ioctl("ETHTOOL_SWOL", interface, &mut info) }?;
    }
    Ok(wake_on_lan(interface)?.enabled & WAKE_MAGIC != 0)
}

/// Reads the Wake-on-LAN settings. They are all zero if the driver has none.
fn wake_on_lan(interface: &str) -> Result<WolInfo> {
    let mut info = WolInfo { command: ETHTOOL_GWOL, ..WolInfo::default() };
    // SAFETY: this command takes a struct ethtool_wolinfo.
    match unsafe { ioctl("ETHTOOL_GWOL", interface, &mut info) } {
        Err(error) if !error.is(Errno::EOPNOTSUPP) => Err(error),
        _ => Ok(info),
    }
}

/// Issues the SIOCETHTOOL ioctl. `op` names the command in an error.
///
/// # Safety
/// `data` must begin with a command, and be the whole structure that this command reads and writes.
unsafe fn ioctl<T>(op: &'static str, interface: &str, data: &mut T) -> Result<()> {
    if interface.len() >= libc::IFNAMSIZ {
        return Err(Error::new(op, interface, Errno::ENODEV));
    }
    // The ioctl works on any socket, and finds the interface in that socket's network namespace.
    let socket = UnixDatagram::unbound().map_err(|e| Error::new("socket", interface, e))?;
    // SAFETY: ifreq is numbers and a pointer, for which zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(interface.bytes()) {
        *place = libc::c_char::from_ne_bytes([byte]);
    }
    request.ifr_ifru.ifru_data = std::ptr::from_mut(data).cast();
    // SAFETY: the request points to the command's structure, and both outlive the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } == -1 {
        return Err(Error::last(op, interface));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_finds_an_interface_by_its_name() {
        // The loopback interface exists, but has no driver information.
        for (interface, expected) in [("lo", Errno::EOPNOTSUPP), ("absent0", Errno::ENODEV)] {
            assert!(firmware(interface).unwrap_err().is(expected), "{interface}");
        }
    }
}
