//! Plays client and backend for one request, byte by byte, and describes what both have seen.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The final status, and the lines of the messages without what changes from one time to the next.
pub struct Seen {
    pub status: String,
    pub lines: Vec<String>,
}

/// Sends a request to a proxy, over TLS if there is a server name.
pub fn ask(proxy: IpAddr, server_name: Option<&str>, request: &str) -> Result<Seen> {
    let port = if server_name.is_some() { 443 } else { 80 };
    let stream = TcpStream::connect_timeout(&(proxy, port).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let Some(name) = server_name else { return talk(stream, request) };
    daemon::tls::install_provider();
    let tls = ClientConnection::new(Arc::new(pki::unverified_client()), name.to_owned().try_into()?)?;
    talk(StreamOwned::new(tls, stream), request)
}

fn talk(mut stream: impl Read + Write, request: &str) -> Result<Seen> {
    stream.write_all(request.as_bytes()).context("send the request")?;
    let mut stream = BufReader::new(stream);
    let mut lines = head(&mut stream)?;
    // Whether this comes depends on how soon the body arrives.
    if lines[0].contains(" 100 ") {
        lines = head(&mut stream)?;
    }
    lines[0] = lines[0].split_once(' ').context("a status line")?.1.to_owned();
    let status: String = lines[0].chars().take(3).collect();
    if status == "101" {
        stream.get_mut().write_all(b"echo\n")?;
        lines.push(line(&mut stream)?);
    } else {
        if !request.starts_with("HEAD") && !["204", "304"].contains(&status.as_str()) {
            lines.push(body(&mut stream, &lines, u64::MAX)?);
        }
        lines.retain(|line| !line.starts_with("connection:"));
    }
    // ingress-nginx removes nginx's name with a module that is not installed here.
    lines.retain(|line| !line.starts_with("date:") && line != "server: nginx");
    Ok(Seen { status, lines: lines.iter().map(|line| format!("client {line}")).collect() })
}

/// Runs a client while `backend` has a response ready. Of a proxy's own answer, only the status counts.
pub fn observe(backend: &TcpListener, response: &str, client: impl FnOnce() -> Result<Seen>) -> Result<Seen> {
    std::thread::scope(|scope| {
        let serving = scope.spawn(|| {
            let mut lines = Vec::new();
            while let Ok(more) = backend.accept().map_err(Into::into).and_then(|(stream, _)| serve(&stream, response)) {
                lines.extend(more);
            }
            lines
        });
        let seen = client();
        // A connection without a request ends the backend.
        TcpStream::connect(backend.local_addr()?)?;
        let lines = serving.join().ok().context("the backend has panicked")?;
        let mut seen = seen?;
        if lines.is_empty() || ["502", "504"].contains(&seen.status.as_str()) {
            seen.lines.clear();
        }
        seen.lines.extend(lines.iter().map(|line| format!("backend {line}")));
        Ok(seen)
    })
}

fn serve(mut stream: &TcpStream, response: &str) -> Result<Vec<String>> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut reader = BufReader::new(stream);
    let mut lines = head(&mut reader)?;
    lines.push(body(&mut reader, &lines, 0)?);
    // The proxy may end any of these with a reset.
    let _ = match response {
        "nothing" => Ok(()),
        "silence" => line(&mut reader).map(drop).map_err(std::io::Error::other),
        _ if response.contains(" 101 ") => {
            stream.write_all(response.as_bytes())?;
            writeln!(stream, "{}", line(&mut reader)?)
        }
        _ => stream.write_all(response.replacen("\r\n", "\r\nConnection: close\r\n", 1).as_bytes()),
    };
    Ok(lines)
}

fn line(stream: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    ensure!(stream.read_line(&mut line)? > 0, "the connection has closed");
    Ok(line.trim_end().to_owned())
}

fn head(stream: &mut impl BufRead) -> Result<Vec<String>> {
    let mut lines = vec![line(stream)?];
    while let Some((name, value)) = line(stream)?.split_once(':') {
        let is_random = value.trim().len() == 32 && u128::from_str_radix(value.trim(), 16).is_ok();
        lines.push(format!("{}:{}", name.to_lowercase(), if is_random { " RANDOM" } else { value }));
    }
    Ok(lines)
}

/// Reads and describes a body, which has `unframed` bytes at most if its head says nothing.
fn body(stream: &mut impl BufRead, head: &[String], unframed: u64) -> Result<String> {
    let mut text = String::new();
    if head.iter().any(|line| line == "transfer-encoding: chunked") {
        loop {
            let size = u64::from_str_radix(&line(stream)?, 16)?;
            stream.by_ref().take(size).read_to_string(&mut text)?;
            line(stream)?;
            if size == 0 {
                break;
            }
        }
    } else {
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        stream.take(length.unwrap_or(unframed)).read_to_string(&mut text)?;
    }
    Ok(format!("body of {} bytes: {text:.100}", text.len()))
}
