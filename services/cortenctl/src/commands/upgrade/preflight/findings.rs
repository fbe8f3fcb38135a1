//! Finds what would break after an upgrade to the Kubernetes version of this `cortenctl`: objects that its API server
//! would reject, machine configurations that are no longer valid, and clients of removed APIs. This module does no I/O.

use std::collections::BTreeSet;

use api_resources::errors::FieldError;
use api_resources::resource::Resource;
use api_resources::warnings;
use apimachinery::{meta, strict};
use machine_config::Document;
use serde_json::Value;
use telemetry_api::exposition;

/// Whether a finding only produces a warning, or blocks the upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    Warns,
    Blocks,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Finding {
    pub(super) effect: Effect,
    pub(super) subject: String,
    pub(super) text: String,
}

impl Effect {
    /// Creates a finding with this effect about `subject`, such as an object or a machine.
    pub(super) fn of(self, subject: &str, text: String) -> Finding {
        Finding { effect: self, subject: subject.to_owned(), text }
    }
}

/// Runs the API server's own validation on a stored object: as an update that changes nothing, and as a new object.
/// `listed` is an item of a list response, so it may lack `apiVersion` and `kind`.
pub(super) fn of_object(resource: &Resource, listed: &Value) -> Vec<Finding> {
    let subject = format!("{} {}", resource.kind(), meta::key(listed));
    let mut stored = listed.clone();
    stored["apiVersion"] = resource.api_version().into();
    stored["kind"] = resource.kind().into();
    resource.canonicalize(&mut stored);
    let (mut object, unknown_fields) = match resource.schema().map(|ty| strict::decode_value(stored.clone(), ty)) {
        Some(Ok(decoded)) => (decoded.object, decoded.strict_errors),
        Some(Err(error)) => return vec![Effect::Blocks.of(&subject, format!("cannot be read: {error}"))],
        None => (stored.clone(), Vec::new()),
    };
    resource.set_defaults(&mut object);
    resource.canonicalize(&mut object);
    let on_update = resource.strategy.validate_update(None, &object, &stored);
    let cannot_update = |error| Effect::Blocks.of(&subject, format!("could not be updated: {error}"));
    let mut found: Vec<Finding> = on_update.iter().map(cannot_update).collect();

    let recreated = as_new(resource, object);
    // An invalid pod template blocks the upgrade only if the object will still create pods.
    let will_create_pods = match resource.kind() {
        // A ReplicaSet without replicas is an old revision of a Deployment, which the user cannot correct.
        "ReplicaSet" => recreated["spec"]["replicas"] != 0,
        "Job" => !["Complete", "Failed"].iter().any(|end| meta::is_condition_true(listed, end)),
        _ => true,
    };
    // Skip the fields that the validation of the update has already reported.
    let is_unreported = |error: &FieldError| on_update.iter().all(|known| known.field != error.field);
    for error in resource.strategy.validate_create(&recreated).into_iter().filter(is_unreported) {
        if will_create_pods && error.field.contains("template.spec.") {
            found.push(Effect::Blocks.of(&subject, format!("its pods would be refused: {error}")));
        } else {
            found.push(Effect::Warns.of(&subject, format!("stays, but could not be created again: {error}")));
        }
    }
    for field in &unknown_fields {
        // `field` is a message of the form `unknown field "PATH"`.
        found.push(Effect::Warns.of(&subject, format!("its next update drops an {field}")));
    }
    for text in warnings::on_write(resource, None, &recreated, None) {
        found.push(Effect::Warns.of(&subject, text));
    }
    // If a controller owns the object, keep only the blocking findings. The user has to correct the owner rather than
    // this object, so its warnings are of no use.
    found.retain(|finding| finding.effect == Effect::Blocks || meta::controller_of(listed).is_none());
    found
}

/// Removes the fields that can be set only after an object's creation, so that it can be validated as a new object.
fn as_new(resource: &Resource, mut object: Value) -> Value {
    if resource.kind() == "Pod"
        && let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
    {
        spec.remove("ephemeralContainers");
    }
    object
}

/// Checks the configuration with which a machine would boot the new system.
pub(super) fn of_config(machine: &str, text: &str) -> Vec<Finding> {
    let subject = format!("machine {machine}");
    let mut found: Vec<Finding> = match Document::read("configuration", text).and_then(|document| document.check()) {
        Ok(config) => config.warnings.iter().map(|text| Effect::Warns.of(&subject, text.clone())).collect(),
        Err(problems) => problems
            .list
            .iter()
            .map(|problem| Effect::Blocks.of(&subject, format!("{}: {}", problem.path, problem.message)))
            .collect(),
    };
    // These two settings of the kubelet enable static pods, whose manifests are not part of the configuration.
    if ["staticPodPath", "pod-manifest-path"].iter().any(|setting| text.contains(setting)) {
        let text = "its static pods were not checked: one that refers to a Secret, a ConfigMap or another object of \
                    the API does not start";
        found.push(Effect::Warns.of(&subject, text.to_owned()));
    }
    found
}

/// Warns of each removed API for which the API server's metrics count requests. `removed` has pairs of an API version
/// and a resource name, such as `("batch/v1beta1", "cronjobs")`.
pub(super) fn of_requests(server: &str, metrics: &str, removed: &[(String, String)]) -> BTreeSet<Finding> {
    let requests = exposition::samples(metrics).flatten().filter(|sample| sample.name() == "apiserver_request_total");
    let mut found = BTreeSet::new();
    for sample in requests {
        let label = |name| sample.label(name).unwrap_or_default();
        let matches_sample = |(version, plural): &&(String, String)| {
            meta::group_version(version) == (&*label("group"), &*label("version")) && *plural == label("resource")
        };
        let Some((version, plural)) = removed.iter().find(matches_sample) else { continue };
        let text =
            format!("is no longer served, and {server} has had requests for it; its audit log names the clients");
        found.insert(Effect::Warns.of(&format!("{version} {plural}"), text));
    }
    found
}

#[cfg(test)]
mod tests {
    use api_resources::registry::Registry;
    use serde_json::json;

    use super::*;

    /// Returns the findings for an object of this resource with the given `spec` and owner references.
    fn findings_for(group: &str, plural: &str, spec: Value, owners: Value) -> Vec<(Effect, String)> {
        let registry = Registry::builtin();
        let resource = registry.lookup(group, "v1", plural).unwrap();
        let metadata = json!({"name": "a", "namespace": "n", "resourceVersion": "1", "ownerReferences": owners});
        let mut object = json!({"metadata": metadata, "spec": spec});
        resource.set_defaults(&mut object);
        of_object(resource, &object).into_iter().map(|finding| (finding.effect, finding.text)).collect()
    }

    /// Returns a valid pod spec, extended by the fields in `more`.
    fn pod(more: &Value) -> Value {
        let mut spec = json!({"containers": [{"name": "c", "image": "i"}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        spec
    }

    /// Returns the spec of a Deployment or a similar workload, whose pods have the fields in `more`.
    fn workload(replicas: u32, more: &Value) -> Value {
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod(more)});
        json!({"replicas": replicas, "selector": {"matchLabels": {"a": "b"}}, "template": template})
    }

    #[test]
    fn an_object_blocks_if_it_could_not_be_updated_or_make_pods() {
        use Effect::{Blocks, Warns};
        let leading_zero_ip = json!({"hostAliases": [{"ip": "010.0.0.1", "hostnames": ["h"]}]});
        let resize = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
        let resizable_init = json!({"initContainers": [{"name": "i", "image": "i", "resizePolicy": resize}]});
        let volume_without_reference = json!({"volumes": [{"name": "v", "image": {}}]});
        // A running pod may have ephemeral containers, although a new pod may not. That must cause no finding.
        let debugged = json!({"ephemeralContainers": [{"name": "e", "image": "i"}]});
        let policy = json!({"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": "10.0.0.1/8"}}]}]});
        // `want` is the effect and a part of the text of an expected finding, or `None` if there must be no finding.
        for (group, plural, spec, want) in [
            ("apps", "deployments", workload(1, &json!({})), None),
            ("", "pods", pod(&debugged), None),
            ("apps", "deployments", workload(1, &leading_zero_ip), Some((Blocks, "leading 0s"))),
            ("apps", "deployments", workload(1, &resizable_init), Some((Blocks, "resizePolicy"))),
            ("apps", "deployments", workload(1, &volume_without_reference), Some((Blocks, "reference"))),
            // This Kubernetes version does not know the field `workloadRef`, so an update would drop it.
            ("", "pods", pod(&json!({"workloadRef": {"name": "w"}})), Some((Warns, "workloadRef"))),
            ("networking.k8s.io", "networkpolicies", policy, Some((Warns, "beyond the prefix length"))),
        ] {
            let found = findings_for(group, plural, spec, json!([]));
            let is_as_expected = match want {
                Some((wanted, part)) => found.iter().any(|(effect, text)| *effect == wanted && text.contains(part)),
                None => found.is_empty(),
            };
            assert!(is_as_expected, "{plural} {want:?}: {found:?}");
        }
    }

    #[test]
    fn an_old_replica_set_without_replicas_is_not_reported() {
        let owner =
            json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "u", "controller": true}]);
        let leading_zero_ip = json!({"hostAliases": [{"ip": "010.0.0.1", "hostnames": ["h"]}]});
        assert_eq!(findings_for("apps", "replicasets", workload(0, &leading_zero_ip), owner.clone()), []);
        assert_eq!(findings_for("apps", "replicasets", workload(1, &leading_zero_ip), owner).len(), 1);
    }

    #[test]
    fn a_finished_job_does_not_block() {
        let registry = Registry::builtin();
        let resource = registry.lookup("batch", "v1", "jobs").unwrap();
        let leading_zero_ip =
            json!({"restartPolicy": "Never", "hostAliases": [{"ip": "010.0.0.1", "hostnames": ["h"]}]});
        let mut spec = workload(1, &leading_zero_ip);
        spec["manualSelector"] = true.into();
        for (condition, blocks) in [("Suspended", true), ("Complete", false), ("Failed", false)] {
            let mut job = json!({"metadata": {"name": "a", "namespace": "n", "resourceVersion": "1"}, "spec": spec,
                "status": {"conditions": [{"type": condition, "status": "True"}]}});
            resource.set_defaults(&mut job);
            let found = of_object(resource, &job);
            assert_eq!(found.iter().any(|finding| finding.effect == Effect::Blocks), blocks, "{condition}: {found:?}");
        }
    }

    #[test]
    fn a_removed_feature_gate_blocks() {
        let text = "machine: {kubelet: {extraArgs: {feature-gates: SidecarContainers=true}}}\nversion: v1alpha1";
        let found = of_config("m", text);
        assert!(
            found.iter().any(|finding| finding.effect == Effect::Blocks && finding.text.contains("SidecarContainers")),
            "{found:?}"
        );
    }

    #[test]
    fn only_requests_for_removed_apis_are_reported() {
        let line = |version, verb| {
            format!("apiserver_request_total{{group=\"g\",resource=\"rs\",verb=\"{verb}\",version=\"{version}\"}} 1\n")
        };
        let metrics = [line("v1", "GET"), line("v1beta1", "GET"), line("v1beta1", "PUT")].concat();
        let removed = ["g/v1beta1", "g/v1alpha1"].map(|version| (version.to_owned(), "rs".to_owned()));
        let subjects: Vec<String> =
            of_requests("s", &metrics, &removed).into_iter().map(|finding| finding.subject).collect();
        assert_eq!(subjects, ["g/v1beta1 rs"]);
    }
}
