//! Taints new nodes as not ready, until the node lifecycle controller removes the taint.

use serde_json::{Value, json};

use super::{AdmissionRequest, Operation, Plugin};
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{items, object, set, str_at};

const NOT_READY: &str = "node.kubernetes.io/not-ready";

pub struct TaintNodesByCondition;

impl Plugin for TaintNodesByCondition {
    fn name(&self) -> &'static str {
        "TaintNodesByCondition"
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
        if request.is("", "nodes") && request.operation == Operation::Create {
            apply(request.object);
        }
        Ok(())
    }
}

/// Adds the taint unless it is present.
pub fn apply(node: &mut Value) {
    let mut taints = items(node, &["spec", "taints"]).to_vec();
    let there = |t: &Value| str_at(t, &["key"]) == NOT_READY && str_at(t, &["effect"]) == "NoSchedule";
    if !taints.iter().any(there) {
        taints.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
        set(object(node, "spec"), "taints", taints);
    }
}
