//! Allocates addresses to LoadBalancer Services: runs [`plan`] on every change and writes `status.loadBalancer`.
//!
//! Announcers recognize these addresses by the Service condition `corten.dev/Assigned`, so only the control plane needs
//! the pool configuration.

mod plan;
mod range;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::time::Duration;

use apimachinery::meta;
use client::{Client, EventRecorder, Informer, Patch, resource};
use daemon::backoff::Backoff;
use serde_json::{Value, json};
use tracing::{info, warn};

pub use plan::{ASSIGNED_CONDITION, addresses, is_assigned, is_managed};
pub use range::Pool;

use self::plan::Action;

/// Backoff after a failed write. A change of any Service retries earlier.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Reconciles the addresses of all Services until the informer stops. Without `pools` it only releases them.
pub async fn run(client: &Client, pools: Option<&[Pool]>, services: &Informer) {
    let events = EventRecorder::new(client.clone(), crate::NAME, None);
    let mut changes = services.subscribe();
    // The last reported error by Service UID, to avoid duplicate events.
    let mut refused: HashMap<String, String> = HashMap::new();
    let mut retry = RETRY;
    loop {
        let mut failed = false;
        let all = services.list();
        for (service, action) in pools.map_or_else(|| plan::release_all(&all), |pools| plan::plan(&all, pools)) {
            let uid = meta::uid(&service).to_owned();
            match action {
                Action::Assign(ips) => {
                    refused.remove(&uid);
                    failed |= !assign(client, &events, &service, &ips).await;
                }
                Action::Release => failed |= !write(client, &service, None).await,
                Action::Reject(reason) => {
                    // Leave addresses that another controller assigned.
                    if plan::is_assigned(&service) {
                        failed |= !write(client, &service, None).await;
                    }
                    if refused.get(&uid) != Some(&reason) {
                        let message = format!("Error syncing load balancer: failed to ensure load balancer: {reason}");
                        events.event(&service, "Warning", "SyncLoadBalancerFailed", &message).await;
                        refused.insert(uid, reason);
                    }
                }
            }
        }
        tokio::select! {
            change = changes.recv() => if change.is_none() { return },
            () = retry.wait_after(!failed) => {}
        }
        // Coalesce a burst of changes into one pass.
        while changes.try_recv().is_ok() {}
    }
}

async fn assign(client: &Client, events: &EventRecorder, service: &Value, ips: &[std::net::IpAddr]) -> bool {
    let ingress: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip.to_string(), "ipMode": "VIP"})).collect();
    if !write(client, service, Some(ingress)).await {
        return false;
    }
    info!(service = %meta::key(service), ?ips, "assigned load balancer addresses");
    events.event(service, "Normal", "EnsuredLoadBalancer", "Ensured load balancer").await;
    true
}

/// Sets or clears the ingress addresses and the Assigned condition. Returns false if the write must be retried.
async fn write(client: &Client, service: &Value, ingress: Option<Vec<Value>>) -> bool {
    let (balancer, condition) = match ingress {
        Some(ingress) => {
            let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            let condition = json!({"type": ASSIGNED_CONDITION, "status": "True", "reason": "FromPool", "lastTransitionTime": now,
                "message": "machines of this cluster announce the addresses"});
            (json!({"ingress": ingress}), condition)
        }
        None => (Value::Null, json!({"type": ASSIGNED_CONDITION, "$patch": "delete"})),
    };
    // The UID precondition guards against a recreated Service.
    let patch = json!({"metadata": {"uid": meta::uid(service)},
        "status": {"loadBalancer": balancer, "conditions": [condition]}});
    let patch = Patch::Strategic(patch);
    let (namespace, name) = (Some(meta::namespace(service)), meta::name(service));
    match client.patch(resource::SERVICES, namespace, name, Some("status"), &patch).await {
        Ok(_) => true,
        Err(error) if error.is_not_found() || error.is_conflict() => true,
        Err(error) => {
            warn!(service = %meta::key(service), %error, "failed to update load balancer status");
            false
        }
    }
}
