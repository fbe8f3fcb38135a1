//! A DHCPv4 server for one client on the bridge of the namespace driver, with leases of a few seconds.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use dhcproto::v4::{
    CLIENT_PORT, Decodable as _, DhcpOption, Encodable as _, Message, MessageType, Opcode, SERVER_PORT,
};
use nix::sys::socket::{setsockopt, sockopt};
use qemu::drivers::namespace::BRIDGE_ADDRESS;

const LEASE_SECONDS: u32 = 4;
/// The search domain that comes with each lease.
pub const DOMAIN: &str = "rack.example";

/// Stops answering when it is dropped.
pub struct Server(Arc<State>);

struct State {
    address: AtomicU32,
    renewals: AtomicU32,
}

impl Server {
    pub fn start(segment: &Path, address: Ipv4Addr) -> Result<Self> {
        let socket = linux::netns::run_in(segment, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, SERVER_PORT)))??;
        // Broadcasts have no route.
        setsockopt(&socket, sockopt::BindToDevice, &"br0".into())?;
        socket.set_broadcast(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let state = Arc::new(State { address: address.to_bits().into(), renewals: 0.into() });
        let weak = Arc::downgrade(&state);
        let mut buffer = [0; 1500];
        std::thread::spawn(move || {
            while let Some(state) = weak.upgrade() {
                let request = socket.recv(&mut buffer).ok().and_then(|n| Message::from_bytes(&buffer[..n]).ok());
                if let Some(reply) = request.and_then(|request| state.answer(&request).to_vec().ok()) {
                    let _ = socket.send_to(&reply, (Ipv4Addr::BROADCAST, CLIENT_PORT));
                }
            }
        });
        Ok(Self(state))
    }

    /// Refuses the present address from now on, and offers this one.
    pub fn offer(&self, address: Ipv4Addr) {
        self.0.address.store(address.to_bits(), Ordering::Relaxed);
    }

    pub fn renewals(&self) -> u32 {
        self.0.renewals.load(Ordering::Relaxed)
    }
}

impl State {
    fn answer(&self, request: &Message) -> Message {
        let address = Ipv4Addr::from_bits(self.address.load(Ordering::Relaxed));
        let kind = match request.ciaddr() {
            _ if request.opts().has_msg_type(MessageType::Discover) => MessageType::Offer,
            Ipv4Addr::UNSPECIFIED => MessageType::Ack,
            held if held == address => {
                self.renewals.fetch_add(1, Ordering::Relaxed);
                MessageType::Ack
            }
            _ => MessageType::Nak,
        };
        let none = Ipv4Addr::UNSPECIFIED;
        let mut reply = Message::new_with_id(request.xid(), none, address, none, none, request.chaddr());
        let options = reply.set_opcode(Opcode::BootReply).opts_mut();
        options.insert(DhcpOption::MessageType(kind));
        options.insert(DhcpOption::ServerIdentifier(BRIDGE_ADDRESS));
        options.insert(DhcpOption::AddressLeaseTime(LEASE_SECONDS));
        options.insert(DhcpOption::DomainSearch(DOMAIN.parse().into_iter().collect()));
        reply
    }
}
