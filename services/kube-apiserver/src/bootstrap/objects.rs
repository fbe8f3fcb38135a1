//! Bootstrap objects that describe the server: the default ServiceCIDR and the system PriorityClasses.

use futures_util::TryFutureExt;
use serde_json::{Value, json};

use super::{Writer, write_all};
use crate::storage::Preconditions;
use api_resources::errors::ApiError;
use api_resources::strategy::misc::SYSTEM_PRIORITIES;

/// Creates the objects that are missing.
pub async fn run(writer: &Writer<'_>) -> Result<(), ApiError> {
    let classes = SYSTEM_PRIORITIES.map(|(name, value, description)| priority_class(name, value, description));
    write_all(classes, |class| writer.ensure("scheduling.k8s.io", "priorityclasses", class).map_ok(drop)).await?;
    writer.ensure("", "configmaps", legacy_tokens(writer.now())).await?;
    service_cidr(writer).await
}

/// Builds the ConfigMap with the date on which legacy token tracking began. The cleaner needs it to know how long a
/// token has been unused.
fn legacy_tokens(now: &str) -> Value {
    let name = "kube-apiserver-legacy-service-account-token-tracking";
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "kube-system"},
        "data": {"since": now.get(..10)}})
}

fn priority_class(name: &str, value: i64, description: &str) -> Value {
    json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value, "description": description})
}

/// Creates the default ServiceCIDR from the flags and marks it ready.
async fn service_cidr(writer: &Writer<'_>) -> Result<(), ApiError> {
    let cidrs: Vec<String> =
        writer.state.config.service_cluster_ip_range.iter().map(|n| n.trunc().to_string()).collect();
    let object = json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "kubernetes"}, "spec": {"cidrs": cidrs}});
    let created = writer.ensure("networking.k8s.io", "servicecidrs", object).await?;
    let res = writer.state.storage.require("networking.k8s.io", "servicecidrs")?;
    let now = writer.now.clone();
    let ready = |mut object: Value| {
        if object.pointer("/status/conditions/0").is_none() {
            object["status"] = json!({"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": now, "reason": "",
                "message": "Kubernetes default Service CIDR is ready"}]});
        }
        Ok(object)
    };
    writer.state.storage.guaranteed_update(res, "", &created.name, &Preconditions::default(), ready).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::lookup;

    #[test]
    fn the_objects_are_valid() {
        let row = lookup("scheduling.k8s.io", "v1", "priorityclasses").expect("in the table");
        for (name, value, description) in SYSTEM_PRIORITIES {
            let mut object = priority_class(name, value, description);
            object["preemptionPolicy"] = json!("PreemptLowerPriority");
            assert_eq!(row.strategy.validate_create(&object), [], "{object}");
        }
    }
}
