//! Gives pods default tolerations for not-ready and unreachable nodes.

use serde_json::{Value, json};

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use api_resources::strategy::tree::{items, object, set, str_at};

const TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

pub struct DefaultTolerationSeconds;

impl Plugin for DefaultTolerationSeconds {
    fn name(&self) -> &'static str {
        "DefaultTolerationSeconds"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        if request.is("", "pods") && matches!(request.operation, Operation::Create | Operation::Update) {
            let flags = &cx.state.config.admission;
            apply(
                request.object,
                [flags.default_not_ready_toleration_seconds, flags.default_unreachable_toleration_seconds],
            );
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Adds a toleration for each of the two taints that the pod does not tolerate yet.
pub fn apply(pod: &mut Value, seconds: [i64; 2]) {
    let mut list = items(pod, &["spec", "tolerations"]).to_vec();
    let before = list.len();
    for (taint, seconds) in TAINTS.into_iter().zip(seconds) {
        let covered = list.iter().any(|t| {
            let key = str_at(t, &["key"]);
            let effect = str_at(t, &["effect"]);
            (key.is_empty() || key == taint) && (effect.is_empty() || effect == "NoExecute")
        });
        if !covered {
            list.push(json!({"key": taint, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}));
        }
    }
    if list.len() > before {
        set(object(pod, "spec"), "tolerations", list);
    }
}
