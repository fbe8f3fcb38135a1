//! persistentvolumeclaim-protection-controller: blocks the deletion of a claim while a pod uses it.

use apimachinery::{meta, tree};
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use client::{Change, WorkQueue};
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
        if matches!(change, Change::Deleted(_)) || pods::is_finished(pod) {
            pods::claims(pod).for_each(|claim| to.add(format!("{}/{claim}", meta::namespace(pod))));
        }
    });
    let sync = async |key: String| -> Result<Next, Error> {
        let (namespace, name) = meta::split_key(&key);
        let Some(claim) = claims.get(namespace, name) else { return Ok(Next::Done) };
        let used_by = |pod: &Value| uses(pod) && pods::claims(pod).any(|claim| claim == name);
        let in_use =
            meta::deletion_timestamp(&claim).is_some() && all.iter_namespace(namespace).any(|pod| used_by(&pod));
        let plan = protection::plan(&claim, FINALIZER, in_use);
        protection::apply(&context.client, PERSISTENTVOLUMECLAIMS, &claim, plan).await?;
        Ok(Next::Done)
    };
    worker::run("pvc-protection", queue, 2, sync).await;
}

/// Tells whether a pod protects its claims. Unscheduled and terminated pods do not.
fn uses(pod: &Value) -> bool {
    !tree::str_at(pod, &["spec", "nodeName"]).is_empty() && !pods::is_finished(pod)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn claims_of_running_pods_are_in_use() {
        let pod = |node: &str, phase: &str| {
            json!({"metadata": {"name": "p"}, "status": {"phase": phase}, "spec": {"nodeName": node, "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "b", "ephemeral": {}},
                {"name": "d", "emptyDir": {}}]}})
        };
        assert_eq!(pods::claims(&pod("n", "Running")).collect::<Vec<_>>(), ["c", "p-b"]);
        let cases = [("n", "Running", true), ("n", "Pending", true), ("", "Pending", false), ("n", "Failed", false)];
        for (node, phase, expected) in cases {
            assert_eq!(uses(&pod(node, phase)), expected, "{node} {phase}");
        }
    }
}
