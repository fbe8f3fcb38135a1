//! Minimal HTTP/1.1 server and client.

use crate::url::split;
use crate::{datagram, dns, load};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Serves until killed. `/` returns the host name (or `text`), `/healthz` ok, `/client` the caller's address and
/// `/echo/...` the rest of the path, `/header/NAME` that header; `/redirect?...` redirects to the query. Also answers
/// UDP datagrams on the same port with the host name. `/socket` grants an upgrade to WebSocket, though without the key
/// that a browser would check, and then returns every byte. `/burn/MILLISECONDS` uses a processor, `/hold/MIB` memory
/// for as long as the client stays, and `/metrics` counts the other requests.
pub fn serve(port: u16, text: Option<&str>) -> Result<(), String> {
    // A kernel without IPv6 has no [::]; with it, [::] takes IPv4 as well.
    let any = [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))];
    let listener = TcpListener::bind(&any[..]).map_err(|e| format!("listen on port {port}: {e}"))?;
    let host = match text {
        Some(text) => text.to_owned(),
        None => std::fs::read_to_string("/proc/sys/kernel/hostname").map_err(|e| e.to_string())?.trim().to_owned(),
    };
    datagram::serve(port, &host)?;
    println!("test-web {host}: listening on port {port}");
    for stream in listener.incoming().flatten() {
        let host = host.clone();
        std::thread::spawn(move || {
            if let Err(error) = answer(&stream, &host) {
                eprintln!("test-web: {error}");
            }
        });
    }
    Ok(())
}

fn answer(stream: &TcpStream, host: &str) -> std::io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let peer = stream.peer_addr()?;
    let mut reader = BufReader::new(stream);
    let mut request = String::new();
    reader.read_line(&mut request)?;
    let mut header = String::new();
    while reader.read_line(&mut header)? > 2 {}
    let path = request.split(' ').nth(1).unwrap_or("/");
    let asked = path.strip_prefix("/header/").map(|name| format!("{name}: "));
    let value = asked.and_then(|start| header.lines().find_map(|line| line.strip_prefix(&start)));
    println!("{peer} {}", request.trim_end());
    let mut stream = stream;
    if path == "/socket" && header.to_ascii_lowercase().contains("upgrade: websocket") {
        stream.write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")?;
        return std::io::copy(&mut reader, &mut stream).map(drop);
    }
    if let Some(size) = path.strip_prefix("/hold/").and_then(|size| size.parse().ok()) {
        stream.set_read_timeout(None)?;
        return load::hold(size, reader);
    }
    let burnt = path.strip_prefix("/burn/").and_then(|time| time.parse().ok()).map(load::burn);
    if path != "/metrics" {
        load::count();
    }
    let (status, body) = match path {
        "/metrics" => ("200 OK", load::metrics()),
        _ if burnt.is_some() => ("200 OK", "done\n".to_owned()),
        "/" | "/hostname" => ("200 OK", format!("{host}\n")),
        "/healthz" => ("200 OK", "ok\n".to_owned()),
        "/client" => ("200 OK", format!("{}\n", peer.ip().to_canonical())),
        _ => match path.strip_prefix("/echo/").or(value) {
            Some(rest) => ("200 OK", format!("{rest}\n")),
            None => ("404 Not Found", "not found\n".to_owned()),
        },
    };
    let (status, location) = match path.strip_prefix("/redirect?") {
        Some(place) => ("302 Found", format!("Location: {place}\r\n")),
        None => (status, String::new()),
    };
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status}\r\n{location}Content-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

/// Fetches `http://host[:port]/path` and returns status and body.
pub fn get(url: &str) -> Result<(u16, Vec<u8>), String> {
    let (host, port, path) = split(url)?;
    let addresses = match host.parse::<IpAddr>() {
        Ok(address) => vec![address],
        Err(_) => dns::resolve(host)?,
    };
    let mut last = format!("{host} has no address");
    for address in addresses {
        match fetch(SocketAddr::new(address, port), host, path) {
            Ok(answer) => return Ok(answer),
            Err(error) => last = format!("{address} port {port}: {error}"),
        }
    }
    Err(last)
}

fn fetch(to: SocketAddr, host: &str, path: &str) -> std::io::Result<(u16, Vec<u8>)> {
    let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    parse_response(&bytes).ok_or_else(|| std::io::Error::other("the answer is not HTTP"))
}

fn parse_response(bytes: &[u8]) -> Option<(u16, Vec<u8>)> {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&bytes[..end]).ok()?;
    let status = head.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok()?;
    Some((status, bytes[end + 4..].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_answers_the_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || {
            for path in ["/", "/missing"] {
                let (stream, _) = listener.accept().unwrap();
                answer(&stream, "pod-1").unwrap();
                let _ = path;
            }
        });
        assert_eq!(get(&format!("http://127.0.0.1:{port}/")).unwrap(), (200, b"pod-1\n".to_vec()));
        assert_eq!(get(&format!("http://127.0.0.1:{port}/missing")).unwrap().0, 404);
        server.join().unwrap();
    }
}
