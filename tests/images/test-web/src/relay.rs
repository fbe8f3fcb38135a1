//! Forwards TCP connections, so that a pod can stand for a server outside.

use std::io;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};

/// Serves until the process is killed.
pub fn serve(port: &str, server: &str) -> io::Result<()> {
    for client in TcpListener::bind(format!("{}:{port}", Ipv4Addr::UNSPECIFIED))?.incoming() {
        let client = client?;
        let server = TcpStream::connect(server)?;
        for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
            std::thread::spawn(move || io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Write)));
        }
    }
    Ok(())
}
