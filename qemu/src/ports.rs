//! Loopback ports for servers that are started later.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{Error, ErrorKind};
use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

/// Below the ephemeral range (ip(7), `ip_local_port_range`), where an outgoing connection could take the port before
/// the server binds it.
const FIRST: u32 = 10_000;
const COUNT: u32 = 20_000;
/// Distance between the first ports of processes with consecutive PIDs.
const STEP: u32 = 61;
/// Number of ports that a process reserves at once.
const BLOCK: u16 = 50;

/// Returns an unused port that neither this process nor another running one has been given.
pub fn free() -> Result<u16, Error> {
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    for _ in 0..COUNT {
        let number = process::id().wrapping_mul(STEP).wrapping_add(GIVEN.fetch_add(1, Ordering::Relaxed));
        let port = u16::try_from(FIRST + number % COUNT).map_err(Error::other)?;
        if is_ours(port) && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return Ok(port);
        }
    }
    Err(Error::new(ErrorKind::AddrInUse, "no free loopback port"))
}

/// Reserves the port's block until this process ends, unless another has it. A port is unbound while its server starts
/// or restarts, and a suite that runs beside ours must not take it then.
fn is_ours(port: u16) -> bool {
    static RESERVED: Mutex<BTreeMap<u16, UnixDatagram>> = Mutex::new(BTreeMap::new());
    match RESERVED.lock().unwrap_or_else(PoisonError::into_inner).entry(port / BLOCK) {
        Entry::Occupied(_) => true,
        Entry::Vacant(entry) => reserve(port).map(|socket| entry.insert(socket)).is_ok(),
    }
}

fn reserve(port: u16) -> Result<UnixDatagram, Error> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("corten-ports-{}", port / BLOCK))?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn nobody_else_can_reserve_an_allocated_port() {
        assert!(super::reserve(super::free().unwrap()).is_err());
    }

    #[test]
    fn allocated_ports_are_unique() {
        let mut ports: Vec<u16> = (0..100).map(|_| super::free().unwrap()).collect();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 100);
    }
}
