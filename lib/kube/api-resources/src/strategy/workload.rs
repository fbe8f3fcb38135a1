//! Deployment, ReplicaSet, DaemonSet, StatefulSet, ReplicationController, PodTemplate and ControllerRevision.

use apimachinery::selector::LabelSelector;
use serde_json::Value;

use super::GarbageCollectionPolicy;
use super::hooks::Strategy;
use super::pod_validation::validate_pod_spec;
use super::tree::{at, default, has, int_at, items, map_at, object, restore, same, set, str_at, within};
use super::validation::{
    at_most_100_percent, dns_label, immutable, non_negative, one_of, optional_format, validate_int_or_percent,
    validate_label_selector, validate_labels,
};
use super::volume::set_defaults_claim_templates;
use super::{pod_annotations, pod_defaults};
use crate::errors::FieldError;

pub static DEPLOYMENT: Strategy = Strategy {
    defaults: set_defaults_deployment,
    validate: validate_deployment,
    validate_update: validate_replicated_update,
    status_reset_metadata: &["ownerReferences", "labels"],
    annotations_bump_generation: true,
    ..Strategy::SPEC_STATUS
};

pub static REPLICA_SET: Strategy = Strategy {
    defaults: |rs| {
        set_defaults_replicated(rs);
        zero_status(rs, &["replicas"]);
    },
    validate: |errors, rs| {
        let spec = spec(rs);
        validate_scale(errors, spec);
        if validate_selector(errors, spec, "empty selector is invalid for deployment") {
            validate_template(errors, spec, &["Always"], "ReplicaSet");
        }
    },
    validate_update: validate_replicated_update,
    ..Strategy::SPEC_STATUS
};

pub static DAEMON_SET: Strategy = Strategy {
    defaults: |ds| {
        let spec = object(ds, "spec");
        pod_defaults::set_defaults_template(spec);
        let strategy = object(spec, "updateStrategy");
        default(strategy, "type", "RollingUpdate");
        if str_at(strategy, &["type"]) == "RollingUpdate" {
            let rolling = object(strategy, "rollingUpdate");
            default(rolling, "maxUnavailable", 1);
            default(rolling, "maxSurge", 0);
        }
        default(spec, "revisionHistoryLimit", 10);
        zero_status(ds, &["currentNumberScheduled", "numberMisscheduled", "desiredNumberScheduled", "numberReady"]);
        // Set during defaulting so that the client's field manager owns the annotation, although the server increments
        // it.
        if template_generation(ds).is_none() {
            set_template_generation(ds, 0);
        }
    },
    prepare_for_create: |_, ds| {
        let wanted = template_generation(ds).filter(|n| *n > 0).unwrap_or(1);
        set_template_generation(ds, wanted);
        Ok(())
    },
    prepare_for_update: |_, _, new, old| {
        let step = i64::from(!same(at(new, &["spec", "template"]), at(old, &["spec", "template"])));
        set_template_generation(new, template_generation(old).unwrap_or(1) + step);
        Ok(())
    },
    validate: |errors, ds| {
        let spec = spec(ds);
        validate_daemon_selector(errors, spec);
        validate_template(errors, spec, &["Always"], "DaemonSet");
        let strategy = at(spec, &["updateStrategy"]).unwrap_or(&Value::Null);
        match (str_at(strategy, &["type"]), at(strategy, &["rollingUpdate"])) {
            ("OnDelete", _) => {}
            ("RollingUpdate", Some(rolling)) => validate_daemon_rolling(errors, rolling),
            ("RollingUpdate", None) => errors.push(FieldError::required("spec.updateStrategy.rollingUpdate", "")),
            _ => {
                let known = ["RollingUpdate", "OnDelete"];
                errors.push(FieldError::not_supported("spec.updateStrategy", strategy.clone(), &known));
            }
        }
        non_negative(errors, "spec.minReadySeconds", spec.get("minReadySeconds"));
        non_negative(errors, "spec.revisionHistoryLimit", spec.get("revisionHistoryLimit"));
    },
    validate_update: |errors, sub, new, old| {
        validate_selector_update(errors, sub, new, old);
        if sub == Some("status") {
            let fields = [
                "currentNumberScheduled",
                "numberMisscheduled",
                "desiredNumberScheduled",
                "numberReady",
                "observedGeneration",
                "updatedNumberScheduled",
                "numberAvailable",
                "numberUnavailable",
                "collisionCount",
            ];
            validate_counters(errors, new, &fields);
            validate_collision_count(errors, new, old);
        }
    },
    ..Strategy::SPEC_STATUS
};

pub static STATEFUL_SET: Strategy = Strategy {
    defaults: set_defaults_stateful_set,
    validate: |errors, ss| {
        let spec = spec(ss);
        validate_scale(errors, spec);
        if validate_selector(errors, spec, "empty selector is invalid for statefulset") {
            validate_template(errors, &stateful_template(spec), &["Always"], "StatefulSet");
        }
        validate_stateful_set_policies(errors, spec);
    },
    validate_create: validate_stateful_set_create,
    validate_update: validate_stateful_set_update,
    // Pod names derive from the set's name and are used as DNS labels.
    validate_name: dns_label,
    ..Strategy::SPEC_STATUS
};

pub static REPLICATION_CONTROLLER: Strategy = Strategy {
    defaults: |rc| {
        set_defaults_replicated(rc);
        let labels = at(rc, &["spec", "template", "metadata", "labels"]).cloned();
        if let Some(labels) = labels {
            if map_at(rc, &["spec", "selector"]).is_none_or(serde_json::Map::is_empty) {
                set(&mut rc["spec"], "selector", labels.clone());
            }
            if map_at(rc, &["metadata", "labels"]).is_none_or(serde_json::Map::is_empty) {
                set(&mut rc["metadata"], "labels", labels);
            }
        }
        zero_status(rc, &["replicas"]);
    },
    validate: |errors, rc| {
        let spec = spec(rc);
        validate_scale(errors, spec);
        let chosen = map_at(spec, &["selector"]);
        if chosen.is_none_or(serde_json::Map::is_empty) {
            errors.push(FieldError::required("spec.selector", ""));
        } else if !chosen
            .into_iter()
            .flatten()
            .all(|(k, v)| at(spec, &["template", "metadata", "labels", k]) == Some(v))
        {
            let value = spec["template"]["metadata"]["labels"].clone();
            errors.push(FieldError::invalid(
                "spec.template.metadata.labels",
                value,
                "`selector` does not match template `labels`",
            ));
        }
        validate_template(errors, spec, &["Always"], "ReplicationController");
    },
    validate_update: |errors, sub, new, _| validate_replica_counters(errors, sub, new),
    selectable_fields: |rc| vec![("status.replicas", int_at(rc, &["status", "replicas"]).unwrap_or(0).to_string())],
    garbage_collection_policy: GarbageCollectionPolicy::OrphanDependents,
    ..Strategy::SPEC_STATUS
};

pub static POD_TEMPLATE: Strategy = Strategy {
    tracks_generation: true,
    defaults: pod_defaults::set_defaults_template,
    validate: |errors, t| validate_template_spec(errors, "template", at(t, &["template"]).unwrap_or(&Value::Null)),
    ..Strategy::BASE
};

pub static CONTROLLER_REVISION: Strategy = Strategy {
    validate: |errors, r| non_negative(errors, "revision", r.get("revision")),
    validate_create: |errors, r| match r.get("data") {
        None | Some(Value::Null) => errors.push(FieldError::required("data", "data is mandatory")),
        Some(Value::Object(_)) => {}
        Some(_) => errors.push(FieldError::required("data", "data must be a valid JSON object")),
    },
    validate_update: |errors, _, new, old| immutable(errors, "data", new.get("data"), old.get("data")),
    ..Strategy::BASE
};

fn spec(obj: &Value) -> &Value {
    at(obj, &["spec"]).unwrap_or(&Value::Null)
}

fn set_defaults_replicated(obj: &mut Value) {
    let spec = object(obj, "spec");
    default(spec, "replicas", 1);
    pod_defaults::set_defaults_template(spec);
}

/// Defaults the status counters that upstream serializes even when zero.
pub fn zero_status(obj: &mut Value, fields: &[&str]) {
    let status = object(obj, "status");
    for field in fields {
        default(status, field, 0);
    }
}

fn set_defaults_deployment(d: &mut Value) {
    set_defaults_replicated(d);
    let spec = object(d, "spec");
    default(spec, "revisionHistoryLimit", 10);
    default(spec, "progressDeadlineSeconds", 600);
    let strategy = object(spec, "strategy");
    default(strategy, "type", "RollingUpdate");
    if str_at(strategy, &["type"]) == "RollingUpdate" {
        let rolling = object(strategy, "rollingUpdate");
        default(rolling, "maxUnavailable", "25%");
        default(rolling, "maxSurge", "25%");
    }
}

fn validate_deployment(errors: &mut Vec<FieldError>, d: &Value) {
    let spec = spec(d);
    validate_scale(errors, spec);
    if validate_selector(errors, spec, "empty selector is invalid for deployment") {
        // Errors name ReplicaSet, since the template is used for those.
        validate_template(errors, spec, &["Always"], "ReplicaSet");
    }
    non_negative(errors, "spec.revisionHistoryLimit", spec.get("revisionHistoryLimit"));
    non_negative(errors, "spec.progressDeadlineSeconds", spec.get("progressDeadlineSeconds"));
    let deadline = int_at(spec, &["progressDeadlineSeconds"]);
    let ready = int_at(spec, &["minReadySeconds"]).unwrap_or(0);
    if let Some(n) = deadline.filter(|n| *n <= ready) {
        errors.push(FieldError::invalid("spec.progressDeadlineSeconds", n, "must be greater than minReadySeconds"));
    }
    let strategy = at(spec, &["strategy"]).unwrap_or(&Value::Null);
    match (str_at(strategy, &["type"]), at(strategy, &["rollingUpdate"])) {
        ("Recreate", None) => {}
        ("Recreate", Some(_)) => {
            let detail = "may not be specified when strategy `type` is 'Recreate'";
            errors.push(FieldError::forbidden("spec.strategy.rollingUpdate", detail));
        }
        ("RollingUpdate", Some(r)) => validate_rolling_update(errors, r),
        ("RollingUpdate", None) => {
            let detail = "this should be defaulted and never be nil";
            errors.push(FieldError::required("spec.strategy.rollingUpdate", detail));
        }
        _ => {
            let known = ["Recreate", "RollingUpdate"];
            errors.push(FieldError::not_supported("spec.strategy", strategy.clone(), &known));
        }
    }
}

fn validate_rolling_update(errors: &mut Vec<FieldError>, r: &Value) {
    let path = "spec.strategy.rollingUpdate";
    for field in ["maxUnavailable", "maxSurge"] {
        validate_int_or_percent(errors, &format!("{path}.{field}"), r.get(field));
    }
    at_most_100_percent(errors, &format!("{path}.maxUnavailable"), r.get("maxUnavailable"));
    let zero = |v: &Value| v.is_null() || v == 0 || v == "0%";
    if zero(&r["maxUnavailable"]) && zero(&r["maxSurge"]) {
        errors.push(FieldError::invalid(
            format!("{path}.maxUnavailable"),
            r["maxUnavailable"].clone(),
            "may not be 0 when `maxSurge` is 0",
        ));
    }
}

/// Requires non-negative status counters.
fn validate_counters(errors: &mut Vec<FieldError>, new: &Value, fields: &[&str]) {
    for field in fields {
        non_negative(errors, &format!("status.{field}"), at(new, &["status", field]));
    }
}

/// Like [`validate_counters`], and requires that none exceeds `status.replicas`.
fn validate_replica_counters(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value) {
    if sub != Some("status") {
        return;
    }
    let fields = ["replicas", "fullyLabeledReplicas", "updatedReplicas", "readyReplicas", "availableReplicas"];
    validate_counters(errors, new, &fields);
    validate_counters(errors, new, &["unavailableReplicas", "observedGeneration"]);
    let count = |field: &str| int_at(new, &["status", field]).unwrap_or(0);
    for field in &fields[1..] {
        if count(field) > count("replicas") {
            let path = format!("status.{field}");
            errors.push(FieldError::invalid(path, count(field), "cannot be greater than status.replicas"));
        }
    }
    if count("availableReplicas") > count("readyReplicas") {
        let detail = "cannot be greater than readyReplicas";
        errors.push(FieldError::invalid("status.availableReplicas", count("availableReplicas"), detail));
    }
}

fn validate_replicated_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    validate_selector_update(errors, sub, new, old);
    validate_replica_counters(errors, sub, new);
    if sub == Some("status") {
        validate_counters(errors, new, &["terminatingReplicas", "collisionCount"]);
        validate_collision_count(errors, new, old);
    }
}

/// Forbids decrementing or clearing the count.
fn validate_collision_count(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let count = |v: &Value| int_at(v, &["status", "collisionCount"]);
    let Some(before) = count(old) else { return };
    if count(new).is_none_or(|now| now < before) {
        let now = count(new).unwrap_or(0);
        errors.push(FieldError::invalid("status.collisionCount", now, "cannot be decremented"));
    }
}

fn validate_daemon_rolling(errors: &mut Vec<FieldError>, r: &Value) {
    let path = "spec.updateStrategy.rollingUpdate";
    for field in ["maxUnavailable", "maxSurge"] {
        validate_int_or_percent(errors, &format!("{path}.{field}"), r.get(field));
        at_most_100_percent(errors, &format!("{path}.{field}"), r.get(field));
    }
    let some = |v: &Value| !v.is_null() && v != 0 && v != "0%";
    match (some(&r["maxUnavailable"]), some(&r["maxSurge"])) {
        (true, true) => {
            let detail = "may not be set when maxUnavailable is non-zero";
            errors.push(FieldError::invalid(format!("{path}.maxSurge"), r["maxSurge"].clone(), detail));
        }
        (false, false) => {
            errors.push(FieldError::required(format!("{path}.maxUnavailable"), "cannot be 0 when maxSurge is 0"));
        }
        _ => {}
    }
}

fn validate_scale(errors: &mut Vec<FieldError>, spec: &Value) {
    non_negative(errors, "spec.replicas", spec.get("replicas"));
    non_negative(errors, "spec.minReadySeconds", spec.get("minReadySeconds"));
}

/// Counts the changes of a DaemonSet's template; apps/v1 keeps in an annotation what was once a field.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(ds: &Value) -> Option<i64> {
    str_at(ds, &["metadata", "annotations", TEMPLATE_GENERATION]).parse().ok()
}

fn set_template_generation(ds: &mut Value, generation: i64) {
    let annotations = object(object(ds, "metadata"), "annotations");
    set(annotations, TEMPLATE_GENERATION, generation.to_string());
}

/// A missing DaemonSet selector is reported only as not matching the template.
fn validate_daemon_selector(errors: &mut Vec<FieldError>, spec: &Value) {
    if at(spec, &["selector"]).is_some() {
        validate_selector(errors, spec, "empty selector is invalid for daemonset");
    } else {
        reject_selector_mismatch(errors, spec);
    }
}

fn reject_selector_mismatch(errors: &mut Vec<FieldError>, spec: &Value) {
    let value = at(spec, &["template", "metadata", "labels"]).cloned().unwrap_or(Value::Null);
    let detail = "`selector` does not match template `labels`";
    errors.push(FieldError::invalid("spec.template.metadata.labels", value, detail));
}

/// Returns false if the selector cannot be parsed, in which case the template is not validated.
fn validate_selector(errors: &mut Vec<FieldError>, spec: &Value, empty: &str) -> bool {
    let Some(chosen) = at(spec, &["selector"]) else {
        errors.push(FieldError::required("spec.selector", ""));
        reject_selector_mismatch(errors, spec);
        return true;
    };
    let before = errors.len();
    validate_label_selector(errors, "spec.selector", chosen);
    let has_errors = errors.len() > before;
    if map_at(chosen, &["matchLabels"]).is_none_or(serde_json::Map::is_empty)
        && items(chosen, &["matchExpressions"]).is_empty()
    {
        errors.push(FieldError::invalid("spec.selector", chosen.clone(), empty));
    }
    let read = LabelSelector::from_object(chosen);
    match &read {
        Ok(s) if !s.matches(map_at(spec, &["template", "metadata", "labels"])) => {
            reject_selector_mismatch(errors, spec)
        }
        Err(_) if has_errors => {
            errors.push(FieldError::invalid("spec.selector", chosen.clone(), "invalid label selector"))
        }
        _ => {}
    }
    read.is_ok()
}

/// Validates a workload's template, allowing the restart policies in `restart`.
pub fn validate_template(errors: &mut Vec<FieldError>, spec: &Value, restart: &[&str], kind: &str) {
    validate_template_at(errors, "spec.template", spec, restart, kind);
}

/// Validates a PodTemplateSpec independently of its workload.
pub fn validate_template_spec(errors: &mut Vec<FieldError>, path: &str, template: &Value) {
    let metadata = &template["metadata"];
    let pod = at(template, &["spec"]).unwrap_or(&Value::Null);
    validate_labels(errors, &format!("{path}.labels"), metadata.get("labels"));
    super::validation::validate_annotations(errors, &format!("{path}.annotations"), metadata.get("annotations"));
    pod_annotations::validate(errors, &format!("{path}.annotations"), metadata, pod);
    let path = format!("{path}.spec");
    validate_pod_spec(errors, &path, pod, None);
    pod_annotations::validate_profiles_match(errors, &path, metadata, pod);
    if !items(pod, &["ephemeralContainers"]).is_empty() {
        let detail = "ephemeral containers not allowed in pod template";
        errors.push(FieldError::forbidden(format!("{path}.ephemeralContainers"), detail));
    }
}

/// Like [`validate_template`], with errors reported under `path`.
pub fn validate_template_at(errors: &mut Vec<FieldError>, path: &str, spec: &Value, restart: &[&str], kind: &str) {
    let template = at(spec, &["template"]).unwrap_or(&Value::Null);
    validate_template_spec(errors, path, template);
    let path = format!("{path}.spec");
    one_of(errors, &format!("{path}.restartPolicy"), str_at(template, &["spec", "restartPolicy"]), restart);
    if has(&template["spec"], "activeDeadlineSeconds") {
        let detail = format!("activeDeadlineSeconds in {kind} is not Supported");
        errors.push(FieldError::forbidden(format!("{path}.activeDeadlineSeconds"), detail));
    }
}

fn validate_selector_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub.is_none() {
        immutable(errors, "spec.selector", at(new, &["spec", "selector"]), at(old, &["spec", "selector"]));
    }
}

fn set_defaults_stateful_set(ss: &mut Value) {
    set_defaults_replicated(ss);
    let spec = object(ss, "spec");
    default(spec, "podManagementPolicy", "OrderedReady");
    default(spec, "revisionHistoryLimit", 10);
    let strategy = object(spec, "updateStrategy");
    // `rollingUpdate` is defaulted only if the type was unset too.
    if str_at(strategy, &["type"]).is_empty() {
        set(strategy, "type", "RollingUpdate");
        object(strategy, "rollingUpdate");
    }
    if str_at(strategy, &["type"]) == "RollingUpdate" {
        within(strategy, "rollingUpdate", |rolling| {
            default(rolling, "partition", 0);
            default(rolling, "maxUnavailable", 1);
        });
    }
    let policy = object(spec, "persistentVolumeClaimRetentionPolicy");
    default(policy, "whenDeleted", "Retain");
    default(policy, "whenScaled", "Retain");
    set_defaults_claim_templates(spec);
    zero_status(ss, &["replicas", "availableReplicas"]);
}

/// Returns the template as the controller uses it: with claim templates as volumes, and without hostname and subdomain.
fn stateful_template(spec: &Value) -> Value {
    let mut out = serde_json::json!({"template": spec["template"]});
    let Some(pod) = out.pointer_mut("/template/spec").filter(|p| p.is_object()) else { return out };
    for field in ["subdomain", "hostname"] {
        super::tree::remove(pod, field);
    }
    let claims: Vec<&str> =
        items(spec, &["volumeClaimTemplates"]).iter().map(|c| str_at(c, &["metadata", "name"])).collect();
    if !claims.is_empty() {
        let generated =
            claims.iter().map(|name| serde_json::json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let own = items(pod, &["volumes"]).iter().filter(|v| !claims.contains(&str_at(v, &["name"]))).cloned();
        let volumes: Vec<Value> = generated.chain(own).collect();
        set(pod, "volumes", volumes);
    }
    out
}

fn validate_stateful_set_policies(errors: &mut Vec<FieldError>, spec: &Value) {
    match str_at(spec, &["podManagementPolicy"]) {
        "" => errors.push(FieldError::required("spec.podManagementPolicy", "")),
        "OrderedReady" | "Parallel" => {}
        other => {
            let detail = "must be 'OrderedReady' or 'Parallel'";
            errors.push(FieldError::invalid("spec.podManagementPolicy", other, detail));
        }
    }
    let strategy = at(spec, &["updateStrategy"]).unwrap_or(&Value::Null);
    let path = "spec.updateStrategy.rollingUpdate";
    match (str_at(strategy, &["type"]), at(strategy, &["rollingUpdate"])) {
        ("", _) => errors.push(FieldError::required("spec.updateStrategy", "")),
        ("OnDelete" | "RollingUpdate", None) => {}
        ("OnDelete", Some(rolling)) => {
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            errors.push(FieldError::invalid(path, rolling.clone(), detail));
        }
        ("RollingUpdate", Some(rolling)) => {
            non_negative(errors, &format!("{path}.partition"), rolling.get("partition"));
            if let Some(most) = at(rolling, &["maxUnavailable"]) {
                let path = format!("{path}.maxUnavailable");
                validate_int_or_percent(errors, &path, Some(most));
                if most == 0 || most == "0%" {
                    errors.push(FieldError::invalid(path.clone(), most.clone(), "cannot be 0"));
                }
                at_most_100_percent(errors, &path, Some(most));
            }
        }
        _ => {
            let detail = "must be 'RollingUpdate' or 'OnDelete'";
            errors.push(FieldError::invalid("spec.updateStrategy", strategy.clone(), detail));
        }
    }
    non_negative(errors, "spec.ordinals.start", at(spec, &["ordinals", "start"]));
    for field in ["whenDeleted", "whenScaled"] {
        let policy = str_at(spec, &["persistentVolumeClaimRetentionPolicy", field]);
        let path = format!("spec.persistentVolumeClaimRetentionPolicy.{field}");
        one_of(errors, &path, policy, &["Retain", "Delete"]);
    }
}

/// Validates immutable fields, which are checked only on create.
fn validate_stateful_set_create(errors: &mut Vec<FieldError>, ss: &Value) {
    let spec = spec(ss);
    optional_format(errors, "spec.serviceName", str_at(spec, &["serviceName"]), dns_label);
    for (i, claim) in items(spec, &["volumeClaimTemplates"]).iter().enumerate() {
        let path = format!("spec.volumeClaimTemplates[{i}].spec");
        super::volume::validate_claim_spec(errors, &path, at(claim, &["spec"]).unwrap_or(&Value::Null));
    }
}

const STATEFUL_MUTABLE: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

fn validate_stateful_set_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub == Some("status") {
        let fields = ["replicas", "readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
        validate_counters(errors, new, &fields);
        validate_counters(errors, new, &["observedGeneration", "collisionCount"]);
        validate_collision_count(errors, new, old);
        let count = |field: &str| int_at(new, &["status", field]).unwrap_or(0);
        for field in fields[1..].iter().filter(|f| count(f) > count("replicas")) {
            let detail = "cannot be greater than status.replicas";
            errors.push(FieldError::invalid(format!("status.{field}"), count(field), detail));
        }
        if count("availableReplicas") > count("readyReplicas") {
            let detail = "cannot be greater than status.readyReplicas";
            errors.push(FieldError::invalid("status.availableReplicas", count("availableReplicas"), detail));
        }
    }
    if sub.is_some() {
        return;
    }
    let mut rest = new["spec"].clone();
    for field in STATEFUL_MUTABLE {
        restore(&mut rest, &old["spec"], field);
    }
    if !same(Some(&rest), old.get("spec")) {
        errors.push(FieldError::forbidden("spec", "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden"));
    }
}
