//! The server for HTTP boot. Firmware asks for the size with HEAD, and then sends GET on the same connection.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::socket::{Listener, Socket};
use daemon::task;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::state::{Image, State, with_timeout};

const CHUNK_BYTES: usize = 32 << 10;
/// A client that reads nothing for this long is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn serve(listener: TcpListener, state: &Arc<State>) {
    let listener = Listener::from(listener);
    let mut connections = JoinSet::new();
    loop {
        let (socket, peer) = listener.accept().await;
        // Free the tasks of the connections that have ended.
        while connections.try_join_next().is_some() {}
        connections.spawn(task::isolated(connection(BufReader::new(socket), peer.ip(), Arc::clone(state))));
    }
}

/// Serves any number of HEAD requests and at most one GET.
///
/// Until the GET, the listener's limits on unauthenticated connections apply. The GET lifts those limits, because a
/// download is bounded in another way: each open [`Image`] occupies one of the server's limited transfer *slots*.
async fn connection(mut socket: BufReader<Socket>, peer: IpAddr, state: Arc<State>) -> io::Result<()> {
    loop {
        let mut head = Vec::new();
        // Read lines up to the empty line that ends the request's headers.
        while socket.read_until(b'\n', &mut head).await? > "\r\n".len() {}
        let (method, path) = decode(&head).ok_or(ErrorKind::InvalidData)?;
        let (mac, image) = match find(method, path, peer, &state).await {
            Ok(found) => found,
            Err(status) => {
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
                return socket.write_all(response.as_bytes()).await;
            }
        };
        let size = image.size;
        let headers = format!("HTTP/1.1 200 OK\r\nContent-Type: application/efi\r\nContent-Length: {size}\r\n");
        if method == "GET" {
            socket.write_all(format!("{headers}Connection: close\r\n\r\n").as_bytes()).await?;
            socket.get_ref().pre_auth_limits().lift();
            state.transfer(&mac, "HTTP", send(&image, &mut socket)).await;
            // The kernel may still be sending buffered data, so keep the slot until the client closes the connection.
            return with_timeout(STALL_TIMEOUT, socket.read_u8()).await.map(drop);
        }
        socket.write_all(format!("{headers}\r\n").as_bytes()).await?;
    }
}

/// Parses a request with up to 32 headers, and returns its method and path.
fn decode(head: &[u8]) -> Option<(&str, &str)> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut request = httparse::Request::new(&mut headers);
    let is_complete = request.parse(head).ok()?.is_complete();
    if is_complete { request.method.zip(request.path) } else { None }
}

/// Returns the client's MAC address and its image, or the HTTP status with which to reject the request.
async fn find(method: &str, path: &str, peer: IpAddr, state: &State) -> Result<(String, Image), &'static str> {
    if !["GET", "HEAD"].contains(&method) {
        return Err("501 Not Implemented");
    }
    let mac = state.update(|table| table.authorize_download(path, peer)).ok_or("404 Not Found")?;
    let image = state.image(&mac, peer).await.ok_or("503 Service Unavailable")?;
    Ok((mac, image))
}

async fn send(image: &Image, socket: &mut BufReader<Socket>) -> io::Result<()> {
    for offset in (0..image.size).step_by(CHUNK_BYTES) {
        let chunk = image.read(offset, CHUNK_BYTES.min((image.size - offset) as usize)).await?;
        with_timeout(STALL_TIMEOUT, socket.write_all(&chunk)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::tests::{MAC, table};

    #[test]
    fn fuzz_http_boot() {
        let state = State::default();
        let discovery = false;
        state.update(|current| *current = table(discovery));
        state.update(|table| table.record_boot_request(MAC, None, "amd64"));
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        // Try 5,000 mutations of a valid request. None may get the image for any machine other than `MAC`.
        fuzzing::check(5000, &["HEAD /02-00-00-00-00-0a/corten.efi HTTP/1.1\r\nHost: a\r\n\r\n"], |head| {
            let Some((method, path)) = decode(head) else { return false };
            let found = runtime.block_on(find(method, path, [10, 0, 0, 7].into(), &state));
            let Ok((mac, _)) = found else { return false };
            assert_eq!(mac, MAC);
            true
        });
    }
}
