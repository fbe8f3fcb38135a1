//! Reserves addresses at QEMU's DHCP server. It has no static leases, but hands out its addresses in the order in which
//! it first hears of each card, and never takes one back.

use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::switch::wire;
use crate::wait::Deadline;

/// Offset of the DHCP message in a frame, after the headers of Ethernet, IPv4 and UDP.
const MESSAGE: usize = 14 + 20 + 8;
/// Offsets of `yiaddr`, `chaddr` and `options` in the message (RFC 2131, section 2).
const YOUR_ADDRESS: usize = 16;
const CLIENT: usize = 28;
const OPTIONS: usize = 236;
/// The magic cookie, the message type DHCPDISCOVER, and the end.
const DISCOVER: [u8; 8] = [99, 130, 83, 99, 53, 1, 1, 255];
/// The size that every server must accept.
const MESSAGE_BYTES: u16 = 548;
const RETRY_AFTER: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Asks for an address on behalf of a machine that is off, through its port on the switch.
pub fn reserve(port: &Path, mac: [u8; 6], address: Ipv4Addr) -> Result<()> {
    let stream = UnixStream::connect(port).with_context(|| port.display().to_string())?;
    stream.set_read_timeout(Some(RETRY_AFTER))?;
    let offered = Deadline::after(TIMEOUT).until("the gateway's DHCP server", || {
        wire::write(&stream, &discover(mac))?;
        Ok(std::iter::from_fn(|| wire::read(&stream).ok()).find_map(|frame| offer(&frame, mac)))
    })?;
    ensure!(offered == address, "the gateway offers {offered} instead of {address}");
    Ok(())
}

fn discover(mac: [u8; 6]) -> Vec<u8> {
    let mut message = [0; MESSAGE_BYTES as usize];
    // A request from an Ethernet address of six bytes.
    message[..3].copy_from_slice(&[1, 1, 6]);
    message[CLIENT..][..6].copy_from_slice(&mac);
    message[OPTIONS..][..DISCOVER.len()].copy_from_slice(&DISCOVER);
    // From 0.0.0.0:68 to 255.255.255.255:67. The destination adds nothing to the sum, and the rest cannot overflow.
    let version = 0x4500;
    let length = 28 + MESSAGE_BYTES;
    let ttl_and_udp = 0x4011;
    let ip: [u16; 10] = [version, length, 0, 0, ttl_and_udp, !(version + length + ttl_and_udp), 0, 0, 0xffff, 0xffff];
    let udp = [68, 67, 8 + MESSAGE_BYTES, 0];
    let headers = [0x0800].into_iter().chain(ip).chain(udp).flat_map(u16::to_be_bytes);
    [0xff; 6].into_iter().chain(mac).chain(headers).chain(message).collect()
}

/// Returns the address that a frame offers to this card, if it is such a reply.
fn offer(frame: &[u8], mac: [u8; 6]) -> Option<Ipv4Addr> {
    let message = frame.get(MESSAGE..MESSAGE + OPTIONS)?;
    let address: [u8; 4] = *message[YOUR_ADDRESS..].first_chunk()?;
    (message[0] == 2 && message[CLIENT..].starts_with(&mac)).then_some(address.into())
}
