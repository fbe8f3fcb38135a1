//! service-cidr-controller: maintains the Ready condition of ServiceCIDRs, and blocks the deletion of one while it
//! contains an allocated IP that no other ServiceCIDR covers.

mod plan;

use std::sync::Arc;

use apimachinery::meta;
use client::{Client, Patch};
use controller::{Action, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::context::Context;
use crate::handlers;
use crate::resource::{IPADDRESSES, SERVICECIDRS};

struct Reconciler {
    client: Client,
    ranges: Informer,
    addresses: Informer,
}

pub async fn run(context: Context) {
    let reconciler = Arc::new(Reconciler {
        ranges: context.informers.get(SERVICECIDRS),
        addresses: context.informers.get(IPADDRESSES),
        client: context.client,
    });
    reconciler.ranges.synced().await;
    reconciler.addresses.synced().await;
    let queue = WorkQueue::new();
    // ServiceCIDRs are few and can overlap, so enqueue all of them. IPAddresses affect only their terminating ones.
    for (informer, all) in [(&reconciler.ranges, true), (&reconciler.addresses, false)] {
        let ranges = reconciler.ranges.clone();
        let to = queue.clone();
        handlers::on_change(informer, move |change| {
            let holds = |range: &Value| meta::name(change.object()).parse().is_ok_and(|ip| plan::contains(range, ip));
            let concerned = ranges.iter().filter(|r| all || meta::deletion_timestamp(r).is_some() && holds(r));
            concerned.for_each(|range| to.add(meta::name(&range).to_owned()));
        });
    }
    Controller::with_queue("service-cidrs", queue).run(|name| sync(&reconciler, name)).await;
}

async fn sync(reconciler: &Reconciler, name: String) -> Result<Action, Error> {
    let Some(range) = reconciler.ranges.get("", &name) else { return Ok(Action::AwaitChange) };
    let addresses = if meta::deletion_timestamp(&range).is_some() { reconciler.addresses.list() } else { Vec::new() };
    let used: Vec<&str> = addresses.iter().map(|address| meta::name(address)).collect();
    let plan = plan::plan(&range, &reconciler.ranges.list(), &used, Timestamp::now());
    if let Some(finalizers) = plan.finalizers {
        let metadata = json!({"uid": meta::uid(&range), "resourceVersion": meta::resource_version(&range),
                              "finalizers": finalizers});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        ignore_not_found(reconciler.client.patch(SERVICECIDRS, None, &name, None, &patch).await)?;
        return Ok(Action::AwaitChange);
    }
    if let Some(status) = plan.status {
        let mut new = Value::clone(&range);
        new["status"] = status;
        ignore_not_found(reconciler.client.update_sub(SERVICECIDRS, None, &name, "status", &new).await)?;
    }
    Ok(plan.next.map_or(Action::AwaitChange, Action::Requeue))
}
