//! The gRPC health service (grpc.health.v1) on a minimal HTTP/2 (RFC 9113) server that handles one request at a time.

use std::io::{Read, Result, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

/// Length of the client connection preface.
const PREFACE: usize = 24;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
/// Flag of SETTINGS and PING frames.
const ACK: u8 = 1;
/// Flag of DATA and HEADERS frames.
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// Status 200 from the static table, and `content-type` from there with a value (RFC 7541).
const HEAD: &[u8] = b"\x88\x0f\x10\x10application/grpc";
const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";
const SERVING: u8 = 1;
const NOT_SERVING: u8 = 2;

/// Serves until the process is killed.
pub fn serve(port: u16) -> std::result::Result<(), String> {
    let listener =
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).map_err(|e| format!("listen on port {port}: {e}"))?;
    for stream in listener.incoming().flatten() {
        std::thread::spawn(move || answer(&stream));
    }
    Ok(())
}

fn answer(mut stream: &TcpStream) -> Result<()> {
    stream.read_exact(&mut [0; PREFACE])?;
    send(stream, SETTINGS, 0, 0, &[])?;
    let mut question = Vec::new();
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head)?;
        let [a, b, c, kind, flags, id @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload)?;
        match kind {
            SETTINGS if flags & ACK == 0 => send(stream, SETTINGS, ACK, 0, &[])?,
            PING if flags & ACK == 0 => send(stream, PING, ACK, 0, &payload)?,
            DATA => {
                question.extend(payload);
                if flags & END_STREAM != 0 {
                    let id = u32::from_be_bytes(id);
                    // A message has a five-byte prefix; its only field is the service name.
                    let status = if question.ends_with(b"\x03ill") { NOT_SERVING } else { SERVING };
                    send(stream, HEADERS, END_HEADERS, id, HEAD)?;
                    send(stream, DATA, 0, id, &[0, 0, 0, 0, 2, 8, status])?;
                    send(stream, HEADERS, END_HEADERS | END_STREAM, id, TRAILERS)?;
                    question.clear();
                }
            }
            _ => {}
        }
    }
}

fn send(mut stream: &TcpStream, kind: u8, flags: u8, id: u32, payload: &[u8]) -> Result<()> {
    let length = u32::try_from(payload.len()).unwrap_or_default().to_be_bytes();
    let head = [&length[1..], &[kind, flags], &id.to_be_bytes()].concat();
    stream.write_all(&[&head, payload].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_service_is_ill() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let server = std::thread::spawn(move || answer(&listener.accept().unwrap().0));
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        let mut response = vec![0; 9];
        client.read_exact(&mut response).unwrap();
        for (id, question, status) in [(1, &b"\0\0\0\0\0"[..], SERVING), (3, b"\0\0\0\0\x05\x0a\x03ill", NOT_SERVING)] {
            send(&client, DATA, END_STREAM, id, question).unwrap();
            response.resize(9 + HEAD.len() + 9 + 7 + 9 + TRAILERS.len(), 0);
            client.read_exact(&mut response).unwrap();
            assert_eq!(response[9 + HEAD.len() + 9 + 6], status);
        }
        client.shutdown(std::net::Shutdown::Both).unwrap();
        assert!(server.join().unwrap().is_err());
    }
}
