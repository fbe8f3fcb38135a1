//! UDP tools: a server that replies with its identity, a client with a fixed source port, and a source address spoofer.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use nix::sys::socket::sockopt::IpTransparent;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket};

use crate::{dns, url};

/// A reply that takes longer counts as lost.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Answers every datagram on this port with `text`, in a thread of its own.
pub fn serve(port: u16, text: &str) -> Result<(), String> {
    let socket = listen(port)?;
    let answer = format!("{text}\n");
    std::thread::spawn(move || {
        loop {
            // A client that has gone away makes the next call fail.
            if let Ok((_, client)) = socket.recv_from(&mut [0; 512]) {
                let _ = socket.send_to(answer.as_bytes(), client);
            }
        }
    });
    Ok(())
}

/// Sends a datagram from this port to `host:port` and returns the answer.
pub fn ask(from: u16, to: &str) -> Result<String, String> {
    let (host, port, _) = url::split(to)?;
    let address = match host.parse() {
        Ok(address) => address,
        Err(_) => *dns::resolve(host)?.first().ok_or_else(|| format!("{host} has no address"))?,
    };
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, from)).map_err(|e| format!("UDP port {from}: {e}"))?;
    let mut answer = [0; 512];
    let mut exchange = || {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.connect((address, port))?;
        socket.send(b"who is there?")?;
        socket.recv(&mut answer)
    };
    let length = exchange().map_err(|e: std::io::Error| format!("{address} port {port}: {e}"))?;
    Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
}

/// Text of the datagrams that [`forge`] sends from its own address.
const END: &[u8] = b"end";

/// Sends datagrams to a port of `to`: one from each spoofed address in `sources`, one to the IPv6 all-nodes address,
/// and finally a genuine one. Needs CAP_NET_RAW.
pub fn forge(to: Ipv4Addr, port: u16, sources: &[&str]) -> Result<(), String> {
    for source in sources {
        let sent = forged(source).and_then(|socket| socket.send_to(source.as_bytes(), (to, port)));
        sent.map_err(|e| format!("from {source} to {to}: {e}"))?;
    }
    let link = if_nametoindex("eth0").map_err(|e| format!("eth0: {e}"))?;
    let everybody = SocketAddrV6::new(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1), port, 0, link);
    // Without IPv6 in the pod there is nothing to try.
    let _ = UdpSocket::bind("[::]:0").and_then(|socket| socket.send_to(b"IPv6", everybody));
    let honest = UdpSocket::bind("0.0.0.0:0").and_then(|socket| socket.send_to(END, (to, port)));
    honest.map(drop).map_err(|e| format!("to {to}: {e}"))
}

/// Opens a socket that sends from a foreign address.
fn forged(source: &str) -> io::Result<UdpSocket> {
    let address = SocketAddrV4::new(source.parse().map_err(io::Error::other)?, 0);
    let new = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&new, IpTransparent, &true)?;
    bind(new.as_raw_fd(), &SockaddrIn::from(address))?;
    Ok(new.into())
}

/// Returns the payloads received between two genuine datagrams, that is, during one complete run of [`forge`].
pub fn hear(port: u16) -> Result<BTreeSet<String>, String> {
    let socket = listen(port)?;
    socket.set_read_timeout(Some(30 * TIMEOUT)).map_err(|e| e.to_string())?;
    let mut received = BTreeSet::new();
    let mut begun = false;
    let mut text = [0; 512];
    loop {
        let length = socket.recv(&mut text).map_err(|e| format!("UDP port {port}: {e}"))?;
        if &text[..length] != END {
            received.insert(String::from_utf8_lossy(&text[..length]).into_owned());
        } else if begun {
            return Ok(received);
        } else {
            begun = true;
        }
    }
}

fn listen(port: u16) -> Result<UdpSocket, String> {
    let any = [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))];
    UdpSocket::bind(&any[..]).map_err(|e| format!("UDP port {port}: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_answers_the_same_port_twice() {
        let free = || UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let server = free();
        let client = free();
        serve(server, "pod-1").unwrap();
        for _ in 0..2 {
            assert_eq!(ask(client, &format!("127.0.0.1:{server}")).unwrap(), "pod-1\n");
        }
    }
}
