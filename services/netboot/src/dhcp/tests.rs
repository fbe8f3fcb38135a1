use dhcproto::v4::borrowed::Message;

use super::*;
use crate::table::tests::{MAC, table};

const OWN: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const FILE: &str = "02-00-00-00-00-0a/corten.efi";
const UUID: &[u8] = b"\0\x33\x22\x11\x00\x55\x44\x77\x66\x88\x99\xaa\xbb\xcc\xdd\xee\xff";
pub const PXE: (u8, &[u8]) = (60, b"PXEClient:Arch:00007:UNDI:003001");
pub const HTTP: (u8, &[u8]) = (60, b"HTTPClient:Arch:00016:UNDI:003001");
pub const AMD64: (u8, &[u8]) = (93, &[0, 7]);

/// A request from [`MAC`].
pub fn packet(kind: MessageType, options: &[(u8, &[u8])]) -> Vec<u8> {
    let mut bytes = vec![0; 236];
    bytes[..11].copy_from_slice(&[1, 1, 6, 0, 0, 0, 0, 42, 0, 0, 0x80]);
    bytes[28..34].copy_from_slice(&[2, 0, 0, 0, 0, 10]);
    bytes.extend([99, 130, 83, 99, 53, 1, kind.into()]);
    for (code, value) in options {
        bytes.extend([*code, u8::try_from(value.len()).unwrap()].iter().chain(*value));
    }
    bytes.push(255);
    bytes
}

fn exchange(table: &mut Table, packet: &[u8], via: Via<'_>, peer: &str) -> Option<(Vec<u8>, String)> {
    let request = Request::decode(packet)?;
    let (kind, to) = answer(table, &request, via, peer.parse().unwrap())?;
    Some((request.reply(kind, OWN)?, to.to_string()))
}

fn broadcast(table: &mut Table, kind: MessageType, options: &[(u8, &[u8])]) -> Option<(Vec<u8>, String)> {
    exchange(table, &packet(kind, options), Via::Broadcast, "0.0.0.0:68")
}

#[test]
fn an_offer_names_the_file_and_no_address() {
    let url = format!("http://10.9.0.1:10269/{FILE}");
    for (options, class, file) in [
        (vec![PXE, AMD64], "PXEClient", FILE),
        (vec![PXE, (93, &[0, 9])], "PXEClient", FILE),
        (vec![HTTP, (93, &[0, 16])], "HTTPClient", &url),
        (vec![PXE, AMD64, (175, &[21, 1, 1, 19, 1, 1])], "PXEClient", &url),
        (vec![PXE, AMD64, (175, &[21, 1, 1])], "PXEClient", FILE),
    ] {
        let (bytes, to) = broadcast(&mut table(false), MessageType::Discover, &options).unwrap();
        let offer = Message::new(&bytes).unwrap();
        assert_eq!((to.as_str(), offer.fname()), ("255.255.255.255:68", file.as_bytes()));
        assert_eq!((offer.xid(), offer.yiaddr(), offer.siaddr()), (42, Ipv4Addr::UNSPECIFIED, OWN));
        let values: Vec<_> = offer.opts().map(|option| option.data().to_vec()).collect();
        assert_eq!(values, [vec![2], OWN.octets().to_vec(), class.as_bytes().to_vec()]);
    }
}

#[test]
fn firmware_that_cannot_start_the_image_is_reported() {
    for (number, expected) in [(0, "legacy BIOS"), (11, "is arm64"), (19, "is arm64"), (6, "is other")] {
        let mut table = table(false);
        assert_eq!(broadcast(&mut table, MessageType::Discover, &[PXE, (93, &[0, number])]), None);
        assert!(table.clients[MAC].error.as_ref().unwrap().contains(expected), "{:?}", table.clients);
    }
}

#[test]
fn the_uuid_comes_in_the_order_of_smbios() {
    for (value, expected) in [(UUID, Some("00112233-4455-6677-8899-aabbccddeeff")), (&[0; 17], None), (&[0], None)] {
        let mut table = table(false);
        broadcast(&mut table, MessageType::Discover, &[PXE, AMD64, (97, value)]).unwrap();
        assert_eq!(table.clients[MAC].uuid.as_deref(), expected);
    }
}

#[test]
fn port_4011_answers_the_holder_of_an_offer_at_its_source_port() {
    let (mut table, request) = (table(false), packet(MessageType::Request, &[PXE, AMD64]));
    assert_eq!(exchange(&mut table, &request, Via::Pxe, "10.9.0.7:4011"), None);
    broadcast(&mut table, MessageType::Discover, &[PXE, AMD64]).unwrap();
    assert_eq!(broadcast(&mut table, MessageType::Request, &[PXE, AMD64, (50, &[10, 9, 0, 7])]), None);
    assert_eq!(exchange(&mut table, &request, Via::Pxe, "10.9.0.8:4011"), None);
    for peer in ["10.9.0.7:4011", "10.9.0.7:68"] {
        let (bytes, to) = exchange(&mut table, &request, Via::Pxe, peer).unwrap();
        assert_eq!((to.as_str(), &bytes[240..243]), (peer, &[53, 1, 5][..]));
    }
}

#[test]
fn the_booted_system_gets_no_answer_but_its_address_is_noted() {
    let mut table = table(false);
    table.loaded(MAC);
    assert_eq!(broadcast(&mut table, MessageType::Discover, &[]), None);
    for address in [[10, 9, 0, 7], [10, 9, 0, 8], [127, 0, 0, 1], [0; 4], [255; 4]] {
        assert_eq!(broadcast(&mut table, MessageType::Request, &[(50, &address)]), None);
    }
    let client = &table.clients[MAC];
    assert_eq!((client.progress, client.address), (netboot_api::Progress::Loaded, Some([10, 9, 0, 8].into())));
}

#[test]
fn only_named_relays_are_believed() {
    let (mut table, relays) = (table(true), [Ipv4Addr::new(10, 9, 0, 254)]);
    let direct = packet(MessageType::Discover, &[PXE, AMD64, (82, &[2, 1, 7, 1, 1, 9])]);
    let mut relayed = direct.clone();
    relayed[10] = 0;
    relayed[24..28].copy_from_slice(&[10, 8, 0, 1]);
    let via = Via::Relay(&relays);
    for (packet, via) in [(&direct, via), (&relayed, via), (&relayed, Via::Broadcast)] {
        assert!(exchange(&mut table, packet, via, "10.9.0.3:67").is_none() && table.clients.is_empty());
    }
    let (bytes, to) = exchange(&mut table, &relayed, via, "10.9.0.254:67").unwrap();
    let offer = Message::new(&bytes).unwrap();
    assert_eq!((to.as_str(), offer.giaddr().octets(), offer.flags().broadcast()), ("10.8.0.1:67", [10, 8, 0, 1], true));
    assert_eq!(offer.opts().last().unwrap().data(), [2, 1, 7, 1, 1, 9]);
}

#[test]
fn fuzz_proxy_dhcp() {
    let options = [PXE, AMD64, (97, UUID), (50, &[10, 9, 0, 7]), (175, &[19, 1, 1]), (82, &[1, 1, 9])];
    let seeds = [MessageType::Discover, MessageType::Request].map(|kind| packet(kind, &options));
    let mut table = table(true);
    fuzzing::check(5000, &seeds, |packet| {
        for via in [Via::Broadcast, Via::Relay(&[[10, 9, 0, 7].into()]), Via::Pxe] {
            let reply = exchange(&mut table, packet, via, "10.9.0.7:67");
            assert!(reply.is_none_or(|(bytes, _)| bytes.len() <= packet.len() * 6 / 5));
        }
        Request::decode(packet).is_some()
    });
}
