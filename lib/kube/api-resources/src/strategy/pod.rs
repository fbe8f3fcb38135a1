//! Pods: defaulted and assigned a QoS class on create, mostly immutable afterwards, and deleted gracefully once
//! scheduled.

use component_helpers::qos::QosClass;
use serde_json::{Value, json};

use super::Context;
use super::hooks::{Fields, Strategy, restore_all_but_spec};
use super::tree::{at, bool_at, each, has, int_at, items, map_at, object, restore, same, set, str_at, within};
use super::{pod_annotations, pod_defaults, pod_status_validation, pod_validation};
use crate::errors::{ApiError, FieldError};
use crate::internal;

pub static POD: Strategy = Strategy {
    defaults: pod_defaults::set_defaults_pod,
    prepare_for_create,
    prepare_for_update,
    validate,
    validate_create,
    validate_update,
    selectable_fields,
    check_graceful_delete,
    ..Strategy::SPEC_STATUS
};

const IMMUTABLE_SPEC: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
const LISTS: [&str; 2] = ["containers", "initContainers"];

fn prepare_for_create(cx: &Context<'_>, pod: &mut Value) -> Result<(), ApiError> {
    pod_defaults::set_defaults_pod_resources(&mut pod["spec"]);
    let mut status = json!({"phase": "Pending", "qosClass": QosClass::of(pod).as_str()});
    if !items(pod, &["spec", "schedulingGates"]).is_empty() {
        status["conditions"] = json!([{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates", "lastTransitionTime": cx.now}]);
    }
    set(pod, "status", status);
    pod_annotations::copy_apparmor_annotations(pod).into_iter().for_each(|text| cx.warn(text));
    let labels = pod["metadata"]["labels"].clone();
    each(&mut pod["spec"], "topologySpreadConstraints", |c| merge_label_keys(c, &labels));
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(rules) = pod.pointer_mut(&format!("/spec/affinity/{kind}")) else { continue };
        each(rules, "requiredDuringSchedulingIgnoredDuringExecution", |t| merge_label_keys(t, &labels));
        each(rules, "preferredDuringSchedulingIgnoredDuringExecution", |w| {
            within(w, "podAffinityTerm", |t| merge_label_keys(t, &labels));
        });
    }
    Ok(())
}

/// Merges matchLabelKeys and mismatchLabelKeys into the label selector, using the pod's label values (KEP-3633).
fn merge_label_keys(term: &mut Value, labels: &Value) {
    if !has(term, "labelSelector") {
        return;
    }
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in items(term, &[field]).to_vec() {
            let Some(value) = key.as_str().and_then(|k| labels.get(k)).cloned() else { continue };
            let mut list = items(term, &["labelSelector", "matchExpressions"]).to_vec();
            list.push(json!({"key": key, "operator": operator, "values": [value]}));
            set(&mut term["labelSelector"], "matchExpressions", list);
        }
    }
}

fn prepare_for_update(_: &Context<'_>, sub: Option<&str>, new: &mut Value, old: &Value) -> Result<(), ApiError> {
    // A client that does not know pod-level resources leaves them out.
    if has(&old["spec"], "resources") && !has(&new["spec"], "resources") {
        restore(&mut new["spec"], &old["spec"], "resources");
    }
    match sub {
        // The QoS class is set on create; a kubelet may omit it.
        Some("status") if !has(&new["status"], "qosClass") && has(&old["status"], "qosClass") => {
            let class = old["status"]["qosClass"].clone();
            set(&mut new["status"], "qosClass", class);
        }
        Some("ephemeralcontainers") => {
            let mut spec = old["spec"].clone();
            restore(&mut spec, &new["spec"], "ephemeralContainers");
            set(new, "spec", spec);
            restore_all_but_spec(new, old);
            pod_defaults::set_defaults_pod(new);
        }
        Some("resize") => {
            drop_non_resize_changes(new, old);
            pod_defaults::set_defaults_pod_resources(&mut new["spec"]);
        }
        _ => {}
    }
    Ok(())
}

/// Discards changes other than to resources and resize policies. A list of containers with other names or another
/// order is kept, for [`validate_resize_order`] to refuse.
fn drop_non_resize_changes(new: &mut Value, old: &Value) {
    let mut spec = old["spec"].clone();
    restore(&mut spec, &new["spec"], "resources");
    for list in LISTS {
        let requested = items(new, &["spec", list]);
        if requested.iter().map(|c| &c["name"]).ne(items(&spec, &[list]).iter().map(|c| &c["name"])) {
            restore(&mut spec, &new["spec"], list);
            continue;
        }
        super::tree::each_indexed(&mut spec, list, |i, c| {
            for field in ["resources", "resizePolicy"] {
                restore(c, &requested[i], field);
            }
        });
    }
    set(new, "spec", spec);
    restore_all_but_spec(new, old);
}

fn validate(errors: &mut Vec<FieldError>, pod: &Value) {
    let metadata = &pod["metadata"];
    let spec = at(pod, &["spec"]).unwrap_or(&Value::Null);
    pod_annotations::validate(errors, "metadata.annotations", metadata, spec);
    pod_validation::validate_pod_spec(errors, "spec", spec, Some(metadata));
}

fn validate_create(errors: &mut Vec<FieldError>, pod: &Value) {
    let spec = at(pod, &["spec"]).unwrap_or(&Value::Null);
    if !items(spec, &["ephemeralContainers"]).is_empty() {
        errors.push(FieldError::forbidden("spec.ephemeralContainers", "cannot be set on create"));
    }
    if !str_at(spec, &["nodeName"]).is_empty() && !items(spec, &["schedulingGates"]).is_empty() {
        let detail = "cannot be set until all schedulingGates have been cleared";
        errors.push(FieldError::forbidden("spec.nodeName", detail));
    }
    pod_annotations::validate_profiles_match(errors, "spec", &pod["metadata"], spec);
}

fn validate_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    match sub {
        None => validate_spec_update(errors, new, old),
        Some("status") => pod_status_validation::validate(errors, new, old),
        Some("ephemeralcontainers") => validate_ephemeral_update(errors, new, old),
        Some("resize") => validate_resize(errors, new, old),
        _ => {}
    }
}

/// Only CPU and memory can be resized, and no request or limit can be removed.
fn validate_resize(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let refused = if apimachinery::meta::annotation(old, pod_annotations::MIRROR).is_some() {
        "static pods cannot be resized"
    } else if str_at(old, &["spec", "os", "name"]) == "windows" {
        "windows pods cannot be resized"
    } else {
        ""
    };
    if !refused.is_empty() {
        errors.push(FieldError::forbidden("", refused));
        return;
    }
    validate(errors, new);
    if QosClass::of(new) != QosClass::of(old) {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid("spec", str_at(new, &["status", "qosClass"]), detail));
    }
    let running = items(old, &["status", "containerStatuses"]).iter().find(|c| at(c, &["state", "running"]).is_some());
    if running.is_some_and(|c| at(c, &["resources"]).is_none()) {
        errors.push(FieldError::forbidden("spec", "Pod running on node without support for resize"));
    }
    let [own, was] = [new, old].map(|pod| &pod["spec"]["resources"]);
    if !validate_resized_resources(errors, "spec.resources", "pod-level resource", own, was) {
        errors.push(FieldError::forbidden("spec", "only cpu and memory resources are mutable at pod-level"));
    }
    let misplaced: Vec<FieldError> = LISTS.iter().flat_map(|list| validate_resize_order(list, new, old)).collect();
    if !misplaced.is_empty() {
        errors.extend(misplaced);
        return;
    }
    for list in ["initContainers", "containers"] {
        let mine = items(new, &["spec", list]);
        let theirs = items(old, &["spec", list]);
        for (i, (n, o)) in mine.iter().zip(theirs).enumerate() {
            validate_resized_container(errors, &format!("spec.{list}[{i}]"), n, o, list == "initContainers");
        }
    }
}

/// Keeps the containers and their order, as upstream's `validatePodResizeContainerOrdering`.
fn validate_resize_order(list: &str, new: &Value, old: &Value) -> Vec<FieldError> {
    let new = items(new, &["spec", list]);
    let old = items(old, &["spec", list]);
    if new.len() != old.len() {
        let detail = format!("{list} may not be added or removed on resize");
        return vec![FieldError::forbidden(format!("spec.{list}"), detail)];
    }
    let detail = format!("{list} may not be renamed or reordered on resize");
    let moved = (0..new.len()).filter(|i| new[*i]["name"] != old[*i]["name"]);
    moved.map(|i| FieldError::forbidden(format!("spec.{list}[{i}].name"), detail.clone())).collect()
}

fn validate_resized_container(errors: &mut Vec<FieldError>, path: &str, new: &Value, old: &Value, is_init: bool) {
    let [resources, before] = [new, old].map(|container| &container["resources"]);
    let policies = items(new, &["resizePolicy"]);
    let is_rest_kept = validate_resized_resources(errors, &format!("{path}.resources"), "resource", resources, before)
        && policies == items(old, &["resizePolicy"]);
    let restarts = policies.iter().any(|policy| policy["restartPolicy"] == "RestartContainer");
    if is_init && old["restartPolicy"] != "Always" && restarts && !same(Some(resources), Some(before)) {
        let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
        errors.push(FieldError::forbidden(path, detail));
    }
    if !is_rest_kept {
        errors.push(if is_init {
            FieldError::forbidden(path, "only cpu and memory resources for init or sidecar containers are mutable")
        } else {
            FieldError::forbidden("spec", "only cpu and memory resources are mutable")
        });
    }
}

/// Refuses the removal of requests and limits, and tells whether all but CPU and memory is unchanged.
fn validate_resized_resources(errors: &mut Vec<FieldError>, path: &str, noun: &str, new: &Value, old: &Value) -> bool {
    let mut is_rest_kept = items(new, &["claims"]) == items(old, &["claims"]);
    for kind in ["requests", "limits"] {
        let [is, was] = [new, old].map(|resources| map_at(resources, &[kind]).cloned().unwrap_or_default());
        if was.keys().any(|name| !is.contains_key(name)) {
            errors.push(FieldError::forbidden(format!("{path}.{kind}"), format!("{noun} {kind} cannot be removed")));
        }
        let other = |name: &&String| !matches!(name.as_str(), "cpu" | "memory");
        is_rest_kept &= is.keys().chain(was.keys()).filter(other).all(|name| is.get(name) == was.get(name));
    }
    is_rest_kept
}

fn validate_spec_update(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    pod_annotations::validate_update(errors, new, old);
    for list in LISTS {
        if items(new, &["spec", list]).len() != items(old, &["spec", list]).len() {
            errors.push(FieldError::forbidden(format!("spec.{list}"), "pod updates may not add or remove containers"));
            return;
        }
    }
    validate_deadline(errors, new, old);
    let mine = items(new, &["spec", "tolerations"]);
    let theirs = items(old, &["spec", "tolerations"]);
    if !theirs.iter().all(|t| mine.iter().any(|m| same_toleration(m, t))) {
        errors.push(FieldError::forbidden(
            "spec.tolerations",
            "existing toleration can not be modified except its tolerationSeconds",
        ));
    }
    // Reset the mutable fields to their old values; any remaining difference is an error.
    let mut rest = new["spec"].clone();
    let before = &old["spec"];
    for list in LISTS {
        let old_list = items(before, &[list]);
        super::tree::each_indexed(&mut rest, list, |i, c| restore(c, &old_list[i], "image"));
    }
    for field in ["activeDeadlineSeconds", "tolerations"] {
        restore(&mut rest, before, field);
    }
    if int_at(before, &["terminationGracePeriodSeconds"]).is_some_and(|n| n < 0)
        && int_at(&rest, &["terminationGracePeriodSeconds"]) == Some(1)
    {
        restore(&mut rest, before, "terminationGracePeriodSeconds");
    }
    if !items(before, &["schedulingGates"]).is_empty() {
        validate_gated_update(errors, &mut rest, before);
    }
    let known = items(before, &["schedulingGates"]);
    for (i, gate) in items(&rest, &["schedulingGates"]).iter().enumerate().filter(|(_, g)| !known.contains(g)) {
        let name = str_at(gate, &["name"]);
        let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
        errors.push(FieldError::forbidden(format!("spec.schedulingGates[{i}].name"), detail));
    }
    restore(&mut rest, before, "schedulingGates");
    if !same(Some(&rest), Some(before)) {
        let difference = internal::diff("core.v1.PodSpec", "core.v1.PodSpec", before, &rest);
        errors.push(FieldError::forbidden("spec", format!("{IMMUTABLE_SPEC}\n{difference}")));
    }
}

/// Allows the node selector and node affinity of a gated pod to be narrowed.
fn validate_gated_update(errors: &mut Vec<FieldError>, rest: &mut Value, before: &Value) {
    let is = map_at(rest, &["nodeSelector"]).cloned().unwrap_or_default();
    let was = map_at(before, &["nodeSelector"]);
    let kept = was.into_iter().flatten().all(|(k, v)| is.get(k) == Some(v));
    if !kept {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(FieldError::invalid("spec.nodeSelector", Value::Object(is), detail));
    }
    restore(rest, before, "nodeSelector");
    let terms = ["affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution", "nodeSelectorTerms"];
    let mine = items(rest, &terms);
    let theirs = items(before, &terms);
    let path = format!("spec.{}", terms.join("."));
    if !theirs.is_empty() && mine.len() != theirs.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.push(FieldError::invalid(path, mine.to_vec(), detail));
    } else {
        for (i, (n, _)) in mine.iter().zip(theirs).enumerate().filter(|(_, (n, o))| !has_only_additions(n, o)) {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.push(FieldError::invalid(format!("{path}[{i}]"), n.clone(), detail));
        }
    }
    // Node affinity has been checked, so reset it. The rest of the affinity is immutable.
    let node = ["affinity", "nodeAffinity"];
    if same(at(rest, &node), at(before, &node)) {
        return;
    }
    let others =
        at(rest, &["affinity"]).and_then(Value::as_object).is_some_and(|a| a.keys().any(|k| k != "nodeAffinity"));
    if at(before, &["affinity"]).is_none() && !others {
        restore(rest, before, "affinity");
    } else {
        restore(object(rest, "affinity"), before.get("affinity").unwrap_or(&Value::Null), "nodeAffinity");
    }
}

/// Returns true if term `n` only appends to `o`. An empty term matches nothing, so it must stay empty.
fn has_only_additions(n: &Value, o: &Value) -> bool {
    let parts = ["matchExpressions", "matchFields"];
    let empty = |term: &Value| parts.iter().all(|f| items(term, &[f]).is_empty());
    (!empty(o) || empty(n)) && parts.iter().all(|f| items(n, &[f]).starts_with(items(o, &[f])))
}

fn validate_deadline(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let n = int_at(new, &["spec", "activeDeadlineSeconds"]);
    let o = int_at(old, &["spec", "activeDeadlineSeconds"]);
    match (n, o) {
        (Some(n), Some(o)) if n > o => {
            errors.push(FieldError::invalid(
                "spec.activeDeadlineSeconds",
                n,
                "must be less than or equal to previous value",
            ));
        }
        (None, Some(_)) => {
            errors.push(FieldError::invalid(
                "spec.activeDeadlineSeconds",
                Value::Null,
                "must not update from a positive integer to nil value",
            ));
        }
        _ => {}
    }
}

fn same_toleration(a: &Value, b: &Value) -> bool {
    ["key", "operator", "value", "effect"].iter().all(|f| str_at(a, &[f]) == str_at(b, &[f]))
}

fn validate_ephemeral_update(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    if apimachinery::meta::annotation(old, pod_annotations::MIRROR).is_some() {
        errors.push(FieldError::forbidden("", "static pods do not support ephemeral containers"));
        return;
    }
    validate(errors, new);
    pod_annotations::validate_update(errors, new, old);
    let mine = items(new, &["spec", "ephemeralContainers"]);
    for was in items(old, &["spec", "ephemeralContainers"]) {
        let name = str_at(was, &["name"]);
        let happened = match mine.iter().find(|c| str_at(c, &["name"]) == name) {
            None => "removed",
            Some(now) if !same(Some(now), Some(was)) => "changed",
            Some(_) => continue,
        };
        let detail = format!("existing ephemeral containers {name:?} may not be {happened}\n");
        errors.push(FieldError::forbidden("spec.ephemeralContainers", detail));
    }
}

fn selectable_fields(pod: &Value) -> Fields {
    let text = |path: &[&str]| str_at(pod, path).to_owned();
    let ips: Vec<&str> = items(pod, &["status", "podIPs"]).iter().map(|ip| str_at(ip, &["ip"])).collect();
    vec![
        ("spec.nodeName", text(&["spec", "nodeName"])),
        ("spec.restartPolicy", text(&["spec", "restartPolicy"])),
        ("spec.schedulerName", text(&["spec", "schedulerName"])),
        ("spec.serviceAccountName", text(&["spec", "serviceAccountName"])),
        ("spec.hostNetwork", bool_at(pod, &["spec", "hostNetwork"]).to_string()),
        ("status.phase", text(&["status", "phase"])),
        ("status.podIP", ips.first().map_or_else(|| text(&["status", "podIP"]), |ip| (*ip).to_owned())),
        ("status.podIPs", ips.join(",")),
        ("status.nominatedNodeName", text(&["status", "nominatedNodeName"])),
    ]
}

/// Unscheduled and terminal pods are deleted immediately; others wait for their kubelet.
fn check_graceful_delete(pod: &Value, requested: Option<i64>) -> Option<i64> {
    let finished = matches!(str_at(pod, &["status", "phase"]), "Failed" | "Succeeded");
    if finished || str_at(pod, &["spec", "nodeName"]).is_empty() {
        return None;
    }
    let seconds = requested.or_else(|| int_at(pod, &["spec", "terminationGracePeriodSeconds"])).unwrap_or(30);
    let seconds = if seconds < 0 { 1 } else { seconds };
    (seconds > 0).then_some(seconds)
}
