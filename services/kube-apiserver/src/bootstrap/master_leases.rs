//! Upstream's lease endpoint reconciler. Each server keeps a key with its address alive in the store, and makes these
//! addresses the endpoints of the Service `kubernetes`.

use std::net::IpAddr;
use std::time::Duration;

use api_resources::errors::ApiError;

use super::{Writer, kubernetes_service};
use crate::state::{Shared, State};
use crate::storage::etcd;

/// Seconds after which a server that has died is no endpoint any more.
const TTL: i64 = 15;
const INTERVAL: Duration = Duration::from_secs(5);
/// Kept short, because the store may be gone already.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// Announces this server and follows the others until shutdown.
pub async fn run(state: Shared) {
    let Some(address) = kubernetes_service::address(&state.config) else { return state.shutdown.wait().await };
    let mut lease = None;
    loop {
        let round = async {
            if let Err(error) = renew(&state, address, &mut lease).await {
                tracing::warn!(%error, "failed to reconcile the endpoints of the kubernetes Service");
            }
            tokio::time::sleep(INTERVAL).await;
        };
        tokio::select! {
            biased;
            () = state.shutdown.wait() => return,
            () = round => {}
        }
    }
}

async fn renew(state: &State, address: IpAddr, lease: &mut Option<i64>) -> Result<(), ApiError> {
    let store = state.storage.store();
    if store.is_disk_full().await {
        return remove(state, address).await;
    }
    let id = match *lease {
        Some(id) if store.keep_alive(id).await? => id,
        _ => *lease.insert(store.grant(TTL).await?),
    };
    let key = key(state, address);
    if store.get(&key).await?.is_none_or(|entry| entry.lease != id) {
        let value = kubernetes_service::endpoints(&[address], state.config.secure_port).to_string();
        store.txn(Vec::new(), vec![etcd::put(&key, value.into(), id)], Vec::new()).await?;
    }
    kubernetes_service::reconcile(&Writer::new(state)).await
}

/// Waits for the shutdown, and takes this server out of the endpoints at once.
pub async fn withdraw(state: Shared) {
    state.shutdown.wait().await;
    let Some(address) = kubernetes_service::address(&state.config).filter(|_| state.is_started()) else { return };
    if !matches!(tokio::time::timeout(WITHDRAW_TIMEOUT, remove(&state, address)).await, Ok(Ok(()))) {
        tracing::warn!("this server stays an endpoint of the kubernetes Service until its lease expires");
    }
}

async fn remove(state: &State, address: IpAddr) -> Result<(), ApiError> {
    let store = state.storage.store();
    let key = key(state, address);
    if let Some(entry) = store.get(&key).await? {
        // After a conflict the key belongs to this server's successor.
        let _ = store.remove(&key, entry.mod_revision).await?;
    }
    kubernetes_service::reconcile(&Writer::new(state)).await
}

fn key(state: &State, address: IpAddr) -> Vec<u8> {
    format!("{}{address}", state.storage.store().master_leases()).into_bytes()
}

/// Lists the addresses that the Service should have, as seen by the server at `own`.
pub(super) async fn addresses(state: &State, own: IpAddr) -> Result<Vec<IpAddr>, ApiError> {
    let store = state.storage.store();
    let prefix = store.master_leases();
    let entries = store.page(&prefix, "", 0, 0).await?.entries;
    let address = |entry: &etcd::Entry| str::from_utf8(entry.key.get(prefix.len()..)?).ok()?.parse().ok();
    let is_leaving = state.shutdown.triggered() || store.is_disk_full().await;
    Ok(select(entries.iter().filter_map(address).collect(), own, is_leaving))
}

fn select(mut announced: Vec<IpAddr>, own: IpAddr, is_leaving: bool) -> Vec<IpAddr> {
    // An EndpointSlice has addresses of one family.
    announced.retain(|other| *other != own && other.is_ipv4() == own.is_ipv4());
    if !is_leaving || announced.is_empty() {
        announced.push(own);
    }
    announced.sort();
    announced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_lists_itself_unless_it_leaves_to_others() {
        let list = |text: &str| text.split_whitespace().map(|ip| ip.parse().unwrap()).collect::<Vec<IpAddr>>();
        for (announced, is_leaving, expected) in [
            ("", false, "10.0.0.2"),
            ("10.0.0.3 fd00::1 10.0.0.2 10.0.0.1", false, "10.0.0.1 10.0.0.2 10.0.0.3"),
            ("10.0.0.3 10.0.0.2", true, "10.0.0.3"),
            ("", true, "10.0.0.2"),
        ] {
            assert_eq!(select(list(announced), "10.0.0.2".parse().unwrap(), is_leaving), list(expected));
        }
    }
}
