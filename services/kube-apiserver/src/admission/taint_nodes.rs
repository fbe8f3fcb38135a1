//! Taints new nodes as not ready, until the node lifecycle controller removes the taint.
//! Unlike upstream's, it also gives a machine that has slept its taints back.

use serde_json::{Value, json};

use super::{AdmissionFuture, AdmissionRequest, Context, Operation, Plugin};
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{items, object, set, str_at};

const NOT_READY: &str = "node.kubernetes.io/not-ready";

pub struct TaintNodesByCondition;

impl Plugin for TaintNodesByCondition {
    fn name(&self) -> &'static str {
        "TaintNodesByCondition"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        if !request.is("", "nodes") || request.operation != Operation::Create {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(async move {
            let mut wanted = vec![json!({"key": NOT_READY, "effect": "NoSchedule"})];
            wanted.extend(before_sleep(cx, str_at(request.object, &["metadata", "name"])).await?);
            let mut taints = items(request.object, &["spec", "taints"]).to_vec();
            wanted.retain(|new| !taints.iter().any(|it| it["key"] == new["key"] && it["effect"] == new["effect"]));
            taints.extend(wanted);
            set(object(request.object, "spec"), "taints", taints);
            Ok(())
        })
    }
}

/// Returns the taints that a machine had when the autoscaler put it to sleep. A controller that restores them can come
/// later than the scheduler.
async fn before_sleep(cx: &Context<'_>, name: &str) -> Result<Vec<Value>, ApiError> {
    let machines = cx.state.storage.registry().lookup("metal.corten.dev", "v1", "machines").cloned();
    let Some(machines) = machines.filter(|_| !name.is_empty()) else { return Ok(Vec::new()) };
    let Some(machine) = cx.state.storage.get(&machines, "", name).await? else { return Ok(Vec::new()) };
    Ok(items(&machine.object(), &["status", "lastNode", "taints"]).to_vec())
}
