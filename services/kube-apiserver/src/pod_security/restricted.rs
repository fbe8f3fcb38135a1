//! Checks the restricted level adds to the baseline, in upstream's order.

use serde_json::Value;

use super::baseline;
use super::policy::{Check, Version, Violation};
use super::spec::{
    containers, containers_where, format_containers, is_windows, name, plural, quoted, sorted_unique,
    uses_user_namespace,
};
use api_resources::strategy::tree::{at, int_at, items, str_at};

pub const CHECKS: &[Check] = &[privilege_escalation, capabilities, volumes, run_as_non_root, run_as_user, seccomp];

const VOLUMES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// Returns the baseline checks that a stricter check of this level overrides.
pub fn overridden_checks(version: Version) -> Vec<Check> {
    let mut list: Vec<Check> = vec![baseline::host_path_volumes];
    if version.since(22) {
        list.push(baseline::capabilities);
    }
    if version.since(19) {
        list.push(baseline::seccomp);
    }
    list
}

fn privilege_escalation(_: &Value, spec: &Value, version: Version) -> Option<Violation> {
    if !version.since(8) || (version.since(25) && is_windows(spec)) {
        return None;
    }
    let list =
        containers_where(spec, |c| at(c, &["securityContext", "allowPrivilegeEscalation"]).is_none_or(|v| v != false));
    let detail = || format!("{} must set securityContext.allowPrivilegeEscalation=false", format_containers(&list));
    (!list.is_empty()).then(|| Violation::new("allowPrivilegeEscalation != false", detail()))
}

fn capabilities(_: &Value, spec: &Value, version: Version) -> Option<Violation> {
    if !version.since(22) || (version.since(25) && is_windows(spec)) {
        return None;
    }
    let keeps = |c: &Value| !items(c, &["securityContext", "capabilities", "drop"]).iter().any(|d| d == "ALL");
    let extra = |c: &Value| -> Vec<String> {
        let added = items(c, &["securityContext", "capabilities", "add"]).iter().filter_map(Value::as_str);
        added.filter(|a| *a != "NET_BIND_SERVICE").map(str::to_owned).collect()
    };
    let mut details = Vec::new();
    let list = containers_where(spec, keeps);
    if !list.is_empty() {
        details.push(format!("{} must set securityContext.capabilities.drop=[\"ALL\"]", format_containers(&list)));
    }
    let list = containers_where(spec, |c| !extra(c).is_empty());
    if !list.is_empty() {
        let all: Vec<String> = containers(spec).flat_map(extra).collect();
        let all = sorted_unique(all.iter().map(String::as_str).collect());
        details.push(format!(
            "{} must not include {} in securityContext.capabilities.add",
            format_containers(&list),
            quoted(&all)
        ));
    }
    (!details.is_empty()).then(|| Violation::new("unrestricted capabilities", details.join("; ")))
}

fn volumes(_: &Value, spec: &Value, _: Version) -> Option<Violation> {
    let source = |v: &Value| -> Option<String> {
        let fields = v.as_object()?.iter().filter(|(k, x)| *k != "name" && !x.is_null());
        let kinds: Vec<&String> = fields.map(|(k, _)| k).collect();
        kinds.iter().find(|k| !VOLUMES.contains(&k.as_str())).map(|k| (*k).clone())
    };
    let bad: Vec<(&str, String)> =
        items(spec, &["volumes"]).iter().filter_map(|v| Some((name(v), source(v)?))).collect();
    if bad.is_empty() {
        return None;
    }
    let names: Vec<&str> = bad.iter().map(|(n, _)| *n).collect();
    let kinds = sorted_unique(bad.iter().map(|(_, k)| k.as_str()).collect());
    let detail = format!(
        "{} {} {} {} {}",
        plural("volume", "volumes", names.len()),
        quoted(&names),
        plural("uses", "use", names.len()),
        plural("restricted volume type", "restricted volume types", kinds.len()),
        quoted(&kinds)
    );
    Some(Violation::new("restricted volume types", detail))
}

fn run_as_non_root(_: &Value, spec: &Value, version: Version) -> Option<Violation> {
    if version.since(35) && uses_user_namespace(spec) {
        return None;
    }
    let run_as_non_root = |o: &Value| at(o, &["securityContext", "runAsNonRoot"]).and_then(Value::as_bool);
    let pod = run_as_non_root(spec);
    let explicit = containers_where(spec, |c| run_as_non_root(c) == Some(false));
    if pod == Some(false) || !explicit.is_empty() {
        let mut setters = Vec::new();
        if pod == Some(false) {
            setters.push("pod".to_owned());
        }
        if !explicit.is_empty() {
            setters.push(format_containers(&explicit));
        }
        let detail = format!("{} must not set securityContext.runAsNonRoot=false", setters.join(" and "));
        return Some(Violation::new("runAsNonRoot != true", detail));
    }
    let silent = containers_where(spec, |c| pod != Some(true) && run_as_non_root(c).is_none());
    let detail = || format!("pod or {} must set securityContext.runAsNonRoot=true", format_containers(&silent));
    (!silent.is_empty()).then(|| Violation::new("runAsNonRoot != true", detail()))
}

fn run_as_user(_: &Value, spec: &Value, version: Version) -> Option<Violation> {
    if !version.since(23) || (version.since(35) && uses_user_namespace(spec)) {
        return None;
    }
    let root = |o: &Value| int_at(o, &["securityContext", "runAsUser"]) == Some(0);
    let mut setters = Vec::new();
    if root(spec) {
        setters.push("pod".to_owned());
    }
    let list = containers_where(spec, root);
    if !list.is_empty() {
        setters.push(format_containers(&list));
    }
    let detail = || format!("{} must not set runAsUser=0", setters.join(" and "));
    (!setters.is_empty()).then(|| Violation::new("runAsUser=0", detail()))
}

fn seccomp(_: &Value, spec: &Value, version: Version) -> Option<Violation> {
    if !version.since(19) || (version.since(25) && is_windows(spec)) {
        return None;
    }
    let kind = |o: &Value| str_at(o, &["securityContext", "seccompProfile", "type"]).to_owned();
    let fine = |k: &str| matches!(k, "RuntimeDefault" | "Localhost");
    let is_forbidden = |o: &Value| !kind(o).is_empty() && !fine(&kind(o));
    let mut setters = Vec::new();
    if is_forbidden(spec) {
        setters.push("pod".to_owned());
    }
    let list = containers_where(spec, is_forbidden);
    if !list.is_empty() {
        setters.push(format_containers(&list));
    }
    if !setters.is_empty() {
        let kinds: Vec<String> =
            std::iter::once(spec).chain(containers(spec)).filter(|o| is_forbidden(o)).map(kind).collect();
        let kinds = sorted_unique(kinds.iter().map(String::as_str).collect());
        let who = setters.join(" and ");
        let detail = format!("{who} must not set securityContext.seccompProfile.type to {}", quoted(&kinds));
        return Some(Violation::new("seccompProfile", detail));
    }
    let silent = containers_where(spec, |c| !fine(&kind(spec)) && kind(c).is_empty());
    let detail = || {
        format!(
            "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
            format_containers(&silent)
        )
    };
    (!silent.is_empty()).then(|| Violation::new("seccompProfile", detail()))
}
