//! PodSecurity applies the level that a namespace's labels select. `enforce` rejects pods; `warn` returns warnings,
//! also for the pod templates of workloads.
//!
//! The checks themselves are in [`crate::pod_security`].

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use apimachinery::meta;
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, get_object, list_objects};
use crate::context::Context;
use crate::pod_security::config::Configuration;
use crate::pod_security::policy::{Level, Policy, Version, Violation, evaluate, join_violations};
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::tree::{at, same, str_at};

const LABEL: &str = "pod-security.kubernetes.io/";
const MODES: [&str; 3] = ["enforce", "audit", "warn"];
/// Maximum number of existing pods to check when a namespace's `enforce` policy is tightened.
const MAX_PODS_TO_CHECK: usize = 3000;

pub struct PodSecurity;

impl Plugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if request.is("", "namespaces") {
                return validate_namespace(cx, request).await;
            }
            let Some((metadata, spec, is_pod)) = extract_pod_spec(request) else { return Ok(()) };
            if is_exempt(cx, request, spec) {
                return Ok(());
            }
            let Some(found) = get_object(cx, "", "namespaces", "", request.namespace).await? else { return Ok(()) };
            let defaults = Policies::defaults(&cx.state.admission.pod_security);
            let policies = Policies::of(&found.object(), defaults).unwrap_or(defaults);
            evaluate_pod(cx, request, &policies, metadata, spec, is_pod)
        })
    }
}

/// Returns true if the user, namespace or runtime class is exempt.
fn is_exempt(cx: &Context<'_>, request: &AdmissionRequest<'_>, spec: &Value) -> bool {
    let list = &cx.state.admission.pod_security.exempt;
    let named = |names: &[String], name: &str| !name.is_empty() && names.iter().any(|n| n == name);
    named(&list.namespaces, request.namespace)
        || named(&list.usernames, &cx.user.name)
        || named(&list.runtime_classes, str_at(spec, &["runtimeClassName"]))
}

/// Effective policies of a namespace.
#[derive(Clone, Copy)]
struct Policies {
    enforce: Policy,
    warn: Policy,
    /// True if no label names the level to enforce.
    is_default: bool,
}

impl Policies {
    /// Returns the policies for namespaces without labels.
    fn defaults(configuration: &Configuration) -> Self {
        Self { enforce: configuration.enforce, warn: configuration.warn, is_default: true }
    }

    /// Parses the namespace's labels.
    fn of(namespace: &Value, defaults: Self) -> Result<Self, Vec<FieldError>> {
        let mut errors = Vec::new();
        let mut read = |mode: &str| {
            let mut policy = match mode {
                "enforce" => defaults.enforce,
                "warn" => defaults.warn,
                _ => Policy::PRIVILEGED,
            };
            let path = |key: &str| format!("metadata.labels[{key}]");
            let level = format!("{LABEL}{mode}");
            if let Some(text) = label(namespace, &level) {
                match Level::parse(text) {
                    Ok(l) => policy.level = l,
                    Err(reason) => errors.push(FieldError::invalid(path(&level), text, reason)),
                }
            }
            let version = format!("{LABEL}{mode}-version");
            if let Some(text) = label(namespace, &version) {
                match Version::parse(text) {
                    Ok(v) => policy.version = v,
                    Err(reason) => errors.push(FieldError::invalid(path(&version), text, reason)),
                }
            }
            policy
        };
        let [enforce, _, warn] = MODES.map(&mut read);
        // Without its own label, `warn` is at least as strict as `enforce`.
        let warn = if label(namespace, &format!("{LABEL}warn")).is_none() && enforce.level > warn.level {
            enforce
        } else {
            warn
        };
        let is_default = label(namespace, &format!("{LABEL}enforce")).is_none();
        if errors.is_empty() { Ok(Self { enforce, warn, is_default }) } else { Err(errors) }
    }
}

fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    at(object, &["metadata", "labels", key]).and_then(Value::as_str)
}

/// Returns the pod metadata and spec to check, with true for a pod and false for a template.
fn extract_pod_spec<'a>(request: &'a AdmissionRequest<'_>) -> Option<(&'a Value, &'a Value, bool)> {
    let row = request.resource;
    let object: &Value = request.object;
    if row.group().is_empty() && row.plural() == "pods" {
        let applies = match (request.subresource, request.operation) {
            (None, Operation::Create) => true,
            (None | Some("ephemeralcontainers"), Operation::Update) => {
                request.old.is_none_or(|old| is_significant_update(object, old))
            }
            _ => false,
        };
        return applies.then(|| (&object["metadata"], &object["spec"], true));
    }
    if request.subresource.is_some() || !matches!(request.operation, Operation::Create | Operation::Update) {
        return None;
    }
    let template = match (row.group(), row.plural()) {
        ("", "podtemplates") => at(object, &["template"]),
        ("", "replicationcontrollers")
        | ("apps", "daemonsets" | "deployments" | "replicasets" | "statefulsets")
        | ("batch", "jobs") => at(object, &["spec", "template"]),
        ("batch", "cronjobs") => at(object, &["spec", "jobTemplate", "spec", "template"]),
        _ => None,
    }?;
    Some((&template["metadata"], &template["spec"], false))
}

/// Returns true if a pod update can affect the result of the checks.
fn is_significant_update(new: &Value, old: &Value) -> bool {
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    !same(at(new, &["metadata", "annotations"]), at(old, &["metadata", "annotations"]))
        || lists.iter().any(|l| !same(at(new, &["spec", l]), at(old, &["spec", l])))
}

fn evaluate_pod(
    cx: &Context<'_>,
    request: &AdmissionRequest<'_>,
    policies: &Policies,
    metadata: &Value,
    spec: &Value,
    is_pod: bool,
) -> Result<(), ApiError> {
    // The text is upstream's where somebody has set the label, and so knows it.
    let remedy = || {
        if !policies.is_default || evaluate(policies.enforce, metadata, spec).is_empty() {
            return String::new();
        }
        let is_baseline = evaluate(Policy { level: Level::Baseline, ..policies.enforce }, metadata, spec).is_empty();
        let level = if is_baseline { "baseline" } else { "privileged" };
        format!("; to admit such pods: kubectl label namespace {} {LABEL}enforce={level}", request.namespace)
    };
    if is_pod {
        let violations = evaluate(policies.enforce, metadata, spec);
        if !violations.is_empty() {
            let reason = format!("violates PodSecurity \"{}\": {}", policies.enforce, join_violations(&violations));
            return Err(request.forbidden(&(reason + &remedy())));
        }
    }
    let violations = evaluate(policies.warn, metadata, spec);
    if !violations.is_empty() {
        cx.warn(format!(
            "would violate PodSecurity \"{}\": {}{}",
            policies.warn,
            join_violations(&violations),
            remedy()
        ));
    }
    Ok(())
}

/// Validates a namespace's labels, and warns about existing pods that violate a stricter policy.
async fn validate_namespace(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if !matches!(request.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }
    let invalid = |errors: Vec<FieldError>| ApiError::invalid("", "Namespace", request.name, &errors);
    let defaults = Policies::defaults(&cx.state.admission.pod_security);
    let new = match (Policies::of(request.object, defaults), request.old.map(|o| Policies::of(o, defaults))) {
        (Ok(new), _) => new,
        // Tolerate labels that were already invalid.
        (Err(errors), Some(Err(before))) if errors == before => return Ok(()),
        (Err(errors), _) => return Err(invalid(errors)),
    };
    let Some(old) = request.old else { return Ok(()) };
    let before = Policies::of(old, defaults).unwrap_or(defaults);
    if new.enforce == before.enforce
        || new.enforce.level < before.enforce.level
        || new.enforce.level == Level::Privileged
    {
        return Ok(());
    }
    let pods = list_objects(cx, "", "pods", request.name).await?;
    let mut by_reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for pod in pods.iter().take(MAX_PODS_TO_CHECK) {
        let violations: Vec<Violation> = evaluate(new.enforce, &pod["metadata"], &pod["spec"]);
        if !violations.is_empty() {
            // Reasons only: details differ from pod to pod and would be long.
            let reasons: Vec<&str> = violations.iter().map(|f| f.reason.as_str()).collect();
            by_reasons.entry(reasons.join(", ")).or_default().push(meta::name(pod).to_owned());
        }
    }
    if by_reasons.is_empty() {
        return Ok(());
    }
    cx.warn(format!(
        "existing pods in namespace {:?} violate the new PodSecurity enforce level {:?}",
        request.name,
        new.enforce.to_string()
    ));
    for (reason, mut names) in by_reasons {
        names.sort();
        let more = match names.len() {
            1 => String::new(),
            2 => " (and 1 other pod)".to_owned(),
            n => format!(" (and {} other pods)", n - 1),
        };
        cx.warn(format!("{}{more}: {reason}", names[0]));
    }
    Ok(())
}
