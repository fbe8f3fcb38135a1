//! Allocates addresses to LoadBalancer Services: runs [`plan`] on every change and writes `status.loadBalancer`.
//!
//! Announcers recognize these addresses by the Service conditions of [`load_balancer_class`], so only the control
//! plane needs the pool configuration.

mod annotations;
mod plan;
mod range;
mod sharing;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use apimachinery::meta;
use client::{Client, EventRecorder, Patch, resource};
use controller::Informer;
use daemon::backoff::{Backoff, cooldown_after};
use load_balancer_class::{ASSIGNED_CONDITION, BGP_CONDITION, addresses, bgp_message, is_assigned};
use serde_json::{Value, json};
use tracing::{info, warn};

pub use range::Pool;

use self::plan::Action;

/// Backoff after a failed write. A change of any Service retries earlier.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Reconciles the addresses of all Services until the informer stops. Without `pools` it only releases them.
pub async fn run(client: &Client, pools: Option<&[Pool]>, services: &Informer) {
    let events = EventRecorder::new(client.clone(), crate::NAME, None);
    let mut changes = services.subscribe();
    // The warnings of the last pass with the UIDs of their Services, to avoid duplicate events.
    let mut reported: HashSet<(String, String)> = HashSet::new();
    let mut retry = RETRY;
    loop {
        let mut failed = false;
        let known = std::mem::take(&mut reported);
        let (start, all) = (Instant::now(), services.list());
        let actions = pools.map_or_else(|| plan::release_all(&all), |pools| plan::plan(&all, pools));
        // A pass reads all Services, of which a tenant can make thousands.
        let rest = tokio::time::sleep(cooldown_after(start.elapsed()));
        for (service, action) in actions {
            let written = match &action {
                Action::Assign(ips) => assign(client, &events, &service, ips, pools.unwrap_or_default()).await,
                // Leave addresses that another controller assigned.
                Action::Release | Action::Reject(_) if is_assigned(&service) => write(client, &service, &[], "").await,
                _ => Ok(()),
            };
            failed |= written.is_err();
            // The owner must learn of it if admission refuses the address.
            let refusal = written.err().filter(|error| error.status().is_some());
            let action = refusal.map_or(action, |error| Action::Reject(error.to_string()));
            let Some((reason, message)) = warning(&action) else { continue };
            let entry = (meta::uid(&service).to_owned(), message);
            if !known.contains(&entry) {
                events.event(&service, "Warning", reason, &entry.1).await;
            }
            reported.insert(entry);
        }
        rest.await;
        tokio::select! {
            change = changes.recv() => if change.is_none() { return },
            () = retry.wait_after(!failed) => {}
        }
        // Coalesce a burst of changes into one pass.
        while changes.try_recv().is_ok() {}
    }
}

/// Returns the reason and the message of an action's Event, if that is a warning.
fn warning(action: &Action) -> Option<(&'static str, String)> {
    match action {
        Action::Assign(_) | Action::Release => None,
        Action::Reject(reason) => {
            let message = format!("Error syncing load balancer: failed to ensure load balancer: {reason}");
            Some(("SyncLoadBalancerFailed", message))
        }
        Action::Warn(text) => Some(("AnnotationIgnored", format!("Not followed: {text}"))),
    }
}

async fn assign(
    client: &Client,
    events: &EventRecorder,
    service: &Value,
    ips: &[IpAddr],
    pools: &[Pool],
) -> Result<(), client::Error> {
    write(client, service, ips, &plan::routed(ips, pools)).await?;
    info!(service = %meta::key(service), ?ips, "assigned load balancer addresses");
    events.event(service, "Normal", "EnsuredLoadBalancer", "Ensured load balancer").await;
    Ok(())
}

/// Sets or clears the ingress addresses and the conditions. Fails if the write must be retried.
async fn write(client: &Client, service: &Value, ips: &[IpAddr], routed: &str) -> Result<(), client::Error> {
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let condition = |kind: &str, message: &str| match message {
        "" => json!({"type": kind, "$patch": "delete"}),
        _ => json!({"type": kind, "status": "True", "reason": "FromPool", "lastTransitionTime": now,
            "message": message}),
    };
    let ingress: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip.to_string(), "ipMode": "VIP"})).collect();
    let balancer = (!ips.is_empty()).then(|| json!({"ingress": ingress}));
    let mut conditions = Vec::new();
    if ips.is_empty() {
        conditions.push(condition(ASSIGNED_CONDITION, ""));
    } else if !is_assigned(service) || addresses(service) != ips {
        // Its time decides who keeps a shared address, so it stays if only the announcement changes.
        conditions.push(condition(ASSIGNED_CONDITION, "machines of this cluster announce the addresses"));
    }
    if !routed.is_empty() || !bgp_message(service).is_empty() {
        conditions.push(condition(BGP_CONDITION, routed));
    }
    // The UID precondition guards against a recreated Service.
    let patch = json!({"metadata": {"uid": meta::uid(service)},
        "status": {"loadBalancer": balancer, "conditions": conditions}});
    let patch = Patch::Strategic(patch);
    let namespace = Some(meta::namespace(service));
    let name = meta::name(service);
    match client.patch(resource::SERVICES, namespace, name, Some("status"), &patch).await {
        Ok(_) => Ok(()),
        Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
        Err(error) => {
            warn!(service = %meta::key(service), %error, "failed to update load balancer status");
            Err(error)
        }
    }
}
