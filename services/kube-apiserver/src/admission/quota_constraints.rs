//! The requests and limits that a quota obliges a pod to specify; upstream's `podEvaluator.Constraints`.

use apimachinery::tree::{at, items, str_at};
use component_helpers::resource::ResourceList;
use serde_json::Value;

/// Describes the containers that omit a CPU or memory value that the quota limits, and so cannot be counted.
pub fn missing_requirements(hard: &ResourceList, pod: &Value) -> Option<String> {
    let whole = |name: &str| {
        let (kind, resource) = name.split_once('.').unwrap_or(("requests", name));
        at(pod, &["spec", "resources", kind, resource]).is_some()
    };
    let mut missing = Vec::new();
    for name in hard.keys().filter(|n| compute_resource(n).is_some() && !whole(n)) {
        let Some((kind, resource)) = compute_resource(name) else { continue };
        let lists = ["containers", "initContainers"].iter().flat_map(|l| items(pod, &["spec", l]));
        let mut who: Vec<&str> =
            lists.filter(|c| at(c, &["resources", kind, resource]).is_none()).map(|c| str_at(c, &["name"])).collect();
        who.sort_unstable();
        who.dedup();
        if !who.is_empty() {
            missing.push(format!("{name} for: {}", who.join(",")));
        }
    }
    (!missing.is_empty()).then(|| format!("must specify {}", missing.join("; ")))
}

fn compute_resource(name: &str) -> Option<(&'static str, &str)> {
    match name {
        "cpu" | "memory" => Some(("requests", name)),
        _ => {
            let (kind, resource) = name.split_once('.')?;
            let kind = match kind {
                "requests" => "requests",
                "limits" => "limits",
                _ => return None,
            };
            matches!(resource, "cpu" | "memory").then_some((kind, resource))
        }
    }
}
