//! Messages between the dashboards that run on the control-plane machines.
//!
//! There are two messages: the list of signed-out sessions, and the lookup of a one-time sign-in link that another
//! machine has issued. The dashboards cannot verify each other's TLS certificates, because the cluster's owner may have
//! configured a certificate from a different CA. Instead, the messages are encrypted and authenticated with the shared
//! session key.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daemon::{task, web};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use machine_api::v1::SignIn;
use tokio::time::{sleep, timeout};

use crate::session::{Purpose, Sealer};
use crate::signed_out::{SessionList, SignedOutSessions};

/// The path at which a peer accepts the list of sessions that have signed out.
pub const ENDED: &str = "/api/peers/ended";
/// The path at which a peer redeems a sign-in link.
pub const LINK: &str = "/api/peers/link";
/// The timeout for [`ENDED`]. It is short, because the list is sent again after a failure.
const ENDED_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for [`LINK`]. It is longer than [`ENDED_TIMEOUT`] because this request cannot be retried: a peer deletes
/// the link when it answers, so the link is lost if the answer comes too late.
const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds the disk writes and messages that a flood of sign-outs causes.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(250);
/// How often the list is sent to a peer that is down or new.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: usize = 16 << 10;

/// The other dashboards. `file` lists their addresses.
pub struct Peers {
    file: PathBuf,
    /// Encrypts (`seal`) and decrypts (`open`) messages with the session key.
    sealer: Arc<Sealer>,
}

impl Peers {
    pub fn new(file: PathBuf, sealer: Arc<Sealer>) -> Peers {
        Peers { file, sealer }
    }

    /// Reads the addresses. They include this machine and former control planes, which is harmless.
    async fn addresses(&self) -> Vec<IpAddr> {
        let file = self.file.clone();
        let text = task::blocking(move || std::fs::read_to_string(file)).await.unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Asks all peers to redeem a link that this machine does not know. That happens if, for example, the virtual IP
    /// has moved since the link was issued.
    pub async fn take_link(&self, code: &str) -> Option<SignIn> {
        let question = &self.sealer.seal(Purpose::LinkWanted, &code.to_owned()).ok()?;
        let mut answers: FuturesUnordered<_> =
            self.addresses().await.into_iter().map(|ip| post(ip, LINK, question, LINK_TIMEOUT)).collect();
        while let Some(answer) = answers.next().await {
            let Some(answer) = answer else { continue };
            if let Some(link) = self.sealer.open(Purpose::LinkFound(question.as_bytes()), &answer) {
                return Some(link);
            }
        }
        None
    }

    /// Saves the list of signed-out sessions whenever it changes, and sends it to each peer until that peer has
    /// acknowledged it.
    pub async fn replicate(&self, signed_out: &Arc<SignedOutSessions>) {
        let mut changes = signed_out.list.subscribe();
        let mut up_to_date = BTreeSet::new();
        loop {
            let list = changes.borrow().clone();
            if !list.sessions.is_empty()
                && let Ok(message) = &self.sealer.seal(Purpose::Ended, &list)
            {
                let outdated = self.addresses().await.into_iter().filter(|ip| !up_to_date.contains(ip));
                let send_to = |ip| async move { post(ip, ENDED, message, ENDED_TIMEOUT).await.map(|_| ip) };
                up_to_date.extend(join_all(outdated.map(send_to)).await.into_iter().flatten());
            }
            tokio::select! {
                _ = changes.changed() => {
                    up_to_date.clear();
                    let signed_out = Arc::clone(signed_out);
                    task::blocking(move || signed_out.save()).await;
                    sleep(MIN_SYNC_INTERVAL).await;
                }
                // Merging an empty list removes the expired sessions.
                () = sleep(RETRY_INTERVAL), if !list.sessions.is_empty() => signed_out.add(SessionList::default()),
            }
        }
    }
}

/// Returns the body of a successful response, or `None` after any failure.
async fn post(peer: IpAddr, path: &str, message: &str, time_limit: Duration) -> Option<Bytes> {
    let url = format!("https://{}{path}", SocketAddr::new(peer, machine_api::web::PORT));
    let request = http::Request::post(url).body(web::body(message.to_owned())).ok()?;
    let exchange = async {
        let response = web::Client::direct(pki::unverified_client()).send(request).await.ok()?;
        if !response.status().is_success() {
            return None;
        }
        crate::reply::read(response.into_body(), MAX_RESPONSE_BYTES).await.ok()
    };
    timeout(time_limit, exchange).await.ok()?
}
