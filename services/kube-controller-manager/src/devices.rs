//! How pods refer to ResourceClaims, and those to devices.

use apimachinery::tree;
use serde_json::Value;

/// Iterates over the names of the templates that a pod refers to.
pub fn templates_of(pod: &Value) -> impl Iterator<Item = &str> {
    let entries = tree::items(pod, &["spec", "resourceClaims"]).iter();
    entries.map(|entry| tree::str_at(entry, &["resourceClaimTemplateName"])).filter(|name| !name.is_empty())
}

/// Iterates over the names of a pod's claims, both referenced and generated.
pub fn claims_of(pod: &Value) -> impl Iterator<Item = &str> {
    let entries = tree::items(pod, &["spec", "resourceClaims"]).iter();
    let statuses = tree::items(pod, &["status", "resourceClaimStatuses"]).iter();
    let statuses = statuses.chain([&pod["status"]["extendedResourceClaimStatus"]]);
    entries.chain(statuses).map(|entry| tree::str_at(entry, &["resourceClaimName"])).filter(|name| !name.is_empty())
}

/// Returns the devices that are allocated to a claim.
pub fn results(claim: &Value) -> &[Value] {
    tree::items(claim, &["status", "allocation", "devices", "results"])
}
