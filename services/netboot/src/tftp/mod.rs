//! The TFTP server. Each transfer has its own UDP port. It sends a *window* of blocks (RFC 7440), waits for the
//! client's acknowledgement (ACK), and continues after the last block that was acknowledged.

pub mod packet;

use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use daemon::task;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use self::packet::{DATA, NOT_FOUND, Reply, Request, encode_block_number};
use crate::link::Link;
use crate::state::{Image, State, with_timeout};

/// How long to wait for the client's first ACK. Firmware repeats its first ACK sooner than this, so one lost ACK does
/// not end the transfer.
const FIRST_ACK_TIMEOUT: Duration = Duration::from_secs(10);
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(500);
/// After an ACK for only a part of the window, how long to wait for an ACK of the rest.
const REST_OF_WINDOW_TIMEOUT: Duration = Duration::from_millis(20);
/// How often one window is sent before the transfer fails.
const MAX_TRIES: usize = 60;
/// The limit of RFC 2347.
const MAX_REQUEST_BYTES: usize = 512;

pub async fn serve(listener: UdpSocket, link: &Link, state: &Arc<State>) -> io::Result<()> {
    let mut transfers = JoinSet::new();
    let mut buffer = [0; MAX_REQUEST_BYTES];
    loop {
        let (length, peer) = listener.recv_from(&mut buffer).await?;
        // Free the tasks of finished transfers.
        while transfers.try_join_next().is_some() {}
        let Some(request) = Request::decode(&buffer[..length]) else { continue };
        let Some(mac) = state.update(|table| table.authorize_download(&request.file, peer.ip())) else {
            let _ = listener.send_to(NOT_FOUND, peer).await;
            continue;
        };
        // If the image cannot be opened now, send nothing. The client then retries, whereas an error packet would
        // make the client give up.
        let Some(image) = state.image(&mac, peer.ip()).await else { continue };
        // Port 0 lets the kernel choose the port of this transfer.
        let socket = link.udp(link.address, 0)?;
        if socket.connect(peer).await.is_ok() {
            transfers.spawn(task::isolated(Transfer { socket, request, image }.run(mac, Arc::clone(state))));
        }
    }
}

struct Transfer {
    socket: UdpSocket,
    request: Request,
    image: Image,
}

impl Transfer {
    async fn run(self, mac: String, state: Arc<State>) {
        // A failure here is normal and not recorded: firmware first asks only for the size, and then aborts that
        // transfer with error 8 (option negotiation failed).
        if let Ok(acknowledged) = with_timeout(FIRST_ACK_TIMEOUT, self.begin()).await {
            state.transfer(&mac, "TFTP", self.finish(acknowledged)).await;
        }
    }

    /// Sends the first packet and returns the block number that the client acknowledges. The packet is never
    /// retransmitted. The request's source address may be forged, and retransmissions would flood the real owner of
    /// that address.
    async fn begin(&self) -> io::Result<u64> {
        // If there are no options to acknowledge, the first packet is block 1.
        let Some(options) = self.request.option_ack(self.image.size) else { return self.send_window(1..=1).await };
        self.socket.send(&options).await?;
        // The client acknowledges the options as block 0.
        self.receive_ack(0..=0).await
    }

    /// Sends all blocks after the block `acknowledged`.
    async fn finish(&self, mut acknowledged: u64) -> io::Result<()> {
        let window_after = |number| self.request.window_after(number, self.image.size);
        let mut tries = 1;
        while !window_after(acknowledged).is_empty() {
            let window = window_after(acknowledged);
            let is_last = window_after(*window.end()).is_empty();
            match with_timeout(RETRANSMIT_TIMEOUT, self.send_window(window)).await {
                Ok(number) => {
                    acknowledged = number;
                    tries = 1;
                }
                Err(error) if error.kind() == ErrorKind::TimedOut && tries < MAX_TRIES => tries += 1,
                // The last ACK may be lost, and the firmware will not repeat it, because it is already booting the
                // image.
                Err(error) if is_last && matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::ConnectionRefused) => {
                    break;
                }
                Err(error) => return Err(io::Error::other(format!("after block {acknowledged}: {error}"))),
            }
        }
        Ok(())
    }

    /// Sends a window of blocks, and returns the number of the last block that the client has acknowledged.
    async fn send_window(&self, window: RangeInclusive<u64>) -> io::Result<u64> {
        // `extent` returns the offset and the length of a block in the image. The whole window is read at once.
        let (start, _) = self.request.extent(*window.start(), self.image.size);
        let (last_offset, last_length) = self.request.extent(*window.end(), self.image.size);
        let data = self.image.read(start, (last_offset - start) as usize + last_length).await?;
        for number in window.clone() {
            let (offset, length) = self.request.extent(number, self.image.size);
            let block = &data[(offset - start) as usize..][..length];
            self.socket.send(&[&DATA[..], &encode_block_number(number), block].concat()).await?;
        }
        let last = *window.end();
        let mut number = self.receive_ack(window).await?;
        // An ACK for a part of the window does not prove that a block was lost, because a client also sends one when it
        // receives a duplicate block. Retransmitting at once would create more duplicates, so wait briefly for a later
        // ACK.
        while number < last
            && let Ok(later) = tokio::time::timeout(REST_OF_WINDOW_TIMEOUT, self.receive_ack(number + 1..=last)).await
        {
            number = later?;
        }
        Ok(number)
    }

    async fn receive_ack(&self, in_flight: RangeInclusive<u64>) -> io::Result<u64> {
        // Only the opcode and the block number or error code are needed.
        let mut header = [0; 4];
        loop {
            let length = self.socket.recv(&mut header).await?;
            match Reply::decode(&header[..length], in_flight.clone()) {
                Some(Reply::Ack(number)) => return Ok(number),
                Some(Reply::Error(code)) => return Err(io::Error::other(format!("the client sent error {code}"))),
                None => {}
            }
        }
    }
}
