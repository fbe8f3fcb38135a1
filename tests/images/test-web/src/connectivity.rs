//! Connection probes over TCP, UDP and SCTP in both families, and the server that answers them.
//!
//! On a stream, the client sends the size of its payload as four bytes and then the payload; a datagram is its own
//! payload. The answer is `HOSTNAME CLIENT-ADDRESS`.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::thread;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

/// The wait of a probe for each step, unless it has `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The wait of the server for a client's next byte.
const IDLE: Duration = Duration::from_secs(60);
const BACKLOG: i32 = 1024;
const LARGEST_DATAGRAM: usize = 1 << 16;

fn invalid(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, format!("cannot read {text:?}"))
}

fn open(protocol: &str, address: SocketAddr) -> io::Result<Socket> {
    let (kind, protocol) = match protocol {
        "tcp" => (Type::STREAM, Protocol::TCP),
        "udp" => (Type::DGRAM, Protocol::UDP),
        "sctp" => (Type::STREAM, Protocol::SCTP),
        other => return Err(invalid(other)),
    };
    Socket::new(Domain::for_address(address), kind, Some(protocol))
}

/// Answers probes on each `PROTOCOL:PORT`, in threads of its own. All ports are open when it returns.
pub fn listen(ports: &[&str]) -> io::Result<()> {
    let name = nix::unistd::gethostname()?.to_string_lossy().into_owned();
    for text in ports {
        let (protocol, port) = text.split_once(':').ok_or_else(|| invalid(text))?;
        let port: u16 = port.parse().map_err(|_| invalid(text))?;
        let socket = bind(protocol, (Ipv6Addr::UNSPECIFIED, port).into())
            .or_else(|_| bind(protocol, (Ipv4Addr::UNSPECIFIED, port).into()))
            .map_err(|error| io::Error::new(error.kind(), format!("{text}: {error}")))?;
        let name = name.clone();
        if protocol == "udp" {
            thread::spawn(move || answer_datagrams(&socket.into(), &name));
        } else {
            socket.listen(BACKLOG)?;
            thread::spawn(move || answer_streams(&socket.into(), &name));
        }
    }
    Ok(())
}

fn bind(protocol: &str, address: SocketAddr) -> io::Result<Socket> {
    let socket = open(protocol, address)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(protocol != "udp")?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn answer(name: &str, client: SocketAddr) -> String {
    format!("{name} {}", client.ip().to_canonical())
}

fn answer_datagrams(socket: &UdpSocket, name: &str) {
    let mut payload = vec![0; LARGEST_DATAGRAM];
    loop {
        if let Ok((_, client)) = socket.recv_from(&mut payload) {
            let _ = socket.send_to(answer(name, client).as_bytes(), client);
        }
    }
}

/// Serves SCTP too, whose one-to-one sockets take the same calls as TCP's.
fn answer_streams(listener: &TcpListener, name: &str) {
    loop {
        let Ok((mut stream, client)) = listener.accept() else { continue };
        let answer = answer(name, client);
        thread::spawn(move || -> io::Result<()> {
            let mut size = [0; 4];
            stream.set_read_timeout(Some(IDLE))?;
            stream.read_exact(&mut size)?;
            let size = u64::from(u32::from_be_bytes(size));
            if io::copy(&mut (&stream).take(size), &mut io::sink())? == size {
                stream.write_all(answer.as_bytes())?;
            }
            Ok(())
        });
    }
}

/// Tries every `PROTOCOL:ADDRESS:PORT` at once and returns a line for each. Options come before the targets.
pub fn probe(mut words: &[&str]) -> io::Result<Vec<String>> {
    let mut size = 1;
    let mut timeout = TIMEOUT;
    let mut pause = Duration::ZERO;
    while let [option @ ("--size" | "--timeout" | "--pause"), value, rest @ ..] = words {
        let value: u32 = value.parse().map_err(|_| invalid(value))?;
        match *option {
            "--size" => size = value,
            "--pause" => pause = Duration::from_millis(value.into()),
            _ => timeout = Duration::from_millis(value.into()),
        }
        words = rest;
    }
    let line = |target: &str| match exchange(target, size, timeout, pause) {
        Ok(answer) => format!("{target} ok {answer}"),
        Err(error) => match error.kind() {
            ErrorKind::ConnectionRefused => format!("{target} refused"),
            ErrorKind::TimedOut | ErrorKind::WouldBlock => format!("{target} timeout"),
            _ => format!("{target} error {error}"),
        },
    };
    thread::scope(|scope| {
        let probes: Vec<_> = words.iter().map(|target| scope.spawn(move || line(target))).collect();
        probes.into_iter().map(|probe| probe.join().map_err(|_| io::Error::other("a probe panicked"))).collect()
    })
}

/// The connection is idle for `pause` before the request.
fn exchange(target: &str, size: u32, timeout: Duration, pause: Duration) -> io::Result<String> {
    let (protocol, address) = target.split_once(':').ok_or_else(|| invalid(target))?;
    let address: SocketAddr = address.parse().map_err(|_| invalid(address))?;
    let mut socket = open(protocol, address)?;
    socket.connect_timeout(&address.into(), timeout)?;
    thread::sleep(pause);
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    let header = size.to_be_bytes().into_iter().filter(|_| protocol != "udp");
    let request: Vec<u8> = header.chain((0..size).map(|_| b'x')).collect();
    // SCTP refuses a message that is larger than its send buffer.
    request.chunks(LARGEST_DATAGRAM).try_for_each(|part| socket.write_all(part))?;
    let mut answer = [0; 512];
    match socket.read(&mut answer)? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        length => Ok(String::from_utf8_lossy(&answer[..length]).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_reports_the_answer_a_refusal_and_silence() {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let open = [format!("udp:{}", udp.local_addr().unwrap()), format!("tcp:{}", tcp.local_addr().unwrap())];
        thread::spawn(move || answer_datagrams(&udp, "pod-1"));
        thread::spawn(move || answer_streams(&tcp, "pod-1"));
        let lines = probe(&["--size", "9000", &open[0], &open[1], "tcp:127.0.0.1:1"]).unwrap();
        assert_eq!(lines[..2], open.map(|target| format!("{target} ok pod-1 127.0.0.1")));
        assert_eq!(lines[2], "tcp:127.0.0.1:1 refused");
        let silent = format!("udp:{}", silent.local_addr().unwrap());
        assert_eq!(probe(&["--timeout", "10", &silent]).unwrap(), [format!("{silent} timeout")]);
    }
}
