//! Warnings for pods and pod templates.

use super::{NO_SELINUX, fractional_bytes, node_label_deprecation, storage};
use crate::strategy::pod_annotations::{APPARMOR, apparmor_warning};
use crate::strategy::tree::{at, int_at, items, map_at, str_at};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Annotations that no longer have any effect.
const ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    ("security.alpha.kubernetes.io/sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
    ("security.alpha.kubernetes.io/unsafe-sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
];

/// Deprecated and removed volume sources.
const VOLUMES: &[(&str, &str)] = &[
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Resources measured in whole bytes.
const BYTES: &[&str] = &["memory", "ephemeral-storage"];
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const NO_MATCH: &str = "a null labelSelector results in matching no pod";

/// Collects all warnings for a pod (empty `prefix`) or for the template at `prefix`, which ends in a dot.
pub fn warn(out: &mut Vec<String>, prefix: &str, pod: &Value) {
    let spec = &pod["spec"];
    let path = format!("{prefix}spec");
    nodes(out, &path, spec);
    let annotations = map_at(pod, &["metadata", "annotations"]);
    let annotated = |key: &str| annotations.is_some_and(|a| a.contains_key(key));
    let found = ANNOTATIONS.iter().filter(|(key, _)| annotated(key));
    out.extend(found.map(|(key, message)| format!("{prefix}metadata.annotations[{key}]: {message}")));
    volumes(out, &path, spec);
    if at(spec, &["securityContext", "seLinuxChangePolicy"]).is_some() {
        out.push(format!("{path}.securityContext.seLinuxChangePolicy: {NO_SELINUX}"));
    }
    duplicates(out, &path, spec, "hostAliases", "ip");
    duplicates(out, &path, spec, "imagePullSecrets", "name");
    for (i, secret) in items(spec, &["imagePullSecrets"]).iter().enumerate() {
        if str_at(secret, &["name"]).is_empty() {
            out.push(format!("{path}.imagePullSecrets[{i}].name: invalid empty name \"\""));
        }
    }
    fractional_bytes(out, &format!("{path}.overhead"), at(spec, &["overhead"]), BYTES);
    let mut seccomp = |security: &Value, key: &str| {
        if at(security, &["securityContext", "seccompProfile"]).is_none() && annotated(key) {
            out.push(format!(
                r#"{prefix}metadata.annotations[{key}]: non-functional in v1.27+; use the "seccompProfile" field instead"#
            ));
        }
    };
    seccomp(spec, "seccomp.security.alpha.kubernetes.io/pod");
    for (_, c) in containers(&path, spec) {
        seccomp(c, &format!("container.seccomp.security.alpha.kubernetes.io/{}", str_at(c, &["name"])));
    }
    // Pods get this warning when their annotations are copied to the fields.
    let unset = |c: &Value| at(c, &["securityContext", "appArmorProfile"]).is_none();
    if !prefix.is_empty() && unset(spec) {
        let keys = containers(&path, spec).into_iter().filter(|(_, c)| unset(c));
        let keys = keys.map(|(_, c)| format!("{APPARMOR}{}", str_at(c, &["name"]))).filter(|key| annotated(key));
        out.extend(keys.map(|key| apparmor_warning(prefix, &key)));
    }
    for (path, c) in containers(&path, spec) {
        container(out, &path, c);
    }
    ports(out, &path, spec);
    if int_at(spec, &["terminationGracePeriodSeconds"]).is_some_and(|n| n < 0) {
        out.push(format!(
            "{path}.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1"
        ));
    }
    affinity(out, &path, spec);
}

fn containers<'a>(path: &str, spec: &'a Value) -> Vec<(String, &'a Value)> {
    let lists = ["initContainers", "containers", "ephemeralContainers"].into_iter();
    lists
        .flat_map(|list| items(spec, &[list]).iter().enumerate().map(move |(i, c)| (list, i, c)))
        .map(|(list, i, c)| (format!("{path}.{list}[{i}]"), c))
        .collect()
}

/// Warns about deprecated node labels and spread constraints without a selector.
fn nodes(out: &mut Vec<String>, path: &str, spec: &Value) {
    for key in map_at(spec, &["nodeSelector"]).into_iter().flat_map(|m| m.keys()) {
        out.extend(node_label_deprecation(key).map(|message| format!("{path}.nodeSelector[{key}]: {message}")));
    }
    let terms = |out: &mut Vec<String>, path: String, term: &Value| {
        for (i, expression) in items(term, &["matchExpressions"]).iter().enumerate() {
            let key = str_at(expression, &["key"]);
            out.extend(
                node_label_deprecation(key)
                    .map(|message| format!("{path}.matchExpressions[{i}].key: {key} is {message}")),
            );
        }
    };
    let affinity = &spec["affinity"]["nodeAffinity"];
    for (i, term) in items(affinity, &[REQUIRED, "nodeSelectorTerms"]).iter().enumerate() {
        terms(out, format!("{path}.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms[{i}]"), term);
    }
    for (i, preferred) in items(affinity, &[PREFERRED]).iter().enumerate() {
        terms(out, format!("{path}.affinity.nodeAffinity.{PREFERRED}[{i}].preference"), &preferred["preference"]);
    }
    for (i, spread) in items(spec, &["topologySpreadConstraints"]).iter().enumerate() {
        let path = format!("{path}.topologySpreadConstraints[{i}]");
        let key = str_at(spread, &["topologyKey"]);
        out.extend(node_label_deprecation(key).map(|message| format!("{path}.topologyKey: {key} is {message}")));
        if at(spread, &["labelSelector"]).is_none() {
            out.push(format!("{path}.labelSelector: {NO_MATCH}"));
        }
    }
}

fn affinity(out: &mut Vec<String>, path: &str, spec: &Value) {
    for kind in ["podAffinity", "podAntiAffinity"] {
        let rules = &spec["affinity"][kind];
        for (i, term) in items(rules, &[REQUIRED]).iter().enumerate() {
            if at(term, &["labelSelector"]).is_none() {
                out.push(format!("{path}.affinity.{kind}.{REQUIRED}[{i}].labelSelector: {NO_MATCH}"));
            }
        }
        for (i, preferred) in items(rules, &[PREFERRED]).iter().enumerate() {
            if at(preferred, &["podAffinityTerm", "labelSelector"]).is_none() {
                out.push(format!("{path}.affinity.{kind}.{PREFERRED}[{i}].podAffinityTerm.labelSelector: {NO_MATCH}"));
            }
        }
    }
}

fn volumes(out: &mut Vec<String>, path: &str, spec: &Value) {
    for (i, volume) in items(spec, &["volumes"]).iter().enumerate() {
        let path = format!("{path}.volumes[{i}]");
        let found = VOLUMES.iter().filter(|(kind, _)| at(volume, &[kind]).is_some());
        // Upstream uses its internal field name here.
        out.extend(found.map(|(kind, message)| {
            let field = if *kind == "storageos" { "storageOS" } else { *kind };
            format!("{path}.{field}: {message}")
        }));
        if let Some(claim) = at(volume, &["ephemeral", "volumeClaimTemplate", "spec"]) {
            storage(out, &format!("{path}.ephemeral.volumeClaimTemplate.spec"), claim);
        }
    }
}

/// Warns about list items with the same `key`.
fn duplicates(out: &mut Vec<String>, path: &str, spec: &Value, list: &str, key: &str) {
    let mut seen = BTreeSet::new();
    for (i, item) in items(spec, &[list]).iter().enumerate() {
        let value = str_at(item, &[key]);
        if !seen.insert(value) {
            out.push(format!("{path}.{list}[{i}].{key}: duplicate {key} {value:?}"));
        }
    }
}

fn container(out: &mut Vec<String>, path: &str, c: &Value) {
    for resource in BYTES {
        for kind in ["limits", "requests"] {
            fractional_bytes(out, &format!("{path}.resources.{kind}"), at(c, &["resources", kind]), &[resource]);
        }
    }
    let mut seen = BTreeSet::new();
    for (i, variable) in items(c, &["env"]).iter().enumerate() {
        let name = str_at(variable, &["name"]);
        let value = str_at(variable, &["value"]);
        // A redefinition that references the previous value is intentional.
        let own = format!("$({name})");
        let hides = at(variable, &["valueFrom"]).is_some() || value == own || !value.contains(&own);
        if !seen.insert(name) && hides {
            out.push(format!(
                "{path}.env[{i}]: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
    }
}

/// Warns about duplicate, overlapping or ambiguous container ports.
fn ports(out: &mut Vec<String>, path: &str, spec: &Value) {
    let mut known: BTreeMap<(i64, &str), Vec<(String, &Value)>> = BTreeMap::new();
    let number = |port: &Value, field: &str| int_at(port, &[field]).unwrap_or(0);
    for (path, c) in containers(path, spec) {
        for (i, port) in items(c, &["ports"]).iter().enumerate() {
            let here = format!("{path}.ports[{i}]");
            let ip = str_at(port, &["hostIP"]);
            let host = number(port, "hostPort");
            let others = known.entry((number(port, "containerPort"), str_at(port, &["protocol"]))).or_default();
            for (there, other) in others.iter() {
                let other_ip = str_at(other, &["hostIP"]);
                let other_host = number(other, "hostPort");
                let description = match () {
                    () if ip == other_ip && host == other_host => "duplicate",
                    () if host == 0 || other_host == 0 => "overlapping",
                    () if host == other_host && ip.is_empty() != other_ip.is_empty() => "dangerously ambiguous",
                    () => continue,
                };
                out.push(format!("{here}: {description} port definition with {there}"));
            }
            others.push((here, port));
        }
    }
}
