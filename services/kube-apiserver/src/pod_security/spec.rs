//! Helpers for reading pod specs and formatting violations.

use serde_json::Value;

use api_resources::strategy::tree::{items, str_at};

/// Iterates over all containers in the order in which messages list them.
pub fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(|list| items(spec, &[list]))
}

/// Returns the names of the containers that match `bad`.
pub fn containers_where<'a>(spec: &'a Value, bad: impl Fn(&'a Value) -> bool) -> Vec<&'a str> {
    containers(spec).filter(|c| bad(c)).map(name).collect()
}

pub fn name(c: &Value) -> &str {
    str_at(c, &["name"])
}

pub fn plural<'a>(one: &'a str, many: &'a str, count: usize) -> &'a str {
    if count == 1 { one } else { many }
}

/// Formats a list as `"a", "b"`.
pub fn quoted(list: &[&str]) -> String {
    list.iter().map(|s| format!("{s:?}")).collect::<Vec<_>>().join(", ")
}

/// Formats names as `container "a"` or `containers "a", "b"`.
pub fn format_containers(list: &[&str]) -> String {
    format!("{} {}", plural("container", "containers", list.len()), quoted(list))
}

pub fn sorted_unique(mut list: Vec<&str>) -> Vec<&str> {
    list.sort_unstable();
    list.dedup();
    list
}

/// Returns true for Windows pods, which are exempt from Linux-only checks.
pub fn is_windows(spec: &Value) -> bool {
    str_at(spec, &["os", "name"]) == "windows"
}

/// Returns true for `hostUsers: false`, where root in the pod is unprivileged on the host.
pub fn uses_user_namespace(spec: &Value) -> bool {
    spec.get("hostUsers").is_some_and(|v| v == false)
}
