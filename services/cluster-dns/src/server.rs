//! The UDP and TCP listeners on the cluster DNS address.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::{Outcome, Shutdown};
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use parking_lot::RwLock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tracing::debug;

use crate::answer::{Answer, Sections, answer};
use crate::forward::{Forwarded, Forwarder};
use crate::transport::{EDNS_UDP_BYTES, PLAIN_UDP_BYTES, Transport};
use crate::zone::Zone;

/// Maximum number of concurrent TCP connections. UDP clients are unaffected by it.
const CONNECTIONS_MAX: usize = 256;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Handles DNS messages in wire format.
pub struct Resolver {
    zone: Arc<RwLock<Zone>>,
    forwarder: Forwarder,
    synced: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Resolver {
    /// Cluster names get SERVFAIL until `synced` returns true, because clients would trust a premature NXDOMAIN.
    pub fn new(
        zone: Arc<RwLock<Zone>>,
        forwarder: Forwarder,
        synced: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Resolver { zone, forwarder, synced: Box::new(synced) }
    }

    /// Returns the encoded response, or `None` if the message is dropped.
    async fn respond(&self, question: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let request = Message::from_vec(question).ok()?;
        if request.metadata.message_type != MessageType::Query {
            return None;
        }
        let mut response = Message::response(request.metadata.id, request.metadata.op_code);
        response.metadata.recursion_desired = request.metadata.recursion_desired;
        response.metadata.recursion_available = true;
        response.add_queries(request.queries.clone());
        if request.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(EDNS_UDP_BYTES);
            response.set_edns(edns);
        }
        let sections = match (request.metadata.op_code, request.queries.as_slice()) {
            (OpCode::Query, [query]) => {
                let found = answer(&self.zone.read(), query);
                match found {
                    Answer::Forward => match self.forwarder.forward(question, transport).await {
                        Forwarded::Answer(answer) => return Some(answer),
                        Forwarded::Failed => Sections::failure(ResponseCode::ServFail),
                        Forwarded::Busy => return None,
                    },
                    _ if !(self.synced)() => Sections::failure(ResponseCode::ServFail),
                    Answer::Authoritative(sections) => {
                        response.metadata.authoritative = true;
                        sections
                    }
                    Answer::Alias { aliases, target } => self.resolve_external(aliases, target, query).await?,
                }
            }
            (OpCode::Query, _) => Sections::failure(ResponseCode::FormErr),
            _ => Sections::failure(ResponseCode::NotImp),
        };
        response.metadata.response_code = sections.code;
        response.insert_answers(rotate_addresses(sections.answers, rand::random_range(0..=usize::MAX)));
        response.insert_authorities(sections.authorities);
        response.insert_additionals(sections.additionals);
        let limit = match (transport, &request.edns) {
            (Transport::Tcp, _) => u16::MAX,
            (Transport::Udp, None) => PLAIN_UDP_BYTES,
            (Transport::Udp, Some(edns)) => edns.max_payload().clamp(PLAIN_UDP_BYTES, EDNS_UDP_BYTES),
        };
        encode_truncated(response, usize::from(limit))
    }

    /// Resolves the external target of a CNAME chain, because the stub resolvers in pods do not follow CNAMEs.
    async fn resolve_external(&self, aliases: Vec<Record>, target: Name, query: &Query) -> Option<Sections> {
        match self.forwarder.look_up(target, query.query_type()).await {
            Forwarded::Answer(found) => Some(Sections {
                code: found.metadata.response_code,
                answers: aliases.into_iter().chain(found.answers).collect(),
                authorities: found.authorities,
                additionals: Vec::new(),
            }),
            Forwarded::Failed => Some(Sections::failure(ResponseCode::ServFail)),
            Forwarded::Busy => None,
        }
    }
}

/// Rotates the address records for load balancing. Most clients use the first, and some only see the first few dozen.
fn rotate_addresses(mut answers: Vec<Record>, random: usize) -> Vec<Record> {
    let is_address = |record: &Record| matches!(record.record_type(), RecordType::A | RecordType::AAAA);
    let aliases = answers.iter().take_while(|record| !is_address(record)).count();
    let addresses = &mut answers[aliases..];
    if !addresses.is_empty() {
        addresses.rotate_left(random % addresses.len());
    }
    answers
}

/// Encodes a response in at most `limit` bytes. Additional records are dropped silently (RFC 2181). If the answers do
/// not fit, sets TC and keeps as many as possible, since some clients never retry over TCP.
fn encode_truncated(mut response: Message, limit: usize) -> Option<Vec<u8>> {
    let whole = response.to_vec().ok()?;
    if whole.len() <= limit && whole[2] & 0x02 == 0 {
        return Some(whole);
    }
    response.additionals.clear();
    let answers = std::mem::take(&mut response.answers);
    let mut encode = |count: usize| {
        response.answers = answers[..count].to_vec();
        response.metadata.truncation = count < answers.len();
        response.to_vec().ok().filter(|bytes| bytes.len() <= limit)
    };
    if let Some(bytes) = encode(answers.len()) {
        return Some(bytes);
    }
    let (mut fits, mut too_many) = (0, answers.len());
    while fits + 1 < too_many {
        let middle = fits.midpoint(too_many);
        if encode(middle).is_some() { fits = middle } else { too_many = middle }
    }
    encode(fits)
}

pub async fn serve(address: SocketAddr, resolver: Arc<Resolver>, shutdown: Shutdown) -> Outcome {
    let udp = Arc::new(UdpSocket::bind(address).await.map_err(|e| format!("UDP {address}: {e}"))?);
    let tcp = TcpListener::bind(address).await.map_err(|e| format!("TCP {address}: {e}"))?;
    let limit = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        tokio::select! {
            () = shutdown.wait() => return Ok(()),
            received = udp.recv_from(&mut buffer) => {
                // Ignore ICMP errors caused by earlier responses.
                let Ok((length, peer)) = received else { continue };
                let (question, udp, resolver) = (buffer[..length].to_vec(), Arc::clone(&udp), Arc::clone(&resolver));
                tokio::spawn(async move {
                    if let Some(answer) = resolver.respond(&question, Transport::Udp).await {
                        let _ = udp.send_to(&answer, peer).await;
                    }
                });
            }
            accepted = tcp.accept() => {
                let Ok((stream, _)) = accepted else { continue };
                let Ok(permit) = Arc::clone(&limit).try_acquire_owned() else { continue };
                let resolver = Arc::clone(&resolver);
                tokio::spawn(async move {
                    if let Err(error) = serve_stream(stream, &resolver).await {
                        debug!(%error, "DNS over TCP");
                    }
                    drop(permit);
                });
            }
        }
    }
}

async fn serve_stream(mut stream: TcpStream, resolver: &Resolver) -> std::io::Result<()> {
    loop {
        let Ok(question) = tokio::time::timeout(IDLE_TIMEOUT, read(&mut stream)).await else { return Ok(()) };
        let Some(answer) = resolver.respond(&question?, Transport::Tcp).await else { return Ok(()) };
        let length = u16::try_from(answer.len()).map_err(std::io::Error::other)?;
        let message = [&length.to_be_bytes(), answer.as_slice()].concat();
        match tokio::time::timeout(IDLE_TIMEOUT, stream.write_all(&message)).await {
            Ok(written) => written?,
            Err(_) => return Ok(()),
        }
    }
}

async fn read(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut question = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut question).await?;
    Ok(question)
}

#[cfg(test)]
mod tests;
