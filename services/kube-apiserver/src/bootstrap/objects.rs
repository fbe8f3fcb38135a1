//! Bootstrap objects that describe the server: local APIServices, the default ServiceCIDR and the system
//! PriorityClasses.

use std::collections::BTreeSet;

use futures_util::TryFutureExt;
use serde_json::{Value, json};

use super::{Writer, write_all};
use crate::storage::Preconditions;
use api_resources::errors::ApiError;
use api_resources::registry::Registry;
use api_resources::strategy::misc::SYSTEM_PRIORITIES;

/// The aggregator's own group, which needs no APIService.
const AGGREGATOR: &str = "apiregistration.k8s.io";
/// `groupPriorityMinimum` by group, highest first. Unlisted groups come last.
const GROUP_PRIORITIES: [(&str, i64); 21] = [
    ("", 18_000),
    ("apps", 17_800),
    ("events.k8s.io", 17_750),
    ("authentication.k8s.io", 17_700),
    ("authorization.k8s.io", 17_600),
    ("autoscaling", 17_500),
    ("batch", 17_400),
    ("certificates.k8s.io", 17_300),
    ("networking.k8s.io", 17_200),
    ("policy", 17_100),
    ("rbac.authorization.k8s.io", 17_000),
    ("storage.k8s.io", 16_800),
    ("apiextensions.k8s.io", 16_700),
    ("admissionregistration.k8s.io", 16_700),
    ("scheduling.k8s.io", 16_600),
    ("coordination.k8s.io", 16_500),
    ("node.k8s.io", 16_300),
    ("discovery.k8s.io", 16_200),
    ("flowcontrol.apiserver.k8s.io", 16_100),
    ("resource.k8s.io", 15_900),
    ("storagemigration.k8s.io", 15_800),
];
const LOWEST_PRIORITY: i64 = 15_000;
const BETA_PRIORITY: i64 = 12;

/// Creates the objects that are missing.
pub async fn run(writer: &Writer<'_>) -> Result<(), ApiError> {
    let classes = SYSTEM_PRIORITIES.map(|(name, value, description)| priority_class(name, value, description));
    write_all(classes, |class| writer.ensure("scheduling.k8s.io", "priorityclasses", class).map_ok(drop)).await?;
    let services = api_services(writer.state.storage.builtin_registry());
    write_all(services, |service| writer.ensure(AGGREGATOR, "apiservices", service).map_ok(drop)).await?;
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

/// Builds an APIService for each locally served group version.
fn api_services(registry: &Registry) -> Vec<Value> {
    let served: BTreeSet<(&str, &str)> =
        registry.resources().iter().filter(|r| r.group() != AGGREGATOR).map(|r| (r.group(), r.version())).collect();
    let service = |(group, version): (&str, &str)| {
        let place = GROUP_PRIORITIES.iter().find(|(g, _)| *g == group).map_or(LOWEST_PRIORITY, |(_, n)| *n);
        let priority = version.trim_start_matches('v').parse().map_or(BETA_PRIORITY, |number: i64| 15 * number);
        let mut spec = json!({"version": version, "groupPriorityMinimum": place, "versionPriority": priority});
        if group.is_empty() {
            spec["versionPriority"] = json!(1);
        } else {
            spec["group"] = json!(group);
        }
        json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "spec": spec,
            "metadata": {"name": format!("{version}.{group}"), "labels": {"kube-aggregator.kubernetes.io/automanaged": "onstart"}}})
    };
    served.into_iter().map(service).collect()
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
        let services = api_services(&Registry::builtin());
        assert!(services.iter().any(|s| s["metadata"]["name"] == "v1."));
        assert!(
            services.iter().any(|s| s["metadata"]["name"] == "v2.autoscaling" && s["spec"]["versionPriority"] == 30)
        );
        let classes = SYSTEM_PRIORITIES.map(|(name, value, description)| priority_class(name, value, description));
        let rows = [(AGGREGATOR, "apiservices", services), ("scheduling.k8s.io", "priorityclasses", classes.to_vec())];
        for (group, plural, objects) in rows {
            let row = lookup(group, "v1", plural).expect("in the table");
            for mut object in objects {
                if plural == "priorityclasses" {
                    object["preemptionPolicy"] = json!("PreemptLowerPriority");
                }
                assert_eq!(row.strategy.validate_create(&object), [], "{object}");
            }
        }
    }
}
