//! Checks that metric families which both servers export have the same type, labels and buckets.

use std::collections::{BTreeMap, BTreeSet};

/// The properties of a metric family that queries depend on.
#[derive(Debug, Default, PartialEq)]
struct Family<'a> {
    kind: &'a str,
    labels: BTreeSet<&'a str>,
    /// Upper bounds of the buckets.
    bounds: BTreeSet<&'a str>,
}

/// Reads a page in Prometheus's text format.
fn families(page: &str) -> BTreeMap<&str, Family<'_>> {
    let mut families: BTreeMap<&str, Family<'_>> = BTreeMap::new();
    let mut name = "";
    for line in page.lines() {
        if let Some((family, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            name = family;
            families.entry(name).or_default().kind = kind;
        } else if let (Some((_, rest)), Some(family)) = (line.split_once('{'), families.get_mut(name)) {
            for (label, value) in rest.split("\",").filter_map(|part| part.split_once("=\"")) {
                match label {
                    "le" => family.bounds.insert(value.split('"').next().unwrap_or_default()),
                    _ => family.labels.insert(label),
                };
            }
        }
    }
    // Skip families without samples.
    families.retain(|name, _| page.lines().any(|line| line.starts_with(name)));
    families
}

/// Lists the differences between two metrics pages.
pub fn differences(ours: &str, upstreams: &str) -> Vec<String> {
    let upstreams = families(upstreams);
    let both = families(ours).into_iter().filter_map(|(name, ours)| Some((name, ours, upstreams.get(name)?)));
    both.filter(|(_, ours, theirs)| ours != *theirs)
        .map(|(name, ours, theirs)| format!("metric {name}: {ours:?}, upstream {theirs:?}"))
        .collect()
}
