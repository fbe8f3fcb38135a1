//! A session on a network that loses, repeats and forges datagrams. The caller sets the deadline.

use std::time::Duration;

use daemon::backoff::Backoff;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::Ipmi;
use super::packet::{self, Command, Keys, Response};
use super::rakp::{Handshake, OPERATOR, SUITE_3, SUITE_17, Suite};
use crate::Error;

// Payload types. That of an answer is one more.
const OPEN_SESSION: u8 = 0x10;
const RAKP_1: u8 = 0x12;
const RAKP_3: u8 = 0x14;

const RETRANSMISSION: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// After this, silence counts as a refusal of suite 17.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The present channel, with the data of IPMI 2.0.
const THIS_CHANNEL: u8 = 0x8e;

struct Link {
    socket: UdpSocket,
    /// The number of the last datagram sent: its tag in the handshake, then its session sequence number.
    sent: u32,
}

impl Link {
    /// Sends once, and waits until `read` takes an answer. `write` gets the datagram's number.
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
            if let Some(answer) = read(&buffer[..length]) {
                return Ok(answer);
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
            if let Ok(answer) = timeout(backoff.next_delay(), self.attempt(&write, &read)).await {
                return answer;
            }
        }
    }

    /// Takes one step of the handshake, once.
    async fn step(&mut self, kind: u8, payload: &[u8], patience: Duration) -> Result<Vec<u8>, Error> {
        let tag = [(self.sent + 1) as u8];
        let read = |datagram: &[u8]| Some(packet::payload(kind + 1, datagram)?.strip_prefix(&tag)?.to_vec());
        timeout(patience, self.attempt(|sent| Some(tagged(kind, sent, payload)), read))
            .await
            .unwrap_or(Err(Error::Timeout))
    }

    async fn offer<'a>(&mut self, suite: Suite, bmc: &'a Ipmi) -> Result<Handshake<'a>, Error> {
        let (mut backoff, console_id) = (RETRANSMISSION, rand::random_range(1..=u32::MAX).to_le_bytes());
        let bmc_id = loop {
            match self.step(OPEN_SESSION, &suite.offer(console_id), backoff.next_delay()).await {
                Err(Error::Timeout) => {}
                answer => break suite.accepted(&answer?)?,
            }
        };
        let (username, password) = (bmc.username.as_bytes(), bmc.password.as_bytes());
        Ok(Handshake { suite, username, password, console_id, bmc_id, nonce: rand::random() })
    }

    async fn authenticate(&mut self, handshake: &Handshake<'_>, patience: Duration) -> Result<Keys, Error> {
        let answer = self.step(RAKP_1, &handshake.rakp1(), patience).await;
        let proven = answer.and_then(|answer| handshake.rakp2(&answer)).inspect_err(|_| {
            let _ = self.socket.try_send(&tagged(RAKP_3, self.sent, &handshake.abort()));
        })?;
        let answer = self.step(RAKP_3, &proven.rakp3, patience).await?;
        proven.rakp4(&answer)
    }
}

fn tagged(kind: u8, tag: u32, payload: &[u8]) -> Vec<u8> {
    packet::frame(kind, [0; 4], 0, &[&[tag as u8], payload].concat())
}

/// It serves a few commands, each with a number of its own, so no answer can be replayed for another.
pub struct Session {
    link: Link,
    keys: Keys,
    bmc_id: [u8; 4],
    commands: u8,
}

impl Session {
    pub async fn open(bmc: &Ipmi) -> Result<Self, Error> {
        let mut link = Link { socket: bmc.address.connect_udp().await?, sent: 0 };
        // The specification begins with this. Any answer shows that the BMC is there.
        let greeting = Command::GET_CHANNEL_AUTHENTICATION_CAPABILITIES.request(0, &[THIS_CHANNEL, OPERATOR]);
        link.exchange(|_| Some(packet::sessionless(&greeting)), |_| Some(())).await?;
        let mut handshake = match timeout(OFFER_TIMEOUT, link.offer(SUITE_17, bmc)).await {
            Ok(Ok(handshake)) => handshake,
            _ => link.offer(SUITE_3, bmc).await?,
        };
        let mut backoff = RETRANSMISSION;
        let keys = loop {
            match link.authenticate(&handshake, backoff.next_delay()).await {
                // Begins anew: some BMCs ignore a repeated RAKP 1, and others answer it with another nonce.
                Err(Error::Timeout) => handshake = link.offer(handshake.suite, bmc).await?,
                keys => break keys?,
            }
        };
        link.sent = 0;
        let mut session = Self { link, keys, bmc_id: handshake.bmc_id, commands: 0 };
        session.call(Command::SET_SESSION_PRIVILEGE_LEVEL, &[OPERATOR]).await?.success()?;
        Ok(session)
    }

    pub async fn call(&mut self, command: Command, data: &[u8]) -> Result<Response, Error> {
        self.commands += 1;
        let request = command.request(self.commands, data);
        let read = |datagram: &[u8]| command.response(self.commands, &self.keys.unseal(datagram)?);
        self.link.exchange(|sent| self.keys.seal(self.bmc_id, sent, &request), read).await
    }
}

/// Also after an error or a deadline. If this datagram is lost, the session expires in the BMC.
impl Drop for Session {
    fn drop(&mut self) {
        let request = Command::CLOSE_SESSION.request(self.commands + 1, &self.bmc_id);
        if let Some(datagram) = self.keys.seal(self.bmc_id, self.link.sent + 1, &request) {
            let _ = self.link.socket.try_send(&datagram);
        }
    }
}
