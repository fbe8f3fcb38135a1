//! What the dashboards of the control planes tell each other: who has signed out, and what a link stands for.
//!
//! They cannot verify each other's certificates, which may be the owner's. The messages are sealed instead.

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

pub const ENDED: &str = "/api/peers/ended";
pub const LINK: &str = "/api/peers/link";
/// For news of a sign-out, which is sent again.
const ENDED_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer, because a link is lost if the peer has handed it over and the answer comes too late.
const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// Between rounds, which bounds the writes that a flood of sign-outs causes.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(250);
/// For a peer that is down, or new.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub struct Peers {
    file: PathBuf,
    sealer: Arc<Sealer>,
}

impl Peers {
    pub fn new(file: PathBuf, sealer: Arc<Sealer>) -> Peers {
        Peers { file, sealer }
    }

    /// Includes this machine and former ones, neither of which does harm.
    fn addresses(&self) -> Vec<IpAddr> {
        std::fs::read_to_string(&self.file).unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Asks for a link that was issued elsewhere, as when the virtual IP has moved.
    pub async fn take_link(&self, code: &str) -> Option<SignIn> {
        let question = &self.sealer.seal(Purpose::LinkWanted, &code.to_owned()).ok()?;
        let mut answers: FuturesUnordered<_> =
            self.addresses().into_iter().map(|ip| post(ip, LINK, question, LINK_TIMEOUT)).collect();
        while let Some(answer) = answers.next().await {
            if let Some(found) =
                answer.and_then(|answer| self.sealer.open(Purpose::LinkFound(question.as_bytes()), &answer))
            {
                return Some(found);
            }
        }
        None
    }

    /// Stores each new list, and sends it to every peer until that has it.
    pub async fn replicate(&self, signed_out: &Arc<SignedOutSessions>) {
        let mut changes = signed_out.list.subscribe();
        let mut up_to_date = BTreeSet::new();
        loop {
            let list = changes.borrow().clone();
            if let (false, Ok(message)) = (list.sessions.is_empty(), &self.sealer.seal(Purpose::Ended, &list)) {
                let others = self.addresses().into_iter().filter(|ip| !up_to_date.contains(ip));
                let tell = |ip| async move { post(ip, ENDED, message, ENDED_TIMEOUT).await.map(|_| ip) };
                up_to_date.extend(join_all(others.map(tell)).await.into_iter().flatten());
            }
            tokio::select! {
                _ = changes.changed() => {
                    up_to_date.clear();
                    let signed_out = Arc::clone(signed_out);
                    let _ = tokio::task::spawn_blocking(task::isolated_blocking(move || signed_out.save())).await;
                    sleep(MIN_SYNC_INTERVAL).await;
                }
                // Adding nothing drops what has expired.
                () = sleep(RETRY_INTERVAL), if !list.sessions.is_empty() => signed_out.add(SessionList::default()),
            }
        }
    }
}

async fn post(peer: IpAddr, path: &str, message: &str, limit: Duration) -> Option<Bytes> {
    let url = format!("https://{}{path}", SocketAddr::new(peer, machine_api::web::PORT));
    let request = http::Request::post(url).body(web::body(message.to_owned())).ok()?;
    let exchange = async {
        let response = web::Client::new(pki::unverified_client()).send(request).await.ok()?;
        let body = response.status().is_success().then_some(response.into_body())?;
        crate::reply::read(body, 16 << 10).await.ok()
    };
    timeout(limit, exchange).await.ok()?
}
