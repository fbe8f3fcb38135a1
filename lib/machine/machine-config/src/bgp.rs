//! The section `machine.network.bgp`, and the fields of a load balancer pool that concern BGP.

use std::net::IpAddr;
use std::time::Duration;

use bgp_api::{Peer, Remote, Settings};

use crate::reader::{Field, Map};
use crate::settings::{distinct, duration};
use crate::values::{self, Invalid};

/// Short, because it is all that tells a router without BFD of a dead machine.
const HOLD_TIME: Duration = Duration::from_secs(9);
/// Each Service of a pool has them in its status.
const MAX_COMMUNITIES: usize = 32;

pub(crate) fn read(map: Map<'_>) -> Option<Settings> {
    let asn = asn(&map);
    let listed = map.required("peers");
    let pod_ranges = map.optional("podRanges").and_then(|f| f.boolean()).unwrap_or_default();
    map.finish();
    let listed = listed?;
    if listed.json().as_array().is_some_and(Vec::is_empty) {
        listed.reject("must not be empty");
    }
    let mut peers: Vec<Peer> = Vec::new();
    for field in listed.list() {
        match peer(field.map()) {
            Some(peer) if peers.iter().any(|other| other.remote == peer.remote) => field.reject("is listed twice"),
            peer => peers.extend(peer),
        }
    }
    Some(Settings { asn: asn?, peers, pod_ranges })
}

fn asn(map: &Map<'_>) -> Option<u32> {
    let field = map.required("asn")?;
    let asn = field.number(1, u32::MAX - 1)?;
    // RFC 6793 and RFC 7300.
    if [23_456, 65_535].contains(&asn) {
        field.reject(format!("{asn} is reserved"));
    }
    Some(asn)
}

fn peer(map: Map<'_>) -> Option<Peer> {
    let remote = remote(&map);
    let asn = asn(&map);
    let password = map.optional("password").and_then(|f| f.parse_secret(password));
    let hold_time = map.optional("holdTime").and_then(|f| duration(&f, 3..=3600)).unwrap_or(HOLD_TIME);
    let bfd = map.optional("bfd").and_then(|f| f.boolean()).unwrap_or_default();
    map.finish();
    Some(Peer { remote: remote?, asn: asn?, password, hold_time, bfd })
}

fn remote(map: &Map<'_>) -> Option<Remote> {
    let Some(link) = map.optional("link") else { return map.required("address")?.parse(address).map(Remote::Address) };
    if map.optional("address").is_some() {
        link.reject("cannot be combined with address");
    }
    link.parse(values::interface).map(Remote::Link)
}

fn address(text: &str) -> Result<IpAddr, Invalid> {
    match values::address(text)?.to_canonical() {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => Err("is link-local: name the interface instead".into()),
        ip if ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() => Err("is not a router's address".into()),
        ip => Ok(ip),
    }
}

fn password(text: &str) -> Result<String, Invalid> {
    // The kernel's TCP_MD5SIG_MAXKEYLEN.
    if text.len() <= 80 { Ok(text.to_owned()) } else { Err("must have at most 80 bytes".into()) }
}

/// Returns the communities of a pool that is announced by BGP.
pub(crate) fn of_pool(pool: &Map<'_>) -> Option<Vec<String>> {
    let way =
        |text: &str| if ["l2", "bgp"].contains(&text) { Ok(text == "bgp") } else { Err("is not l2 or bgp".into()) };
    let is_bgp = pool.optional("announce").map_or(Some(false), |f| f.parse(way));
    let communities = pool.optional("communities").map(|field| {
        let communities = distinct(&field.list(), community);
        if is_bgp == Some(false) && !communities.is_empty() {
            field.reject("needs announce: bgp");
        } else if communities.len() > MAX_COMMUNITIES {
            field.reject(format!("must have at most {MAX_COMMUNITIES} items"));
        }
        communities
    });
    is_bgp?.then(|| communities.unwrap_or_default())
}

fn community(field: &Field<'_>) -> Option<String> {
    const FORMS: &str = "is not a community such as 64512:100, 4200000000:1:2, no-export or no-advertise";
    field.parse(|text| bgp_api::community(text).map(|_| text.to_owned()).ok_or_else(|| FORMS.into()))
}

#[cfg(test)]
mod tests {
    use crate::tests::documents;
    use crate::{Document, Effect};

    fn peers(list: &str) -> String {
        format!("machine: {{network: {{bgp: {{asn: 4200000000, peers: [{list}]}}}}}}")
    }

    #[test]
    fn wrong_values_name_their_field() {
        let base = Document::read("c", &documents().controlplane).unwrap();
        let pool = |more| format!("cluster: {{loadBalancerPools: [{{name: a, addresses: [192.0.2.1], {more}}}]}}");
        let long = "x".repeat(81);
        for (patch, expected) in [
            (peers(""), "bgp.peers: must not be empty"),
            (peers("{asn: 1}"), "peers[0].address: is required"),
            (peers("{link: a, address: 10.0.0.1, asn: 1}"), "link: cannot be combined"),
            (peers("{address: 'fe80::1', asn: 1}"), "name the interface"),
            (peers("{address: 0.0.0.0, asn: 1}"), "not a router's"),
            (peers("{link: a, asn: 1}, {link: a, asn: 2}"), "peers[1]: is listed twice"),
            (peers("{link: a, asn: 23456}"), "asn: 23456 is reserved"),
            (peers("{link: a, asn: 1, holdTime: 2s}"), "holdTime: \"2s\" must be from 3s"),
            (peers(&format!("{{link: a, asn: 1, password: {long}}}")), "password: must have at most 80"),
            (pool("announce: ospf"), "announce: \"ospf\" is not l2 or bgp"),
            (pool("communities: [no-export]"), "communities: needs announce: bgp"),
            (pool("announce: bgp, communities: ['65536:1']"), "communities[0]: \"65536:1\" is not a community"),
        ] {
            let found = base.clone().patch("p", &patch).unwrap().check().unwrap_err().to_string();
            assert!(found.contains(expected) && !found.contains(&long), "{patch}: {found}");
        }
    }

    #[test]
    fn peers_change_at_once_and_their_passwords_are_secret() {
        let old = Document::read("c", &documents().worker).unwrap();
        let new = old.clone().patch("p", &peers("{link: eth1, asn: 1, password: open-sesame}")).unwrap();
        assert!(crate::changes(&old, &new).iter().all(|change| change.effect == Effect::Live));
        assert!(!new.redacted().text.contains("open-sesame"));
    }
}
