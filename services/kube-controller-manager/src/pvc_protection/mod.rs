//! persistentvolumeclaim-protection-controller: blocks the deletion of a claim while a pod uses it.

use apimachinery::{meta, tree};
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use client::{Change, ListParams, WorkQueue};
use serde_json::Value;

use crate::context::Context;
use crate::error::Error;
use crate::worker::{self, Next};
use crate::{pods, protection};

const FINALIZER: &str = "kubernetes.io/pvc-protection";

pub async fn run(context: Context) {
    let claims = context.informers.get(PERSISTENTVOLUMECLAIMS);
    let all = context.informers.get(PODS);
    claims.synced().await;
    all.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    worker::on_change(&claims, move |change| to.add(meta::key(change.object())));
    let to = queue.clone();
    worker::on_change(&all, move |change| {
        let pod = change.object();
        if matches!(change, Change::Deleted(_)) || is_shut_down(pod) {
            pods::claims(pod).for_each(|claim| to.add(format!("{}/{claim}", meta::namespace(pod))));
        }
    });
    let sync = async |key: String| -> Result<Next, Error> {
        let (namespace, name) = meta::split_key(&key);
        let Some(claim) = claims.get(namespace, name) else { return Ok(Next::Done) };
        let mut in_use = false;
        if meta::deletion_timestamp(&claim).is_some() && meta::finalizers(&claim).contains(&FINALIZER) {
            in_use = all.iter_namespace(namespace).any(|pod| uses(&pod, &claim));
            if !in_use {
                // The cache may not show yet that a pod has got a node.
                let listed = context.client.list(PODS, Some(namespace), &ListParams::default()).await?;
                in_use = listed.items.iter().any(|pod| uses(pod, &claim));
            }
        }
        let plan = protection::plan(&claim, FINALIZER, in_use);
        protection::apply(&context.client, PERSISTENTVOLUMECLAIMS, &claim, plan).await?;
        Ok(Next::Done)
    };
    worker::run("pvc-protection", queue, 2, sync).await;
}

/// Tells whether a pod protects a claim: from when it has a node until it is deleted, even if it has finished. The
/// claim of an ephemeral volume is released earlier, since a foreground deletion of the pod waits for it.
fn uses(pod: &Value, claim: &Value) -> bool {
    let name = meta::name(claim);
    let is_named = || {
        let mut volumes = tree::items(pod, &["spec", "volumes"]).iter();
        volumes.any(|volume| volume["persistentVolumeClaim"]["claimName"] == name)
    };
    let is_own = || !is_shut_down(pod) && meta::is_controlled_by(claim, pod) && pods::claims(pod).any(|c| c == name);
    !tree::str_at(pod, &["spec", "nodeName"]).is_empty() && (is_named() || is_own())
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
