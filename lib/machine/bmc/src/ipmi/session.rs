//! An IPMI 2.0 session over UDP. It retransmits lost datagrams, and ignores duplicated and forged ones.
//!
//! Requests are retried indefinitely, so the caller must set an overall timeout. [`super::rakp`] explains the
//! handshake.

use std::time::Duration;

use daemon::backoff::Backoff;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::Ipmi;
use super::packet::{self, Command, Keys, Response};
use super::rakp::{Handshake, OPERATOR, SUITE_3, SUITE_17, Suite};
use crate::Error;

// The payload types of our handshake messages. The type of each response is one higher.
const OPEN_SESSION: u8 = 0x10;
const RAKP_1: u8 = 0x12;
const RAKP_3: u8 = 0x14;

const RETRANSMISSION: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// A BMC that has not accepted cipher suite 17 (SHA-256) within this time is offered suite 3 (SHA-1). The timeout is
/// needed because some BMCs never send a rejection.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The channel number that means "the channel of this request", with the bit that asks for IPMI 2.0 data.
const THIS_CHANNEL: u8 = 0x8e;

struct Transport {
    socket: UdpSocket,
    /// The number of the last datagram sent. During the handshake it serves as the message tag, which the response
    /// echoes. Afterwards it serves as the session sequence number.
    sent: u32,
}

impl Transport {
    /// Sends one datagram, which `write` builds from its number. Then waits for a datagram that `read` accepts.
    async fn attempt<T>(
        &mut self,
        write: impl Fn(u32) -> Option<Vec<u8>>,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, Error> {
        self.sent += 1;
        let datagram = write(self.sent).ok_or_else(|| Error::Unreachable("encryption failed".to_owned()))?;
        self.socket.send(&datagram).await?;
        let mut buffer = [0; 512];
        loop {
            let length = self.socket.recv(&mut buffer).await?;
            if let Some(response) = read(&buffer[..length]) {
                return Ok(response);
            }
        }
    }

    /// Repeats [`Self::attempt`] until it is answered.
    async fn exchange<T>(
        &mut self,
        write: impl Fn(u32) -> Option<Vec<u8>>,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, Error> {
        let mut backoff = RETRANSMISSION;
        loop {
            if let Ok(response) = timeout(backoff.next_delay(), self.attempt(&write, &read)).await {
                return response;
            }
        }
    }

    /// Sends one handshake message without retransmitting it, and waits up to `limit` for the response.
    async fn step(&mut self, kind: u8, payload: &[u8], limit: Duration) -> Result<Vec<u8>, Error> {
        // `attempt` increments `sent`, so this is the tag of the message that it is about to send.
        let tag = [(self.sent + 1) as u8];
        let read = |datagram: &[u8]| Some(packet::payload(kind + 1, datagram)?.strip_prefix(&tag)?.to_vec());
        timeout(limit, self.attempt(|sent| Some(tagged(kind, sent, payload)), read))
            .await
            .unwrap_or(Err(Error::Timeout))
    }

    /// Sends Open Session requests for a cipher suite until the BMC responds.
    async fn offer<'a>(&mut self, suite: Suite, bmc: &'a Ipmi) -> Result<Handshake<'a>, Error> {
        let mut backoff = RETRANSMISSION;
        // Each side picks its own ID for the session. IPMI calls our side the console, and reserves the ID 0.
        let console_id = rand::random_range(1..=u32::MAX).to_le_bytes();
        let bmc_id = loop {
            match self.step(OPEN_SESSION, &suite.open_session_request(console_id), backoff.next_delay()).await {
                Err(Error::Timeout) => {}
                response => break suite.parse_open_session_response(&response?)?,
            }
        };
        let (username, password) = (bmc.username.as_bytes(), bmc.password.as_bytes());
        Ok(Handshake { suite, username, password, console_id, bmc_id, nonce: rand::random() })
    }

    /// Exchanges the four RAKP messages, in which both sides prove that they know the password. Returns the session
    /// keys.
    async fn authenticate(&mut self, handshake: &Handshake<'_>, limit: Duration) -> Result<Keys, Error> {
        let response = self.step(RAKP_1, &handshake.rakp1(), limit).await;
        let verified = match response.and_then(|response| handshake.rakp2(&response)) {
            Ok(verified) => verified,
            Err(error) => {
                // Tell the BMC to discard the half-open session.
                let _ = self.socket.try_send(&tagged(RAKP_3, self.sent, &handshake.abort()));
                return Err(error);
            }
        };
        let response = self.step(RAKP_3, &verified.rakp3, limit).await?;
        verified.rakp4(&response)
    }
}

/// Frames a handshake message, which starts with its tag. There is no session yet, so its ID and sequence number are 0.
fn tagged(kind: u8, tag: u32, payload: &[u8]) -> Vec<u8> {
    packet::frame(kind, [0; 4], 0, &[&[tag as u8], payload].concat())
}

/// An authenticated session. It is used for only a few commands, so their sequence numbers never repeat, and a response
/// cannot be replayed for another command.
pub struct Session {
    transport: Transport,
    keys: Keys,
    bmc_id: [u8; 4],
    /// The number of commands sent, which is also the sequence number of the last IPMI message.
    commands: u8,
}

impl Session {
    pub async fn open(bmc: &Ipmi) -> Result<Self, Error> {
        let mut transport = Transport { socket: bmc.address.connect_udp().await?, sent: 0 };
        // The specification requires this request first. Any response will do: it shows that the BMC is reachable.
        let request = Command::GET_CHANNEL_AUTHENTICATION_CAPABILITIES.request(0, &[THIS_CHANNEL, OPERATOR]);
        transport.exchange(|_| Some(packet::sessionless(&request)), |_| Some(())).await?;
        let mut handshake = match timeout(OFFER_TIMEOUT, transport.offer(SUITE_17, bmc)).await {
            Ok(Ok(handshake)) => handshake,
            _ => transport.offer(SUITE_3, bmc).await?,
        };
        let mut backoff = RETRANSMISSION;
        let keys = loop {
            match transport.authenticate(&handshake, backoff.next_delay()).await {
                // Restart the whole handshake instead of retransmitting one message. Some BMCs ignore a repeated RAKP
                // 1, and others answer it with a different nonce.
                Err(Error::Timeout) => handshake = transport.offer(handshake.suite, bmc).await?,
                keys => break keys?,
            }
        };
        // From here on, `sent` counts session sequence numbers, which start at 1.
        transport.sent = 0;
        let mut session = Self { transport, keys, bmc_id: handshake.bmc_id, commands: 0 };
        session.call(Command::SET_SESSION_PRIVILEGE_LEVEL, &[OPERATOR]).await?.success()?;
        Ok(session)
    }

    pub async fn call(&mut self, command: Command, data: &[u8]) -> Result<Response, Error> {
        self.commands += 1;
        let request = command.request(self.commands, data);
        let read = |datagram: &[u8]| command.response(self.commands, &self.keys.unseal(datagram)?);
        self.transport.exchange(|sent| self.keys.seal(self.bmc_id, sent, &request), read).await
    }
}

/// Closes the session, even if the operation has failed or timed out. The request is sent only once. If it is lost, the
/// BMC eventually expires the session.
impl Drop for Session {
    fn drop(&mut self) {
        let request = Command::CLOSE_SESSION.request(self.commands + 1, &self.bmc_id);
        if let Some(datagram) = self.keys.seal(self.bmc_id, self.transport.sent + 1, &request) {
            let _ = self.transport.socket.try_send(&datagram);
        }
    }
}
