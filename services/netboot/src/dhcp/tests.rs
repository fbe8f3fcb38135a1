//! Tests of the ProxyDHCP exchange, without sockets. A DHCP option is written as `(code, value)`.
//!
//! `table` builds the server's state, in which the client [`MAC`] is allowed to boot. Its argument enables discovery,
//! with which the server also answers machines that are not listed.

use dhcproto::v4::borrowed::Message;

use super::*;
use crate::table::tests::{MAC, table};

// Codes of DHCP options.
const REQUESTED_ADDRESS: u8 = 50;
const VENDOR_CLASS: u8 = 60;
const RELAY_AGENT_INFORMATION: u8 = 82;
const ARCHITECTURE: u8 = 93;
const MACHINE_IDENTIFIER: u8 = 97;
const IPXE_FEATURES: u8 = 175;

const TRANSACTION_ID: u8 = 42;
const SERVER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const FILE: &str = "02-00-00-00-00-0a/corten.efi";
/// The type byte 0, and then a UUID whose first three fields are little-endian.
const UUID: &[u8] = b"\0\x33\x22\x11\x00\x55\x44\x77\x66\x88\x99\xaa\xbb\xcc\xdd\xee\xff";
pub const PXE: (u8, &[u8]) = (VENDOR_CLASS, b"PXEClient:Arch:00007:UNDI:003001");
pub const HTTP: (u8, &[u8]) = (VENDOR_CLASS, b"HTTPClient:Arch:00016:UNDI:003001");
pub const AMD64: (u8, &[u8]) = (ARCHITECTURE, &[0, 7]);

/// Builds a request from [`MAC`], in the layout of RFC 2131.
pub fn packet(kind: MessageType, options: &[(u8, &[u8])]) -> Vec<u8> {
    // The fixed fields before the options take 236 bytes.
    let mut bytes = vec![0; 236];
    // The fields are op (request), htype (Ethernet), hlen, hops, xid, secs, and the broadcast flag.
    bytes[..11].copy_from_slice(&[1, 1, 6, 0, 0, 0, 0, TRANSACTION_ID, 0, 0, 0x80]);
    // This field is chaddr, the client's MAC address.
    bytes[28..34].copy_from_slice(&[2, 0, 0, 0, 0, 10]);
    // The magic cookie is followed by option 53, the message type.
    bytes.extend([99, 130, 83, 99, 53, 1, kind.into()]);
    for (code, value) in options {
        bytes.extend([*code, u8::try_from(value.len()).unwrap()].iter().chain(*value));
    }
    // Option 255 ends the list.
    bytes.push(255);
    bytes
}

/// Passes a request from `peer` to the server. Returns the reply and its destination, if there is a reply.
fn exchange(table: &mut Table, packet: &[u8], via: Via<'_>, peer: &str) -> Option<(Vec<u8>, String)> {
    let request = Request::decode(packet)?;
    let (kind, to) = answer(table, &request, via, peer.parse().unwrap())?;
    Some((request.reply(kind, SERVER_ADDRESS)?, to.to_string()))
}

fn broadcast(table: &mut Table, kind: MessageType, options: &[(u8, &[u8])]) -> Option<(Vec<u8>, String)> {
    exchange(table, &packet(kind, options), Via::Broadcast, "0.0.0.0:68")
}

#[test]
fn an_offer_names_the_file_and_no_address() {
    let url = format!("http://10.9.0.1:10269/{FILE}");
    // Each row has the request's options, and the vendor class and the boot file that the offer must name.
    for (options, class, file) in [
        (vec![PXE, AMD64], "PXEClient", FILE),
        // Architecture 9 also means amd64, and 16 means amd64 with HTTP boot.
        (vec![PXE, (ARCHITECTURE, &[0, 9])], "PXEClient", FILE),
        (vec![HTTP, (ARCHITECTURE, &[0, 16])], "HTTPClient", &url),
        // iPXE gets a URL only if it has sub-option 19 (HTTP). Sub-option 21 is TFTP.
        (vec![PXE, AMD64, (IPXE_FEATURES, &[21, 1, 1, 19, 1, 1])], "PXEClient", &url),
        (vec![PXE, AMD64, (IPXE_FEATURES, &[21, 1, 1])], "PXEClient", FILE),
    ] {
        let (bytes, to) = broadcast(&mut table(false), MessageType::Discover, &options).unwrap();
        let offer = Message::new(&bytes).unwrap();
        assert_eq!((to.as_str(), offer.fname()), ("255.255.255.255:68", file.as_bytes()));
        assert_eq!(
            (offer.xid(), offer.yiaddr(), offer.siaddr()),
            (u32::from(TRANSACTION_ID), Ipv4Addr::UNSPECIFIED, SERVER_ADDRESS)
        );
        let values: Vec<_> = offer.opts().map(|option| option.data().to_vec()).collect();
        // The options are the message type (2 is an offer), the server identifier and the vendor class.
        assert_eq!(values, [vec![2], SERVER_ADDRESS.octets().to_vec(), class.as_bytes().to_vec()]);
    }
}

#[test]
fn firmware_that_cannot_start_the_image_is_reported() {
    // `number` is an IANA processor architecture type.
    for (number, expected) in [(0, "legacy BIOS"), (11, "is arm64"), (19, "is arm64"), (6, "is other")] {
        let mut table = table(false);
        assert_eq!(broadcast(&mut table, MessageType::Discover, &[PXE, (ARCHITECTURE, &[0, number])]), None);
        assert!(table.clients[MAC].error.as_ref().unwrap().contains(expected), "{:?}", table.clients);
    }
}

#[test]
fn the_uuid_comes_in_the_order_of_smbios() {
    // A UUID of all zeros and a truncated UUID are both ignored.
    for (value, expected) in [(UUID, Some("00112233-4455-6677-8899-aabbccddeeff")), (&[0; 17], None), (&[0], None)] {
        let mut table = table(false);
        broadcast(&mut table, MessageType::Discover, &[PXE, AMD64, (MACHINE_IDENTIFIER, value)]).unwrap();
        assert_eq!(table.clients[MAC].uuid.as_deref(), expected);
    }
}

#[test]
fn port_4011_answers_only_a_client_that_got_an_offer_and_replies_to_its_source_port() {
    let (mut table, request) = (table(false), packet(MessageType::Request, &[PXE, AMD64]));
    // The client has not received an offer yet.
    assert_eq!(exchange(&mut table, &request, Via::Pxe, "10.9.0.7:4011"), None);
    broadcast(&mut table, MessageType::Discover, &[PXE, AMD64]).unwrap();
    // The server overhears that the client requests 10.9.0.7 from the network's DHCP server. From then on, it ignores
    // requests for this client that come from any other IP address.
    assert_eq!(broadcast(&mut table, MessageType::Request, &[PXE, AMD64, (REQUESTED_ADDRESS, &[10, 9, 0, 7])]), None);
    assert_eq!(exchange(&mut table, &request, Via::Pxe, "10.9.0.8:4011"), None);
    for peer in ["10.9.0.7:4011", "10.9.0.7:68"] {
        let (bytes, to) = exchange(&mut table, &request, Via::Pxe, peer).unwrap();
        // The options start at byte 240. The first is the message type (53), where 5 is an acknowledgement.
        assert_eq!((to.as_str(), &bytes[240..243]), (peer, &[53, 1, 5][..]));
    }
}

#[test]
fn the_booted_system_gets_no_answer_but_its_address_is_noted() {
    let mut table = table(false);
    // The client has downloaded the image, so its further requests come from the booted system.
    table.record_download(MAC);
    assert_eq!(broadcast(&mut table, MessageType::Discover, &[]), None);
    // The last three are not valid client addresses, so 10.9.0.8 remains.
    for address in [[10, 9, 0, 7], [10, 9, 0, 8], [127, 0, 0, 1], [0; 4], [255; 4]] {
        assert_eq!(broadcast(&mut table, MessageType::Request, &[(REQUESTED_ADDRESS, &address)]), None);
    }
    let client = &table.clients[MAC];
    assert_eq!((client.progress, client.address), (netboot_api::Progress::Loaded, Some([10, 9, 0, 8].into())));
}

#[test]
fn only_trusted_relays_get_an_answer() {
    let (mut table, relays) = (table(true), [Ipv4Addr::new(10, 9, 0, 254)]);
    let direct = packet(MessageType::Discover, &[PXE, AMD64, (RELAY_AGENT_INFORMATION, &[2, 1, 7, 1, 1, 9])]);
    let mut relayed = direct.clone();
    // Clear the broadcast flag, and set giaddr, the relay's address on the client's network.
    relayed[10] = 0;
    relayed[24..28].copy_from_slice(&[10, 8, 0, 1]);
    let via = Via::Relay(&relays);
    // 10.9.0.3 is not a trusted relay.
    for (packet, via) in [(&direct, via), (&relayed, via), (&relayed, Via::Broadcast)] {
        assert!(exchange(&mut table, packet, via, "10.9.0.3:67").is_none() && table.clients.is_empty());
    }
    let (bytes, to) = exchange(&mut table, &relayed, via, "10.9.0.254:67").unwrap();
    let offer = Message::new(&bytes).unwrap();
    assert_eq!((to.as_str(), offer.giaddr().octets(), offer.flags().broadcast()), ("10.8.0.1:67", [10, 8, 0, 1], true));
    // The relay agent information is echoed unchanged, as the last option.
    assert_eq!(offer.opts().last().unwrap().data(), [2, 1, 7, 1, 1, 9]);
}

#[test]
fn fuzz_proxy_dhcp() {
    let options = [
        PXE,
        AMD64,
        (MACHINE_IDENTIFIER, UUID),
        (REQUESTED_ADDRESS, &[10, 9, 0, 7]),
        (IPXE_FEATURES, &[19, 1, 1]),
        (RELAY_AGENT_INFORMATION, &[1, 1, 9]),
    ];
    let seeds = [MessageType::Discover, MessageType::Request].map(|kind| packet(kind, &options));
    let mut table = table(true);
    fuzzing::check(5000, &seeds, |packet| {
        for via in [Via::Broadcast, Via::Relay(&[[10, 9, 0, 7].into()]), Via::Pxe] {
            let reply = exchange(&mut table, packet, via, "10.9.0.7:67");
            // A reply is at most a fifth larger than its request, so the server is useless for amplification attacks.
            assert!(reply.is_none_or(|(bytes, _)| bytes.len() <= packet.len() * 6 / 5));
        }
        Request::decode(packet).is_some()
    });
}
