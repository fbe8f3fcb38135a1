//! Lists the host names that an Ingress claims, and records when each was first claimed. A host name belongs to the
//! namespace with the oldest claim (see `owners.rs`).
//!
//! The creation time of an Ingress is not enough, because a host can be added to an old Ingress. The API server
//! therefore maintains an annotation of the form `DEFAULT_TIME NAME=TIME NAME=TIME …`. The default time applies to all
//! names that are not listed.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::{meta, tree};
use serde_json::Value;

use crate::NGINX_PREFIX;

/// The annotation of an Ingress that only the API server can write.
pub const ANNOTATION: &str = "corten.dev/hosts-claimed";
/// The claim time of a manifest that was never stored. It sorts after every timestamp.
const NEVER: &str = "never";

/// Returns the host names that an Ingress claims: the hosts of its rules, the names in `server-alias`, and, with
/// `from-to-www-redirect`, each rule's host with `www.` added or removed. A wildcard keeps its `*`.
///
/// A host under `tls` is not a claim, since many namespaces may list the same wildcard certificate.
pub fn names(ingress: &Value) -> BTreeSet<String> {
    let annotation = |name| meta::annotation(ingress, &format!("{NGINX_PREFIX}{name}")).unwrap_or_default().trim();
    let rules = tree::items(ingress, &["spec", "rules"]).iter().map(|rule| tree::str_at(rule, &["host"]));
    // These are the spellings of true that Go's `strconv.ParseBool` accepts.
    let redirects = matches!(annotation("from-to-www-redirect"), "1" | "t" | "T" | "true" | "True" | "TRUE");
    let named = rules.clone().chain(list_items(annotation("server-alias")));
    let mut names: BTreeSet<String> = named.map(str::to_ascii_lowercase).collect();
    if redirects {
        names.extend(rules.filter_map(toggle_www));
    }
    names.retain(|name| is_name(name));
    names
}

/// Returns true for a host name or a wildcard such as `*.example.com`. An alias can be any text, so these are rejected:
///
/// - The empty name stands for the catch-all host.
/// - A name with a leading dot or any other `*` could be mistaken for a wildcard, which `owners.rs` stores as
///   `.example.com`.
/// - A name with `=` would break the `NAME=TIME` entries of the annotation.
fn is_name(name: &str) -> bool {
    let rest = name.strip_prefix("*.").unwrap_or(name);
    !rest.is_empty() && !rest.starts_with('.') && !rest.contains(['*', '='])
}

/// Adds the prefix `www.` to a host name, or removes it. Returns `None` for an empty host or a wildcard.
pub fn toggle_www(host: &str) -> Option<String> {
    if host.is_empty() || host.starts_with('*') {
        return None;
    }
    match host.strip_prefix("www.") {
        Some(bare) => Some(bare.to_owned()),
        None => Some(format!("www.{host}")),
    }
}

/// Splits a list at commas and spaces.
pub(crate) fn list_items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').flat_map(str::split_whitespace)
}

/// Returns the claim time of each name, without the final `Z`, so that times of any precision compare as strings.
pub(crate) fn times(ingress: &Value) -> BTreeMap<String, &str> {
    // Without the annotation, the creation time serves as the default time.
    let mut words = list_items(meta::annotation(ingress, ANNOTATION).unwrap_or(meta::creation_timestamp(ingress)));
    let default_time = words.next().unwrap_or(NEVER);
    let listed: BTreeMap<&str, &str> = words.filter_map(|word| word.split_once('=')).collect();
    let timed = |name: String| {
        let time = listed.get(name.as_str()).copied().unwrap_or(default_time);
        (name, time.trim_end_matches('Z'))
    };
    names(ingress).into_iter().map(timed).collect()
}

/// Builds the value of [`ANNOTATION`] for an Ingress that is written at `now`, an RFC 3339 time in UTC. Returns `None`
/// if the Ingress claims no name.
///
/// A name that the `old` version already claimed keeps its claim time, and a new name gets `now`. If there is at least
/// one new name, the namespace's other Ingresses (`others`) are consulted, and every name takes the earliest time at
/// which any of them claimed it. A new Ingress can thus replace an old Ingress without losing the host.
pub fn record(new: &Value, old: Option<&Value>, others: impl Iterator<Item = Value>, now: &str) -> Option<String> {
    let now = now.trim_end_matches('Z');
    let old_times = old.map(times).unwrap_or_default();
    let timed = |name: String| {
        let time = old_times.get(&name).copied().unwrap_or(now);
        (name, time.to_owned())
    };
    let mut claims: BTreeMap<String, String> = names(new).into_iter().map(timed).collect();
    let has_new_name = claims.keys().any(|name| !old_times.contains_key(name));
    if has_new_name {
        for other in others {
            for (name, time) in times(&other) {
                if let Some(claimed_at) = claims.get_mut(&name)
                    && time < claimed_at.as_str()
                {
                    time.clone_into(claimed_at);
                }
            }
        }
    }
    let default_time = claims.values().min()?;
    let mut entries = vec![format!("{default_time}Z")];
    for (name, time) in &claims {
        if time != default_time {
            entries.push(format!("{name}={time}Z"));
        }
    }
    Some(entries.join(" "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Builds an Ingress with the space-separated `hosts`. `recorded` is the value of its claim annotation.
    fn ingress(hosts: &str, recorded: Option<&str>) -> Value {
        let rules: Value = list_items(hosts).map(|host| json!({"host": host})).collect();
        json!({"metadata": {"creationTimestamp": "1Z", "annotations": {ANNOTATION: recorded}}, "spec": {"rules": rules}})
    }

    #[test]
    fn a_name_keeps_its_earliest_claim_time_in_the_namespace() {
        // Times are single digits: Ingresses are created at `1Z`, and it is now `9Z`. Columns: the new Ingress's hosts,
        // its old version, another Ingress in the namespace, and the resulting annotation.
        for (hosts, old, other, expected) in [
            ("", None, None, None),
            ("a b", None, None, Some("9Z")),
            ("a b", Some(ingress("a", None)), None, Some("1Z b=9Z")),
            ("b", Some(ingress("a b", Some("2Z b=3Z"))), None, Some("3Z")),
            ("a b", None, Some(ingress("b c", Some("4Z"))), Some("4Z a=9Z")),
        ] {
            // The client sends its own annotation with an earlier time, which must be ignored.
            let forged = ingress(hosts, Some("0Z"));
            assert_eq!(record(&forged, old.as_ref(), other.into_iter(), "9Z").as_deref(), expected, "{hosts}");
        }
    }
}
