//! Loopback ports for servers that are started later.

use std::io::{Error, ErrorKind};
use std::net::{Ipv4Addr, TcpListener};
use std::process;
use std::sync::atomic::{AtomicU32, Ordering};

/// Below the ephemeral range (ip(7), `ip_local_port_range`), where an outgoing connection could take the port before
/// the server binds it.
const FIRST: u32 = 10_000;
const COUNT: u32 = 20_000;
/// Distance between the first ports of processes with consecutive PIDs.
const STEP: u32 = 61;

/// Returns an unused port that this process has not been given before.
pub fn free() -> Result<u16, Error> {
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    for _ in 0..COUNT {
        let number = process::id().wrapping_mul(STEP).wrapping_add(GIVEN.fetch_add(1, Ordering::Relaxed));
        let port = u16::try_from(FIRST + number % COUNT).map_err(Error::other)?;
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return Ok(port);
        }
    }
    Err(Error::new(ErrorKind::AddrInUse, "no free loopback port"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn allocated_ports_are_unique() {
        let mut ports: Vec<u16> = (0..100).map(|_| super::free().unwrap()).collect();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 100);
    }
}
