//! Ports for servers that tests start, stop and start again at the same address.
//!
//! An ephemeral port could be taken by another test's outgoing connection before the server binds it, so ports are
//! allocated below the ephemeral range.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

const FIRST: u16 = 10_000;
/// Linux takes ephemeral ports from 32768 on (`ip_local_port_range` in ip(7)).
const COUNT: u16 = 22_000;

/// Returns an unused port that is unique within this process.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Concurrent test processes start at different offsets.
    let start = std::process::id().wrapping_mul(97) % u32::from(COUNT);
    loop {
        let offset = (start + u32::from(NEXT.fetch_add(1, Ordering::Relaxed))) % u32::from(COUNT);
        let port = FIRST + u16::try_from(offset).expect("less than COUNT");
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return port;
        }
    }
}
