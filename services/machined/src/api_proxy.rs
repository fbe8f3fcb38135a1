//! The node-local API server load balancer: forwards TCP from 127.0.0.1:7445 to a healthy control-plane member, without
//! terminating TLS.
//!
//! Health checking is passive: a member whose last connection failed is tried last. A dead member therefore costs one
//! refused connection, and an unresponsive one [`CONNECT_TIMEOUT`].

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use daemon::Shutdown;
use machine_config::{Config, Role};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::{Stream, StreamExt as _};

pub(crate) const ADDRESS: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::LOCALHOST), 7445);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for an unresponsive peer. Clients with open watches would never notice one themselves.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// The API servers and their failover order. Pure.
#[derive(Debug)]
pub(crate) struct Members {
    list: Vec<Member>,
    clock: u64,
}

#[derive(Debug)]
struct Member {
    host: String,
    port: u16,
    /// Logical time of the last failure; 0 if healthy.
    failed: u64,
}

impl Members {
    /// Uses the cluster endpoint, preceded by the local API server on control-plane machines.
    pub(crate) fn of(config: &Config) -> Self {
        let endpoint = (config.cluster.endpoint.host.clone(), config.cluster.endpoint.port);
        let mut hosts = vec![endpoint];
        if matches!(config.role, Role::ControlPlane(_)) {
            hosts.insert(0, ("127.0.0.1".to_owned(), 6443));
        }
        // The endpoint may be this proxy itself, in a cluster that is only accessed from its own machines.
        hosts.retain(|(host, port)| *port != ADDRESS.1 || (host != "localhost" && host != "127.0.0.1"));
        Self::new(hosts)
    }

    fn new(hosts: Vec<(String, u16)>) -> Self {
        Self { list: hosts.into_iter().map(|(host, port)| Member { host, port, failed: 0 }).collect(), clock: 0 }
    }

    /// Returns the healthy members in order, then the failed ones, oldest failure first.
    fn order(&self) -> Vec<(usize, String, u16)> {
        let mut order: Vec<usize> = (0..self.list.len()).collect();
        order.sort_by_key(|i| self.list[*i].failed);
        order.into_iter().map(|i| (i, self.list[i].host.clone(), self.list[i].port)).collect()
    }

    fn report(&mut self, member: usize, healthy: bool) {
        self.clock += 1;
        self.list[member].failed = if healthy { 0 } else { self.clock };
    }
}

/// Forwards each connection to one of `members`, or of the latest of `updates`.
pub(crate) async fn run(
    listener: TcpListener,
    members: Members,
    mut updates: impl Stream<Item = Members> + Unpin,
    shutdown: Shutdown,
) {
    let mut members = Arc::new(Mutex::new(members));
    loop {
        let accepted = tokio::select! {
            () = shutdown.wait() => return,
            Some(update) = updates.next() => {
                members = Arc::new(Mutex::new(update));
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((client, _)) => {
                tokio::spawn(forward(client, members.clone()));
            }
            Err(error) => {
                // Out of descriptors: wait for connections to end rather than spin.
                tracing::warn!("API proxy: {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn forward(mut client: TcpStream, members: Arc<Mutex<Members>>) {
    let order = lock(&members).order();
    for (index, host, port) in order {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((host.as_str(), port))).await;
        let Ok(Ok(mut server)) = connected else {
            tracing::debug!("API server at {host}:{port} is unreachable");
            lock(&members).report(index, false);
            continue;
        };
        lock(&members).report(index, true);
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        enable_keepalive(&server);
        let _ = copy_bidirectional(&mut client, &mut server).await;
        return;
    }
}

fn enable_keepalive(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(DEAD_PEER_TIMEOUT / 3).with_interval(DEAD_PEER_TIMEOUT / 3);
    let _ = socket.set_tcp_keepalive(&keepalive);
    let _ = socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT));
}

fn lock(members: &Mutex<Members>) -> std::sync::MutexGuard<'_, Members> {
    members.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn names(members: &Members) -> String {
        members.order().into_iter().map(|(_, host, _)| host).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn failed_members_are_tried_last() {
        let mut members = Members::new(["a", "b", "c"].map(|h| (h.to_owned(), 1)).to_vec());
        assert_eq!(names(&members), "a b c");
        members.report(0, false);
        assert_eq!(names(&members), "b c a");
        members.report(1, false);
        assert_eq!(names(&members), "c a b");
        members.report(0, true);
        assert_eq!(names(&members), "a c b");
    }

    #[tokio::test]
    async fn connection_fails_over_to_live_member() {
        let dead = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let alive = server.local_addr().unwrap().port();
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = proxy.local_addr().unwrap();
        let members = Members::new(vec![("127.0.0.1".into(), dead), ("127.0.0.1".into(), alive)]);
        let (_trigger, shutdown) = Shutdown::pair();
        tokio::spawn(run(proxy, members, tokio_stream::empty(), shutdown));
        tokio::spawn(async move {
            let (mut stream, _) = server.accept().await.unwrap();
            let mut bytes = [0; 4];
            stream.read_exact(&mut bytes).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        });
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"ping").await.unwrap();
        let mut response = [0; 4];
        client.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"ping");
    }
}
