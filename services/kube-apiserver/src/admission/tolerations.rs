//! Gives pods default tolerations of five minutes for not-ready and unreachable nodes.

use serde_json::{Value, json};

use super::{AdmissionRequest, Operation, Plugin};
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{items, object, set, str_at};

const TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];
const SECONDS: i64 = 300;

pub struct DefaultTolerationSeconds;

impl Plugin for DefaultTolerationSeconds {
    fn name(&self) -> &'static str {
        "DefaultTolerationSeconds"
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
        if request.is("", "pods") && matches!(request.operation, Operation::Create | Operation::Update) {
            apply(request.object);
        }
        Ok(())
    }
}

/// Adds a toleration for each of the two taints that the pod does not tolerate yet.
pub fn apply(pod: &mut Value) {
    let mut list = items(pod, &["spec", "tolerations"]).to_vec();
    let before = list.len();
    for taint in TAINTS {
        let covered = list.iter().any(|t| {
            let (key, effect) = (str_at(t, &["key"]), str_at(t, &["effect"]));
            (key.is_empty() || key == taint) && (effect.is_empty() || effect == "NoExecute")
        });
        if !covered {
            list.push(json!({"key": taint, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": SECONDS}));
        }
    }
    if list.len() > before {
        set(object(pod, "spec"), "tolerations", list);
    }
}
