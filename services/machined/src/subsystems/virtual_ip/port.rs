//! Chooses the link for the virtual IP, opens the VRRP and ARP sockets on that link, and adds or removes the address.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use daemon::task;
use ipnet::IpNet;
use linux::packet::FrameFilter;
use machine_config::VirtualIp;
use netlink::frames::{self, Mac};
use netlink::{AddressEntry, Handle, Link};
use socket2::{Domain, InterfaceIndexOrAddress, Socket, Type};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

use super::packet::{self, GROUP};
use super::router::{Action, Advertisement, RESIGNING};
use crate::host::blocking::NETWORK;

/// The lifetime of the address. The kernel removes the address unless it is renewed in time, so the address is released
/// even if machined crashes or hangs.
const LIFETIME_SECONDS: u32 = 3;
const RENEW_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("no link with a carrier has an address in its subnet")]
    NoLink,
    #[error("it is the machine's own address: choose an unused one for cluster.virtualIP.address")]
    OwnAddress,
    #[error("its link has changed")]
    Changed,
    #[error("VRRP socket: {0}")]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Packet(#[from] linux::Error),
}

/// A link in the subnet of the virtual IP, with the machine's own address there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Interface {
    index: u32,
    name: String,
    mac: Mac,
    pub(super) own: Ipv4Addr,
}

impl Interface {
    pub(super) async fn find(handle: &Handle, address: Ipv4Addr) -> Result<Self, Error> {
        Self::choose(&handle.links().await?, &handle.address_entries().await?, address.into())
    }

    fn choose(links: &[Link], entries: &[AddressEntry], address: IpAddr) -> Result<Self, Error> {
        // The virtual IP is added without global scope, so this filter leaves it out while the machine holds it.
        let mut in_subnet = entries.iter().filter(|entry| entry.global && entry.address.contains(&address));
        if in_subnet.clone().any(|entry| entry.address.addr() == address) {
            return Err(Error::OwnAddress);
        }
        let interface = |entry: &AddressEntry| {
            let link = links.iter().find(|link| link.index == entry.interface && link.carrier)?;
            let IpAddr::V4(own) = entry.address.addr() else { return None };
            Some(Self { index: link.index, name: link.name.clone(), mac: link.address[..].try_into().ok()?, own })
        };
        in_subnet.find_map(interface).ok_or(Error::NoLink)
    }
}

/// The sockets on the chosen link, and the state of the virtual IP there.
#[derive(Debug)]
pub(super) struct Port {
    handle: Handle,
    virtual_ip: VirtualIp,
    interface: Interface,
    /// A raw IP socket, for which `recv` and `send_to` work as for UDP.
    vrrp: UdpSocket,
    ethernet: File,
    /// The time of the last renewal, while the address is held.
    renewed: Option<Instant>,
    /// The latest renewal. It runs in its own task, so that advertisements continue while it waits for the kernel's
    /// RTNL lock.
    renewal: Option<JoinHandle<Result<(), netlink::Error>>>,
}

impl Port {
    /// Opens the sockets, and removes the address in case an earlier machined has left it behind.
    pub(super) async fn open(handle: Handle, virtual_ip: VirtualIp, interface: Interface) -> Result<Self, Error> {
        let job_interface = interface.clone();
        let (vrrp, ethernet) = NETWORK.run(move || open_sockets(&job_interface)).await?;
        let mut port = Self { handle, virtual_ip, interface, vrrp, ethernet, renewed: None, renewal: None };
        port.release().await?;
        Ok(port)
    }

    /// Waits for another machine's advertisement of the address.
    pub(super) async fn receive(&self) -> Result<Advertisement, Error> {
        let mut buffer = [0; 1500];
        loop {
            let length = self.vrrp.recv(&mut buffer).await?;
            if let Some(advertisement) = packet::decode(&buffer[..length], self.virtual_ip.address)
                && advertisement.from != self.interface.own
            {
                return Ok(advertisement);
            }
        }
    }

    /// Adds or renews the address if `is_ours` is true, and otherwise removes it.
    pub(super) async fn hold(&mut self, is_ours: bool) -> Result<(), Error> {
        if !is_ours {
            return if self.renewed.is_some() { self.release().await } else { Ok(()) };
        }
        if self.renewal.as_ref().is_some_and(|renewal| !renewal.is_finished()) {
            return Ok(());
        }
        self.finish_renewal().await?;
        if self.renewed.is_some_and(|time| time.elapsed() < RENEW_AFTER) {
            return Ok(());
        }
        let is_new = self.renewed.is_none();
        self.renewed = Some(Instant::now());
        let handle = self.handle.clone();
        let index = self.interface.index;
        let address = self.virtual_ip.address;
        let renewal = async move { handle.hold_address(index, address, LIFETIME_SECONDS).await };
        self.renewal = Some(tokio::spawn(task::isolated(renewal)));
        if is_new {
            // The address must exist before it is announced.
            self.finish_renewal().await?;
        }
        Ok(())
    }

    /// Waits for the renewal in progress, if there is one. Cancel safe.
    async fn finish_renewal(&mut self) -> Result<(), Error> {
        let Some(renewal) = &mut self.renewal else { return Ok(()) };
        let outcome = renewal.await;
        self.renewal = None;
        Ok(outcome.map_err(io::Error::from)??)
    }

    async fn release(&mut self) -> Result<(), Error> {
        // A late renewal would bring the address back. Whether it has failed no longer matters.
        let _ = self.finish_renewal().await;
        self.handle.delete_address(self.interface.index, IpNet::from(IpAddr::V4(self.virtual_ip.address))).await?;
        self.renewed = None;
        Ok(())
    }

    pub(super) async fn perform(&self, action: Action) -> Result<(), Error> {
        match action {
            Action::Advertise(priority) => {
                self.vrrp.send_to(&packet::encode(self.virtual_ip, priority), (GROUP, 0)).await?;
            }
            Action::Announce => {
                for frame in frames::announcement(self.virtual_ip.address.into(), self.interface.mac) {
                    // A full queue is no reason to give up the address, and announcements are repeated.
                    if let Err(error) = (&self.ethernet).write_all(&frame) {
                        tracing::warn!("gratuitous ARP on {}: {error}", self.interface.name);
                    }
                }
            }
        }
        Ok(())
    }

    /// Gives up the address, if it is held, and tells the VRRP backup routers. If either step fails, the address soon
    /// expires and the backups time out anyway.
    pub(super) async fn resign(mut self) {
        if self.renewed.is_some() {
            let released = self.release().await;
            let advertised = self.perform(Action::Advertise(RESIGNING)).await;
            if let Err(error) = released.and(advertised) {
                tracing::warn!("giving up the virtual IP: {error}");
            }
        }
        // This runs on a blocking thread, since closing a socket that has joined a multicast group takes the RTNL lock.
        NETWORK.run(move || drop(self)).await;
    }
}

/// Opens the sockets for VRRP and for gratuitous ARP. This blocks the thread, since joining a multicast group takes the
/// RTNL lock.
fn open_sockets(interface: &Interface) -> Result<(UdpSocket, File), Error> {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(packet::PROTOCOL.into()))?;
    socket.bind_device(Some(interface.name.as_bytes()))?;
    socket.join_multicast_v4_n(&GROUP, &InterfaceIndexOrAddress::Index(interface.index))?;
    socket.set_multicast_if_v4(&interface.own)?;
    socket.set_multicast_ttl_v4(packet::TTL.into())?;
    socket.set_multicast_loop_v4(false)?;
    socket.set_nonblocking(true)?;
    // This socket only sends. With EtherType 0, it receives nothing.
    let ethernet = linux::packet::open(interface.index, FrameFilter::Type(0))?.into();
    Ok((UdpSocket::from_std(socket.into())?, ethernet))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_is_one_with_a_carrier_in_the_subnet() {
        let links = [1, 2, 3].map(|index| Link { index, address: vec![2; 6], carrier: index != 3, ..Link::default() });
        // Each entry has a link index, an address, and whether its scope is global. 10.1.0.9 is the virtual IP, which
        // the machine already holds.
        let entries =
            [(1, "10.0.0.5/24", true), (2, "10.1.0.9/32", false), (2, "10.1.0.5/24", true), (3, "10.2.0.5/24", true)]
                .map(|(interface, net, global)| AddressEntry {
                    interface,
                    address: net.parse().unwrap(),
                    global,
                    tentative: false,
                });
        let choose = |address: &str| Interface::choose(&links, &entries, address.parse().unwrap());
        let interface = choose("10.1.0.9").unwrap();
        assert_eq!((interface.index, interface.own), (2, Ipv4Addr::new(10, 1, 0, 5)));
        assert!(matches!(choose("10.0.0.5"), Err(Error::OwnAddress)));
        // Link 3 has no carrier, and no link is in the subnet of 192.0.2.9.
        assert!(matches!(choose("10.2.0.9"), Err(Error::NoLink)));
        assert!(matches!(choose("192.0.2.9"), Err(Error::NoLink)));
    }
}
