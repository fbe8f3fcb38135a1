//! An NTP server that tells this host's time.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;

/// Seconds from 1900, NTP's epoch, to 1970.
const NTP_TO_UNIX: u64 = 2_208_988_800;

/// Answers requests until the task is dropped.
pub async fn serve(socket: UdpSocket) -> Result<()> {
    serve_ahead(socket, Arc::default()).await
}

/// Like [`serve`], with a time that is `seconds` ahead.
pub async fn serve_ahead(socket: UdpSocket, seconds: Arc<AtomicU64>) -> Result<()> {
    socket.set_nonblocking(true)?;
    let socket = tokio::net::UdpSocket::from_std(socket)?;
    loop {
        let mut request = [0; 48];
        let (_, client) = socket.recv_from(&mut request).await?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)? + Duration::from_secs(seconds.load(Ordering::SeqCst));
        let stamp = ((now.as_secs() + NTP_TO_UNIX) << 32) | ((u64::from(now.subsec_nanos()) << 32) / 1_000_000_000);
        // Version 4, mode server, stratum 2; then the origin, receive and transmit timestamps.
        let reply = [&[0x24, 2][..], &[0; 22], &request[40..], &stamp.to_be_bytes(), &stamp.to_be_bytes()].concat();
        socket.send_to(&reply, client).await?;
    }
}
