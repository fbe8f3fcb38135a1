//! Clients of a web server, in a network namespace of the cluster.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::Result;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Between an answer and the next request.
const PAUSE: Duration = Duration::from_millis(10);

pub struct Client {
    pub network: PathBuf,
    pub server: SocketAddr,
}

/// Requests go on until this is dropped.
pub struct Load {
    _running: mpsc::Sender<()>,
}

impl Client {
    /// Sends a request, and returns its connection.
    pub fn send(&self, path: &str) -> Result<TcpStream> {
        let mut stream = linux::netns::run_in(&self.network, || TcpStream::connect_timeout(&self.server, TIMEOUT))??;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: web.example\r\nConnection: close\r\n\r\n").as_bytes())?;
        Ok(stream)
    }

    /// Sends one request after the other. A failed one is no matter: pods come and go.
    pub fn repeat(self, path: &'static str) -> Load {
        let (running, stopped) = mpsc::channel();
        std::thread::spawn(move || {
            while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                let _ = self.send(path).map(|mut stream| io::copy(&mut stream, &mut io::sink()));
            }
        });
        Load { _running: running }
    }
}
