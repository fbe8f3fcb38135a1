//! Finds the nodes on which a gateway serves, without any write by a worker.
//!
//! The leader keeps a connection to each node. A gateway sends one byte on it once it has its routes, and closes it
//! when it is about to stop. If it crashes, the kernel closes it. It also closes it every few minutes, so only a
//! failure to connect again counts.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::task;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::plan::Node;
use crate::frontend::PRESENCE_PORT;

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2)).jitter(0.5);

#[derive(Default)]
pub struct Presence {
    tasks: BTreeMap<IpAddr, AbortOnDropHandle<()>>,
    serving: watch::Sender<BTreeMap<IpAddr, bool>>,
    seen: Option<watch::Receiver<BTreeMap<IpAddr, bool>>>,
}

impl Presence {
    /// Follows exactly these nodes, and fills in what is known of them.
    pub fn follow(&mut self, mut nodes: Vec<Node>) -> Vec<Node> {
        let mut before = std::mem::take(&mut self.tasks);
        for address in nodes.iter().filter_map(|node| node.addresses.first()) {
            let start = || {
                AbortOnDropHandle::new(tokio::spawn(task::lasting("presence", follow(*address, self.serving.clone()))))
            };
            self.tasks.entry(*address).or_insert_with(|| before.remove(address).unwrap_or_else(start));
        }
        self.serving.send_modify(|serving| serving.retain(|address, _| self.tasks.contains_key(address)));
        let serving = self.seen.insert(self.serving.subscribe()).borrow_and_update();
        for node in &mut nodes {
            node.serves = node.addresses.first().and_then(|address| serving.get(address)).copied();
        }
        nodes
    }

    /// Waits for news since the last call of [`Presence::follow`].
    pub async fn changed(&mut self) {
        if let Some(seen) = &mut self.seen {
            let _ = seen.changed().await;
        }
    }
}

async fn follow(address: IpAddr, serving: watch::Sender<BTreeMap<IpAddr, bool>>) {
    let report = |serves| serving.send_if_modified(|all| all.insert(address, serves) != Some(serves));
    let mut retry = RETRY;
    loop {
        if let Ok(Ok(mut stream)) = tokio::time::timeout(TIMEOUT, probe(address)).await {
            report(true);
            let since = tokio::time::Instant::now();
            let is_closed = matches!(stream.read(&mut [0]).await, Ok(0));
            if since.elapsed() > TIMEOUT {
                retry.reset();
                if is_closed {
                    continue;
                }
            }
        }
        report(false);
        tokio::time::sleep(retry.next_delay()).await;
    }
}

async fn probe(address: IpAddr) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(SocketAddr::new(address, PRESENCE_PORT)).await?;
    let keepalive = TcpKeepalive::new().with_time(TIMEOUT).with_interval(TIMEOUT).with_retries(3);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    stream.read_u8().await?;
    Ok(stream)
}
