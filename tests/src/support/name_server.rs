//! An upstream DNS server for the scenario and the benchmark of cluster DNS.
//!
//! Every name has the address [`ADDRESS`] for five minutes, or for a second if its first label is `brief`. Below
//! `first.test` none has: there the first labels `nodata`, `servfail` and `refused` choose another outcome than
//! NXDOMAIN.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

#[derive(Debug, Default)]
pub struct NameServer {
    /// Makes it answer everything with SERVFAIL.
    pub is_failing: AtomicBool,
    /// The names of all questions for addresses of IPv4.
    asked: Mutex<Vec<String>>,
}

impl NameServer {
    /// Counts the questions for a name, which ends with a dot.
    pub fn questions(&self, name: &str) -> usize {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).iter().filter(|asked| *asked == name).count()
    }

    pub async fn serve_udp(self: Arc<Self>, socket: UdpSocket) -> Result<()> {
        socket.set_nonblocking(true)?;
        let socket = tokio::net::UdpSocket::from_std(socket)?;
        let mut buffer = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut buffer).await?;
            socket.send_to(&self.respond(&buffer[..length])?, client).await?;
        }
    }

    /// Serves a connection until it fails or ends.
    pub async fn serve_stream(self: Arc<Self>, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<()> {
        loop {
            let mut query = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut query).await?;
            let response = self.respond(&query)?;
            stream.write_all(&[&u16::try_from(response.len())?.to_be_bytes(), response.as_slice()].concat()).await?;
            stream.flush().await?;
        }
    }

    fn respond(&self, query: &[u8]) -> Result<Vec<u8>> {
        let query = Message::from_vec(query)?;
        let question = query.queries.first().context("no question")?;
        let name = question.name().to_ascii();
        let is_for_address = question.query_type() == RecordType::A;
        let label = name.split('.').next().unwrap_or_default();
        let is_first = name.ends_with(".first.test.");
        let mut response = Message::response(query.metadata.id, OpCode::Query);
        response.add_query(question.clone());
        response.metadata.recursion_available = true;
        response.metadata.response_code = match (is_first, label) {
            _ if self.is_failing.load(Ordering::SeqCst) => ResponseCode::ServFail,
            (false, _) | (true, "nodata") => ResponseCode::NoError,
            (true, "servfail") => ResponseCode::ServFail,
            (true, "refused") => ResponseCode::Refused,
            (true, _) => ResponseCode::NXDomain,
        };
        if is_for_address && !is_first && response.metadata.response_code == ResponseCode::NoError {
            let ttl = if label == "brief" { 1 } else { 300 };
            response.add_answer(Record::from_rdata(question.name().clone(), ttl, RData::A(A(ADDRESS))));
        } else {
            let soa = SOA::new(Name::root(), Name::root(), 1, 300, 300, 300, 300);
            response.add_authority(Record::from_rdata(Name::root(), 300, RData::SOA(soa)));
        }
        if is_for_address {
            self.asked.lock().unwrap_or_else(PoisonError::into_inner).push(name);
        }
        Ok(response.to_vec()?)
    }
}
