//! PersistentVolume, PersistentVolumeClaim and StorageClass.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::quantity::Quantity;
use component_helpers::resource::is_native_resource;
use component_helpers::storage::CLASS_ANNOTATION;
use serde_json::Value;

use super::hooks::Strategy;
use super::scheduling_validation::validate_node_selector;
use super::source_validation::{validate_iscsi_names, validate_single_source, validate_source};
use super::tree::{at, default, each, has, items, map_at, object, remove, restore, same, set, str_at, within};
use super::validation::{
    IMMUTABLE, dns_label, dns_subdomain, immutable, one_of, optional_format, qualified_name, required, validate_format,
    validate_label_selector,
};
use crate::errors::FieldError;
use crate::internal;

/// Access modes. The last cannot be combined with the others.
const MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETER_BYTES: usize = 256 * 1024;
/// Valid values in a claim's `allocatedResourceStatuses`.
const RESIZE: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub static STORAGE_CLASS: Strategy = Strategy {
    defaults: |s| {
        default(s, "reclaimPolicy", "Delete");
        default(s, "volumeBindingMode", "Immediate");
    },
    validate: validate_class,
    validate_update: |errors, _, new, old| {
        for field in ["parameters", "provisioner", "reclaimPolicy"] {
            if !same(new.get(field), old.get(field)) {
                errors.push(FieldError::forbidden(field, format!("updates to {field} are forbidden.")));
            }
        }
        let field = "volumeBindingMode";
        immutable(errors, field, new.get(field), old.get(field));
    },
    ..Strategy::BASE
};

pub static PERSISTENT_VOLUME: Strategy = Strategy {
    tracks_generation: false,
    defaults: |v| {
        let spec = object(v, "spec");
        default(spec, "persistentVolumeReclaimPolicy", "Retain");
        default(spec, "volumeMode", "Filesystem");
        within(spec, "hostPath", |h| {
            if !has(h, "type") {
                set(h, "type", "");
            }
        });
        default(object(v, "status"), "phase", "Pending");
    },
    prepare_for_create: |cx, v| {
        set(&mut v["status"], "lastPhaseTransitionTime", cx.now);
        Ok(())
    },
    validate: validate_volume,
    validate_update: validate_volume_update,
    ..Strategy::SPEC_STATUS
};

pub static PERSISTENT_VOLUME_CLAIM: Strategy = Strategy {
    tracks_generation: false,
    defaults: |c| {
        set_defaults_claim_spec(object(c, "spec"));
        default(object(c, "status"), "phase", "Pending");
    },
    prepare_for_create: |_, c| {
        normalize_data_sources(object(c, "spec"), &Value::Null);
        Ok(())
    },
    prepare_for_update: |_, sub, new, old| {
        if sub.is_none() {
            normalize_data_sources(object(new, "spec"), &old["spec"]);
        }
        Ok(())
    },
    validate: |errors, c| validate_claim_spec(errors, "spec", at(c, &["spec"]).unwrap_or(&Value::Null)),
    validate_update: validate_claim_update,
    ..Strategy::SPEC_STATUS
};

/// Defaults the spec of a claim or claim template.
pub fn set_defaults_claim_spec(spec: &mut Value) {
    default(spec, "volumeMode", "Filesystem");
}

/// Keeps dataSource and dataSourceRef in sync (KEP-1495). Drops cross-namespace references, whose feature gate is off,
/// and unknown kinds in dataSource, unless the old claim had them.
fn normalize_data_sources(spec: &mut Value, before: &Value) {
    let cross_namespace = |spec: &Value| !str_at(spec, &["dataSourceRef", "namespace"]).is_empty();
    if cross_namespace(spec) && !cross_namespace(before) {
        remove(spec, "dataSourceRef");
    }
    let known = match at(spec, &["dataSource"]) {
        Some(source) => matches!(
            (str_at(source, &["apiGroup"]), str_at(source, &["kind"])),
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
        ),
        None => true,
    };
    if !known && !has(before, "dataSource") {
        remove(spec, "dataSource");
    }
    match (at(spec, &["dataSource"]).cloned(), at(spec, &["dataSourceRef"]).cloned()) {
        (Some(source), None) => set(spec, "dataSourceRef", source),
        (None, Some(source)) if str_at(&source, &["namespace"]).is_empty() => set(spec, "dataSource", source),
        _ => {}
    }
}

fn validate_class(errors: &mut Vec<FieldError>, s: &Value) {
    let provisioner = str_at(s, &["provisioner"]);
    if provisioner.is_empty() {
        errors.push(FieldError::required("provisioner", ""));
    } else {
        let problems = qualified_name(&provisioner.to_ascii_lowercase());
        errors.extend(problems.into_iter().map(|d| FieldError::invalid("provisioner", provisioner, d)));
    }
    validate_parameters(errors, map_at(s, &["parameters"]));
    // An empty policy is accepted and has no effect.
    let policy = str_at(s, &["reclaimPolicy"]);
    if !policy.is_empty() {
        one_of(errors, "reclaimPolicy", policy, &["Delete", "Retain"]);
    }
    one_of(errors, "volumeBindingMode", str_at(s, &["volumeBindingMode"]), &["Immediate", "WaitForFirstConsumer"]);
    validate_topologies(errors, items(s, &["allowedTopologies"]));
}

/// Validates `allowedTopologies`, rejecting duplicate terms.
fn validate_topologies(errors: &mut Vec<FieldError>, terms: &[Value]) {
    // Order-independent form of a term.
    let meaning = |term: &Value| -> BTreeMap<String, BTreeSet<String>> {
        let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
        let all = items(term, &["matchLabelExpressions"]).iter();
        all.map(|e| (text(&e["key"]), items(e, &["values"]).iter().map(text).collect())).collect()
    };
    for (i, term) in terms.iter().enumerate() {
        let list = items(term, &["matchLabelExpressions"]);
        for (j, e) in list.iter().enumerate() {
            let path = format!("allowedTopologies[{i}].matchLabelExpressions[{j}]");
            let key = str_at(e, &["key"]);
            let values = items(e, &["values"]);
            if values.is_empty() {
                errors.push(FieldError::required(format!("{path}.values"), ""));
            }
            for (k, value) in values.iter().enumerate().filter(|(k, v)| values[..*k].contains(v)) {
                errors.push(FieldError::duplicate(format!("{path}.values[{k}]"), value.clone()));
            }
            validate_format(errors, &format!("{path}.key"), key, qualified_name);
            if list[..j].iter().any(|o| str_at(o, &["key"]) == key) {
                errors.push(FieldError::duplicate(format!("{path}.key"), key));
            }
        }
        // Upstream reports an empty term as a duplicate.
        if list.is_empty() || terms[..i].iter().any(|o| meaning(o) == meaning(term)) {
            errors.push(FieldError::duplicate(format!("allowedTopologies[{i}].matchLabelExpressions"), ""));
        }
    }
}

/// Limits the number and total size of a class's parameters.
pub fn validate_parameters(errors: &mut Vec<FieldError>, map: Option<&serde_json::Map<String, Value>>) {
    let Some(map) = map else { return };
    if map.len() > MAX_PARAMETERS {
        errors.push(FieldError::too_long("parameters", MAX_PARAMETERS));
        return;
    }
    if map.keys().any(String::is_empty) {
        errors.push(FieldError::invalid("parameters", "", "field can not be empty."));
    }
    if map.iter().map(|(k, v)| k.len() + v.as_str().map_or(0, str::len)).sum::<usize>() > MAX_PARAMETER_BYTES {
        errors.push(FieldError::too_long("parameters", MAX_PARAMETER_BYTES));
    }
}

pub fn validate_access_modes(errors: &mut Vec<FieldError>, path: &str, modes: &[Value]) {
    for mode in modes {
        one_of(errors, path, mode.as_str().unwrap_or_default(), &MODES);
    }
    let other = |m: &Value| m != "ReadWriteOncePod" && MODES.iter().any(|known| m == known);
    if modes.iter().any(other) && modes.iter().any(|m| m == "ReadWriteOncePod") {
        errors.push(FieldError::forbidden(path, "may not use ReadWriteOncePod with other access modes"));
    }
}

fn validate_positive(errors: &mut Vec<FieldError>, path: String, v: &Value) {
    if let Some(q) = component_helpers::resource::quantity(v).filter(|q| q.sign() <= 0) {
        errors.push(FieldError::invalid(path, q.to_string(), "must be greater than zero"));
    }
}

fn validate_non_negative(errors: &mut Vec<FieldError>, path: String, v: &Value) {
    if let Some(q) = component_helpers::resource::quantity(v).filter(|q| q.sign() < 0) {
        errors.push(FieldError::invalid(path, q.value(), "must be a valid resource quantity"));
    }
}

/// PersistentVolumeSpec fields that are not volume sources.
const NOT_SOURCES: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

/// Predecessor of `spec.mountOptions`, supported only by the sources below.
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
const MOUNTED_WITH_OPTIONS: [&str; 13] = [
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cephfs",
    "cinder",
    "gcePersistentDisk",
    "glusterfs",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "quobyte",
    "rbd",
    "vsphereVolume",
];

fn sources(spec: &Value) -> Vec<&str> {
    let fields = spec.as_object().into_iter().flatten().filter(|(_, v)| !v.is_null()).map(|(k, _)| k.as_str());
    fields.filter(|k| !NOT_SOURCES.contains(k)).collect()
}

fn validate_volume(errors: &mut Vec<FieldError>, v: &Value) {
    let spec = at(v, &["spec"]).unwrap_or(&Value::Null);
    let modes = items(spec, &["accessModes"]);
    if modes.is_empty() {
        errors.push(FieldError::required("spec.accessModes", ""));
    }
    validate_access_modes(errors, "spec.accessModes", modes);
    let capacity = map_at(spec, &["capacity"]).filter(|c| !c.is_empty());
    match capacity {
        None => {
            errors.push(FieldError::required("spec.capacity", ""));
            errors.push(FieldError::not_supported("spec.capacity", spec["capacity"].clone(), &["storage"]));
        }
        Some(c) if c.len() > 1 || !c.contains_key("storage") => {
            errors.push(FieldError::not_supported("spec.capacity", Value::Object(c.clone()), &["storage"]));
        }
        Some(_) => {}
    }
    for (name, amount) in capacity.into_iter().flatten() {
        validate_non_negative(errors, format!("spec.capacity[{name}]"), amount);
        validate_positive(errors, format!("spec.capacity[{name}]"), amount);
    }
    let policy = str_at(spec, &["persistentVolumeReclaimPolicy"]);
    one_of(errors, "spec.persistentVolumeReclaimPolicy", policy, &["Delete", "Recycle", "Retain"]);
    validate_node_affinity(errors, spec);
    if let Some(kind) = validate_single_source(errors, "spec", spec, &NOT_SOURCES) {
        validate_source(errors, "spec", kind, &spec[kind], true);
        if at(v, &["metadata", "annotations", MOUNT_OPTIONS]).is_some() && !MOUNTED_WITH_OPTIONS.contains(&kind) {
            let path = format!("metadata.annotations.{MOUNT_OPTIONS}");
            errors.push(FieldError::forbidden(path, "may not specify mount options for this volume type"));
        }
    }
    if at(spec, &["local"]).is_some() && at(spec, &["nodeAffinity"]).is_none() {
        errors.push(FieldError::required("spec.nodeAffinity", "Local volume requires node affinity"));
    }
    if let Some(iscsi) = at(spec, &["iscsi"]) {
        let name = str_at(v, &["metadata", "name"]);
        let portal = str_at(iscsi, &["targetPortal"]);
        validate_iscsi_names(errors, "spec.iscsi.targetportal", portal, name, iscsi);
    }
    let root = |path: &str| path.starts_with('/') && path.split('/').all(|part| part.is_empty() || part == ".");
    if root(str_at(spec, &["hostPath", "path"])) && policy == "Recycle" {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errors.push(FieldError::forbidden("spec.persistentVolumeReclaimPolicy", detail));
    }
    optional_format(errors, "spec.storageClassName", str_at(spec, &["storageClassName"]), dns_subdomain);
    one_of(errors, "spec.volumeMode", str_at(spec, &["volumeMode"]), &["Block", "Filesystem"]);
    if let Some(class) = at(spec, &["volumeAttributesClassName"]).and_then(Value::as_str) {
        let path = "spec.volumeAttributesClassName";
        if class.is_empty() {
            errors.push(FieldError::required(path, "an empty string is disallowed"));
        } else {
            validate_format(errors, path, class, dns_subdomain);
        }
        if at(spec, &["csi"]).is_none() {
            let detail = "has to be specified when using volumeAttributesClassName";
            errors.push(FieldError::required("spec.csi", detail));
        }
    }
}

fn validate_node_affinity(errors: &mut Vec<FieldError>, spec: &Value) {
    let Some(affinity) = at(spec, &["nodeAffinity"]) else { return };
    match at(affinity, &["required"]) {
        None => {
            errors.push(FieldError::required("spec.nodeAffinity.required", "must specify required node constraints"))
        }
        Some(selector) => validate_node_selector(errors, "spec.nodeAffinity.required", selector),
    }
}

/// Beta node labels and their GA replacements.
const RENAMED_LABELS: [(&str, &str); 5] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
];

/// Returns the old node affinity with those beta labels replaced that the new one has migrated to GA.
fn with_ga_labels(old: &Value, new: &Value) -> Value {
    let mut out = old.clone();
    let path = "/required/nodeSelectorTerms";
    let terms = out.pointer_mut(path).and_then(Value::as_array_mut);
    for (t, term) in terms.into_iter().flatten().enumerate() {
        for list in ["matchExpressions", "matchFields"] {
            super::tree::each_indexed(term, list, |e, expression| {
                let now =
                    new.pointer(&format!("{path}/{t}/{list}/{e}/key")).and_then(Value::as_str).unwrap_or_default();
                if RENAMED_LABELS.iter().any(|(before, after)| *before == str_at(expression, &["key"]) && *after == now)
                {
                    set(expression, "key", now);
                }
            });
        }
    }
    out
}

fn validate_volume_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub.is_some() {
        return;
    }
    let n = &new["spec"];
    let o = &old["spec"];
    let place =
        |spec: &Value| -> Value { sources(spec).into_iter().map(|k| (k.to_owned(), spec[k].clone())).collect() };
    let mut is = place(n);
    let was = place(o);
    // The expansion secret may be added later, when a driver gains support for expansion.
    if at(&was, &["csi"]).is_some() && at(&was, &["csi", "controllerExpandSecretRef"]).is_none() {
        within(&mut is, "csi", |csi| {
            super::tree::remove(csi, "controllerExpandSecretRef");
        });
    }
    if !same(Some(&is), Some(&was)) {
        let difference = internal::diff("core.v1.PersistentVolumeSource", "core.v1.PersistentVolumeSpec", &was, &is);
        let detail = format!("spec.persistentvolumesource is immutable after creation\n{difference}");
        errors.push(FieldError::forbidden("spec.persistentvolumesource", detail));
    }
    immutable(errors, "volumeMode", n.get("volumeMode"), o.get("volumeMode"));
    if has(o, "nodeAffinity")
        && !same(n.get("nodeAffinity"), Some(&with_ga_labels(&o["nodeAffinity"], &n["nodeAffinity"])))
    {
        let detail = format!("{IMMUTABLE}, except for updating from beta label to GA");
        errors.push(FieldError::invalid("nodeAffinity", n["nodeAffinity"].clone(), detail));
    }
    if has(o, "volumeAttributesClassName") && !has(n, "volumeAttributesClassName") {
        let detail = "update from non-nil value to nil is forbidden";
        errors.push(FieldError::forbidden("spec.volumeAttributesClassName", detail));
    }
}

/// Validates the spec of a claim or claim template.
pub fn validate_claim_spec(errors: &mut Vec<FieldError>, path: &str, spec: &Value) {
    let modes = items(spec, &["accessModes"]);
    if modes.is_empty() {
        errors.push(FieldError::required(format!("{path}.accessModes"), "at least 1 access mode is required"));
    }
    validate_access_modes(errors, &format!("{path}.accessModes"), modes);
    if let Some(s) = at(spec, &["selector"]) {
        validate_label_selector(errors, &format!("{path}.selector"), s);
    }
    match at(spec, &["resources", "requests", "storage"]) {
        None => errors.push(FieldError::required(format!("{path}.resources[storage]"), "")),
        Some(amount) => validate_positive(errors, format!("{path}.resources[storage]"), amount),
    }
    optional_format(errors, &format!("{path}.storageClassName"), str_at(spec, &["storageClassName"]), dns_subdomain);
    one_of(errors, &format!("{path}.volumeMode"), str_at(spec, &["volumeMode"]), &["Block", "Filesystem"]);
    for field in ["dataSource", "dataSourceRef"] {
        if let Some(source) = at(spec, &[field]) {
            validate_data_source(errors, &format!("{path}.{field}"), source);
        }
    }
    let old = at(spec, &["dataSource"]);
    let new = at(spec, &["dataSourceRef"]);
    let source_path = format!("{path}.dataSource");
    let cross_namespace = new.is_some_and(|r| !str_at(r, &["namespace"]).is_empty());
    if old.is_some() && cross_namespace {
        errors.push(FieldError::invalid(
            path,
            source_path,
            "may not be specified when dataSourceRef.namespace is specified",
        ));
    } else if old.is_some() && new.is_some() && !same(old, new) {
        errors.push(FieldError::invalid(path, source_path, "must match dataSourceRef"));
    }
    let class = str_at(spec, &["volumeAttributesClassName"]);
    optional_format(errors, &format!("{path}.volumeAttributesClassName"), class, dns_subdomain);
}

/// Validates a dataSource or dataSourceRef.
fn validate_data_source(errors: &mut Vec<FieldError>, path: &str, source: &Value) {
    for part in ["name", "kind"] {
        required(errors, &format!("{path}.{part}"), str_at(source, &[part]));
    }
    let group = str_at(source, &["apiGroup"]);
    let kind = str_at(source, &["kind"]);
    if group.is_empty() && kind != "PersistentVolumeClaim" {
        let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(FieldError::invalid(path, kind, detail));
    }
    optional_format(errors, &format!("{path}.apiGroup"), group, dns_subdomain);
    optional_format(errors, &format!("{path}.namespace"), str_at(source, &["namespace"]), dns_label);
}

/// Validates capacity, allocated resources and resize statuses.
fn validate_claim_status(errors: &mut Vec<FieldError>, new: &Value) {
    for (name, amount) in map_at(new, &["status", "capacity"]).into_iter().flatten() {
        validate_non_negative(errors, format!("status.capacity[{name}]"), amount);
    }
    let key = |errors: &mut Vec<FieldError>, path: &str, name: &str| {
        let before = errors.len();
        validate_format(errors, path, name, qualified_name);
        if errors.len() == before && is_native_resource(name) && name != "storage" {
            errors.push(FieldError::not_supported(path, name, &["storage"]));
        }
        errors.len() == before
    };
    let path = "status.allocatedResourceStatuses";
    for (name, stage) in map_at(new, &["status", "allocatedResourceStatuses"]).into_iter().flatten() {
        key(errors, path, name);
        if !RESIZE.iter().any(|known| stage == known) {
            errors.push(FieldError::not_supported(path, name.as_str(), &RESIZE));
        }
    }
    let path = "status.allocatedResources";
    for (name, amount) in map_at(new, &["status", "allocatedResources"]).into_iter().flatten() {
        if key(errors, path, name) {
            validate_non_negative(errors, format!("{path}[{name}]"), amount);
        }
    }
}

fn validate_claim_update(errors: &mut Vec<FieldError>, sub: Option<&str>, new: &Value, old: &Value) {
    if sub.is_some() {
        validate_claim_status(errors, new);
        return;
    }
    let annotation = |v: &Value| str_at(v, &["metadata", "annotations", CLASS_ANNOTATION]).to_owned();
    let is = str_at(new, &["spec", "storageClassName"]);
    let was = annotation(old);
    let mut rest = new["spec"].clone();
    // Binding may set the volume name, and a class that was unset or given by the beta annotation.
    if str_at(old, &["spec", "volumeName"]).is_empty() {
        restore(&mut rest, &old["spec"], "volumeName");
    }
    let fills = !has(&old["spec"], "storageClassName") && has(&new["spec"], "storageClassName");
    let moved = fills && !was.is_empty() && is == was && (annotation(new).is_empty() || annotation(new) == was);
    if !moved && annotation(new) != was {
        errors.push(FieldError::invalid(
            format!("metadata.annotations.{CLASS_ANNOTATION}"),
            annotation(new),
            IMMUTABLE,
        ));
    }
    if fills && (was.is_empty() || is == was) {
        restore(&mut rest, &old["spec"], "storageClassName");
    }
    if str_at(new, &["status", "phase"]) == "Bound" {
        if let Some(had) = at(old, &["spec", "resources", "requests", "storage"]).cloned() {
            set(object(object(&mut rest, "resources"), "requests"), "storage", had);
        }
        restore(&mut rest, &old["spec"], "volumeAttributesClassName");
    }
    if !same(Some(&rest), old.get("spec")) {
        let name = "core.v1.PersistentVolumeClaimSpec";
        let difference = internal::diff(name, name, &old["spec"], &rest);
        let detail = format!(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims\n{difference}"
        );
        errors.push(FieldError::forbidden("spec", detail));
    }
    let amount = |v: &Value, path: &[&str]| at(v, path).and_then(Value::as_str).and_then(|t| Quantity::parse(t).ok());
    let storage = ["spec", "resources", "requests", "storage"];
    if let (Some(requested), Some(had)) = (amount(new, &storage), amount(old, &storage)) {
        let capacity = amount(old, &["status", "capacity", "storage"]).map_or(0, |q| q.milli());
        if requested.milli() < had.milli() && requested.milli() <= capacity {
            let path = "spec.resources.requests.storage";
            errors.push(FieldError::forbidden(path, "field can not be less than status.capacity"));
        }
    }
    immutable(errors, "volumeMode", at(new, &["spec", "volumeMode"]), at(old, &["spec", "volumeMode"]));
    validate_attributes_class_update(errors, new, old);
}

/// A claim can drop its attributes class until one has been applied to the volume.
fn validate_attributes_class_update(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let path = ["spec", "volumeAttributesClassName"];
    if at(new, &path) == at(old, &path) || at(old, &["status", "currentVolumeAttributesClassName"]).is_none() {
        return;
    }
    let unset = match at(new, &path) {
        None => "nil",
        Some(class) if class == "" => "empty string",
        Some(_) => return,
    };
    let detail = format!("update to {unset} is forbidden when status.currentVolumeAttributesClassName is not nil");
    errors.push(FieldError::forbidden("spec.volumeAttributesClassName", detail));
}

/// Defaults a StatefulSet's `volumeClaimTemplates`.
pub fn set_defaults_claim_templates(spec: &mut Value) {
    each(spec, "volumeClaimTemplates", |c| {
        default(c, "apiVersion", "v1");
        default(c, "kind", "PersistentVolumeClaim");
        set_defaults_claim_spec(object(c, "spec"));
        default(object(c, "status"), "phase", "Pending");
    });
}
