//! persistentvolumeclaim-protection-controller: blocks the deletion of a claim while a pod uses it, and keeps its
//! condition Unused.

mod unused;

use std::collections::BTreeMap;

use apimachinery::{meta, tree};
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use client::{Client, ListParams};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};
use crate::{pods, protection};

const FINALIZER: &str = "kubernetes.io/pvc-protection";

pub async fn run(context: Context) {
    let claims = context.informers.get(PERSISTENTVOLUMECLAIMS);
    let all = context.informers.get(PODS);
    claims.synced().await;
    all.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&claims, move |change| to.add(meta::key(change.object())));
    let users = Mutex::new(unused::Users::default());
    let observe = |change: Change| {
        users.lock().observe(&change).into_iter().for_each(|key| queue.add(key));
        if matches!(change, Change::Deleted(_)) || is_shut_down(change.object()) {
            claim_keys(change.object()).for_each(|key| queue.add(key));
        }
    };
    let mut changes = all.subscribe();
    // All existing pods come first, or a restart would mark claims as unused for a moment.
    while let Ok(change) = changes.try_recv() {
        observe(change);
    }
    let follow = async {
        while let Some(change) = changes.recv().await {
            observe(change);
        }
    };
    let sync = async |key: String| -> Result<Action, Error> {
        // A key without a slash is a namespace.
        let Some((namespace, name)) = key.split_once('/') else {
            return release(&context.client, &claims, &all, &key).await;
        };
        let Some(claim) = claims.get(namespace, name) else { return Ok(Action::AwaitChange) };
        if seems_released(&claim, &all) {
            queue.add(namespace.to_owned());
        }
        let plan = protection::plan(&claim, FINALIZER, true);
        if plan.is_some() {
            // This write causes the next sync.
            protection::apply(&context.client, PERSISTENTVOLUMECLAIMS, &claim, plan).await?;
            return Ok(Action::AwaitChange);
        }
        let is_user = |pod: &String| all.get(namespace, pod).is_some_and(|pod| refers_to(&pod, &claim));
        let is_used = users.lock().of(&key).any(is_user);
        if let Some(new) = unused::plan(&claim, is_used, Timestamp::now()) {
            let written = context.client.update_sub(PERSISTENTVOLUMECLAIMS, Some(namespace), name, "status", &new);
            ignore_not_found(written.await)?;
        }
        Ok(Action::AwaitChange)
    };
    tokio::join!(follow, Controller::with_queue("pvcprotection", queue.clone()).workers(2).run(sync));
}

/// Tells whether a deleted claim waits for this controller, and no cached pod uses it.
fn seems_released(claim: &Value, all: &Informer) -> bool {
    let key = Key::VolumeClaim(meta::namespace(claim), meta::name(claim));
    meta::deletion_timestamp(claim).is_some()
        && meta::finalizers(claim).contains(&FINALIZER)
        && !index::find(all, key).any(|pod| uses(&pod, claim))
}

/// Removes the finalizer from a namespace's deleted claims that are not in use. The cache may not show yet that a pod
/// has got a node, so the server is asked: as upstream does, once for all claims that were deleted until then.
async fn release(client: &Client, claims: &Informer, all: &Informer, namespace: &str) -> Result<Action, Error> {
    let released = index::find(claims, Key::Terminating(namespace)).filter(|claim| seems_released(claim, all));
    let mut released: BTreeMap<_, _> = released.map(|claim| (meta::name(&claim).to_owned(), claim)).collect();
    if released.is_empty() {
        return Ok(Action::AwaitChange);
    }
    for pod in client.list(PODS, Some(namespace), &ListParams::default()).await?.items {
        for name in pods::claims(&pod) {
            if released.get(&name).is_some_and(|claim| uses(&pod, claim)) {
                released.remove(&name);
            }
        }
    }
    // A claim that cannot be written must not hold up the others.
    let mut outcome = Ok(Action::AwaitChange);
    for claim in released.values() {
        let plan = protection::plan(claim, FINALIZER, false);
        outcome = protection::apply(client, PERSISTENTVOLUMECLAIMS, claim, plan).await.and(outcome);
    }
    outcome
}

fn claim_keys(pod: &Value) -> impl Iterator<Item = String> + '_ {
    pods::claims(pod).map(|claim| format!("{}/{claim}", meta::namespace(pod)))
}

fn refers_to(pod: &Value, claim: &Value) -> bool {
    names(pod, claim) || owns(pod, claim)
}

fn names(pod: &Value, claim: &Value) -> bool {
    let mut volumes = tree::items(pod, &["spec", "volumes"]).iter();
    volumes.any(|volume| volume["persistentVolumeClaim"]["claimName"] == meta::name(claim))
}

/// Tells whether the claim is that of one of the pod's ephemeral volumes.
fn owns(pod: &Value, claim: &Value) -> bool {
    meta::is_controlled_by(claim, pod) && pods::claims(pod).any(|name| name == meta::name(claim))
}

/// Tells whether a pod protects a claim: from when it has a node until it is deleted, even if it has finished. The
/// claim of an ephemeral volume is released earlier, since a foreground deletion of the pod waits for it.
fn uses(pod: &Value, claim: &Value) -> bool {
    let has_node = !tree::str_at(pod, &["spec", "nodeName"]).is_empty();
    has_node && (names(pod, claim) || (!is_shut_down(pod) && owns(pod, claim)))
}

/// Tells whether the kubelet is done with a deleted pod, so that only finalizers keep it.
fn is_shut_down(pod: &Value) -> bool {
    pods::is_terminating(pod) && meta::deletion_grace_period_seconds(pod) == Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn claims_of_pods_with_a_node_are_in_use() {
        let pod = |node: &str, phase: &str| {
            json!({"metadata": {"name": "p", "uid": "u"}, "status": {"phase": phase},
                   "spec": {"nodeName": node, "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "b", "ephemeral": {}},
                {"name": "d", "emptyDir": {}}]}})
        };
        assert_eq!(pods::claims(&pod("n", "Running")).collect::<Vec<_>>(), ["c", "p-b"]);
        let claim = |name: &str, owner: &str| {
            let owners = json!([{"uid": owner, "controller": true}]);
            json!({"metadata": {"name": name, "ownerReferences": owners}})
        };
        let mut shut_down = pod("n", "Failed");
        shut_down["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        shut_down["metadata"]["deletionGracePeriodSeconds"] = 0.into();
        for (pod, claim, expected) in [
            (pod("n", "Running"), claim("c", ""), true),
            (pod("n", "Succeeded"), claim("c", ""), true),
            (pod("", "Pending"), claim("c", ""), false),
            (pod("n", "Running"), claim("p-b", "u"), true),
            (pod("n", "Running"), claim("p-b", "another"), false),
            (shut_down.clone(), claim("c", ""), true),
            (shut_down, claim("p-b", "u"), false),
        ] {
            assert_eq!(uses(&pod, &claim), expected, "{pod} {claim}");
        }
    }
}
