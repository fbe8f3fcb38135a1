//! Decodes the DHCP requests of booting firmware (RFC 4578), and encodes the ProxyDHCP replies. Such a reply
//! names the boot file, and leaves the assignment of an IP address to the network's own DHCP server.

use std::net::Ipv4Addr;

use dhcproto::v4::borrowed::{self, DhcpOptionIterator};
use dhcproto::v4::{DhcpOption, Encodable as _, Flags, HType, Message, MessageType, Opcode, OptionCode};
use netboot_api::HTTP_PORT;
use uuid::Uuid;

use crate::table::file_name;

const PXE: &[u8] = b"PXEClient";
const HTTP: &[u8] = b"HTTPClient";
/// The option in which iPXE lists its features as sub-options.
const IPXE_FEATURES: u8 = 175;
/// The sub-option that says that iPXE supports HTTP.
const IPXE_HTTP: u8 = 19;
const MAC_LENGTH: u8 = 6;
/// Relays may discard shorter messages (RFC 1542, section 2.1).
const MIN_BYTES: usize = 300;

/// A DHCP request. Its options are parsed only on demand, so that a malformed one does not hide the others.
pub struct Request<'a> {
    message: borrowed::Message<'a>,
    pub kind: MessageType,
    pub mac: String,
}

fn find(mut options: DhcpOptionIterator<'_>, code: impl Into<u8>) -> Option<Vec<u8>> {
    let code: u8 = code.into();
    options.find(|option| u8::from(option.code()) == code).map(|option| option.data().to_vec())
}

impl<'a> Request<'a> {
    pub fn decode(packet: &'a [u8]) -> Option<Self> {
        let message = borrowed::Message::new(packet).ok()?;
        if (message.opcode(), message.htype(), message.hlen()) != (Opcode::BootRequest, HType::Eth, MAC_LENGTH) {
            return None;
        }
        let type_option = find(message.opts(), OptionCode::MessageType)?;
        let kind = MessageType::from(*type_option.first()?);
        let mac = Vec::from_iter(message.chaddr().iter().map(|byte| format!("{byte:02x}"))).join(":");
        Some(Request { message, kind, mac })
    }

    /// Returns no bytes for an option that is missing.
    fn option(&self, code: impl Into<u8>) -> Vec<u8> {
        find(self.message.opts(), code).unwrap_or_default()
    }

    /// Returns the address of the DHCP relay that has forwarded the request, if there is one.
    pub fn relay(&self) -> Option<Ipv4Addr> {
        Some(self.message.giaddr()).filter(|address| !address.is_unspecified())
    }

    /// Returns the IP address that the client requests or renews, if it is a unicast address other than loopback.
    pub fn address(&self) -> Option<Ipv4Addr> {
        let requested = <[u8; 4]>::try_from(self.option(OptionCode::RequestedIpAddress));
        let address = requested.map_or(self.message.ciaddr(), Ipv4Addr::from);
        // This excludes 0.0.0.0/8, loopback (127), and multicast and reserved addresses (from 224).
        matches!(address.octets()[0], 1..=126 | 128..=223).then_some(address)
    }

    /// Returns the vendor class, `PXEClient` or `HTTPClient`, or `None` if the client is not trying to boot.
    pub fn class(&self) -> Option<&'static [u8]> {
        let identifier = self.option(OptionCode::ClassIdentifier);
        [PXE, HTTP].into_iter().find(|class| identifier.starts_with(class))
    }

    /// Returns the client's architecture, which it sends as a 16-bit IANA processor architecture type.
    ///
    /// The types 0 (BIOS), 7 (x64 UEFI) and 11 (ARM64 UEFI) are for PXE, and 20, 16 and 19 are their counterparts for
    /// HTTP boot. RFC 4578 has 7 and 9 swapped, so x64 firmware may send either.
    pub fn architecture(&self) -> &'static str {
        match self.option(OptionCode::ClientSystemArchitecture)[..] {
            [] | [0, 0 | 20, ..] => "bios",
            [0, 7 | 9 | 16, ..] => "amd64",
            [0, 11 | 19, ..] => "arm64",
            _ => "other",
        }
    }

    /// Returns the machine's UUID, which is sent in the byte order of SMBIOS. Firmware without a UUID sends all
    /// zeros or all ones.
    pub fn uuid(&self) -> Option<String> {
        // The option starts with a type byte, which is 0 for a UUID.
        let identifier = self.option(OptionCode::ClientMachineIdentifier);
        let bytes = identifier.strip_prefix(&[0])?;
        let uuid = Uuid::from_slice_le(bytes).ok()?;
        if uuid.is_nil() || uuid.is_max() {
            return None;
        }
        Some(uuid.to_string())
    }

    /// Encodes the reply.
    ///
    /// The reply omits option 43 (PXE vendor options), so a PXE client sends a second request to port 4011. Option 43
    /// could tell the client to skip the second request, but PXE does not require firmware to support that shortcut.
    pub fn reply(&self, kind: MessageType, server_address: Ipv4Addr) -> Option<Vec<u8>> {
        let request = &self.message;
        let class = self.class()?;
        let no_address = Ipv4Addr::UNSPECIFIED;
        let mut reply = Message::new_with_id(
            request.xid(),
            request.ciaddr(),
            no_address,
            server_address,
            request.giaddr(),
            request.chaddr(),
        );
        // An offer assigns no address, so a relay has to broadcast it.
        let flags = if kind == MessageType::Offer { Flags::default().set_broadcast() } else { request.flags() };
        let mut file = file_name(&self.mac);
        // Clients of HTTP boot need a URL. iPXE gets one too if it supports HTTP, because its TFTP client is slow.
        let is_ipxe_with_http = find(DhcpOptionIterator::new(&self.option(IPXE_FEATURES)), IPXE_HTTP).is_some();
        if class == HTTP || is_ipxe_with_http {
            file = format!("http://{server_address}:{HTTP_PORT}/{file}");
        }
        let options = reply.set_opcode(Opcode::BootReply).set_flags(flags).set_fname_str(file).opts_mut();
        options.insert(DhcpOption::MessageType(kind));
        options.insert(DhcpOption::ServerIdentifier(server_address));
        options.insert(DhcpOption::ClassIdentifier(class.to_vec()));
        let mut bytes = reply.to_vec().ok()?;
        // Take off the End option, so that more options can be appended before it.
        let end = bytes.pop()?;
        // Echo these options unchanged if the request has them. The relay's option must be the last one (RFC 3046).
        for code in [OptionCode::ClientMachineIdentifier, OptionCode::RelayAgentInformation] {
            let value = self.option(code);
            if let Ok(length @ 1..) = u8::try_from(value.len()) {
                bytes.extend([u8::from(code), length].into_iter().chain(value));
            }
        }
        bytes.push(end);
        bytes.resize(bytes.len().max(MIN_BYTES), 0);
        Some(bytes)
    }
}
