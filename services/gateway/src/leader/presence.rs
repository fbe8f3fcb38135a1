//! Finds the nodes whose gateway is serving, without workers having to write to the API.
//!
//! The leader keeps a TCP connection to the gateway on each node. A gateway sends one byte once its routes are loaded,
//! and closes the connection just before stopping. If the gateway crashes, the kernel closes the connection. However, a
//! healthy gateway also closes the connection every few minutes. After a normal close, the leader therefore reconnects
//! at once, and marks the node as not serving only if it cannot reconnect.

use std::collections::{BTreeMap, BTreeSet};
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

/// The timeout for connecting, the interval of TCP keepalives, and the age from which a connection counts as stable.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2)).jitter(0.5);

#[derive(Default)]
pub struct Presence {
    /// One task for each node, keyed by the node's first address.
    tasks: BTreeMap<IpAddr, AbortOnDropHandle<()>>,
    /// Whether the gateway at an address is serving. There is no entry before the first attempt to connect has ended.
    serving: watch::Sender<BTreeMap<IpAddr, bool>>,
}

impl Presence {
    /// Monitors exactly these nodes from now on, and fills in [`Node::serves`] as far as it is known.
    pub fn track(&mut self, mut nodes: Vec<Node>) -> Vec<Node> {
        let addresses: BTreeSet<IpAddr> = nodes.iter().filter_map(|node| node.addresses.first()).copied().collect();
        self.tasks.retain(|address, _| addresses.contains(address));
        for &address in &addresses {
            self.tasks.entry(address).or_insert_with(|| {
                let monitoring = monitor(address, self.serving.clone());
                AbortOnDropHandle::new(tokio::spawn(task::lasting("presence", monitoring)))
            });
        }
        self.serving.send_if_modified(|serving| {
            serving.retain(|address, _| addresses.contains(address));
            // The caller knows that these nodes are gone, so no subscriber needs to be woken.
            false
        });
        let serving = self.serving.borrow();
        for node in &mut nodes {
            node.serves = node.addresses.first().and_then(|address| serving.get(address)).copied();
        }
        nodes
    }

    /// Returns a channel that changes whenever the gateway of a monitored node starts or stops serving.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<IpAddr, bool>> {
        self.serving.subscribe()
    }
}

async fn monitor(address: IpAddr, serving: watch::Sender<BTreeMap<IpAddr, bool>>) {
    // Records whether this node serves, and wakes the subscribers only if that differs from the previous value.
    let report = |serves| serving.send_if_modified(|all| all.insert(address, serves) != Some(serves));
    let mut retry = RETRY;
    loop {
        if let Ok(Ok(mut stream)) = tokio::time::timeout(TIMEOUT, connect(address)).await {
            report(true);
            let since = tokio::time::Instant::now();
            // The gateway sends nothing more, so this read returns only when the connection ends.
            let is_normal_close = matches!(stream.read(&mut [0]).await, Ok(0));
            // A connection that ends right away must not cause a busy loop, so only a stable connection resets
            // the backoff and is reopened without delay.
            if since.elapsed() > TIMEOUT {
                retry.reset();
                if is_normal_close {
                    continue;
                }
            }
        }
        report(false);
        tokio::time::sleep(retry.next_delay()).await;
    }
}

/// Connects to a gateway, and waits for the byte by which it says that it is serving.
async fn connect(address: IpAddr) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(SocketAddr::new(address, PRESENCE_PORT)).await?;
    let keepalive = TcpKeepalive::new().with_time(TIMEOUT).with_interval(TIMEOUT).with_retries(3);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    stream.read_u8().await?;
    Ok(stream)
}
