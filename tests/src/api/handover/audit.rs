//! Compares audit events with upstream's, field by field. Detection rules of log collectors are written for those.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use qemu::wait::Deadline;
use serde_json::Value;

use crate::api::session::Session;
use crate::support::stack::Stack;

pub const POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitManagedFields: true
rules: [{level: RequestResponse, users: [audited]}]
";
const COLLECTION: &str = "/api/v1/namespaces/kube-public/configmaps";
const OBJECT: &str = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}}"#;
const STALE: &str = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "resourceVersion": "1"}}"#;
const JSON: (&str, &str) = ("content-type", "application/json");
const PROTOBUF: (&str, &str) = ("accept", "application/vnd.kubernetes.protobuf");
/// Method, path below the collection, a header and the body.
const REQUESTS: &[(&str, &str, (&str, &str), &str)] = &[
    ("POST", "", JSON, OBJECT),
    ("POST", "", JSON, OBJECT),
    ("PUT", "/a", JSON, OBJECT),
    ("PATCH", "/a", ("content-type", "application/merge-patch+json"), r#"{"data": {"k": "x"}}"#),
    ("PUT", "/a", JSON, STALE),
    ("GET", "/a", PROTOBUF, ""),
    ("GET", "/a", ("accept", "application/yaml"), ""),
    ("GET", "/a", ("x-forwarded-for", "192.0.2.7, unknown, 2001:db8::1"), ""),
    ("GET", "/a", ("x-real-ip", "192.0.2.8"), ""),
    ("GET", "/a", ("impersonate-user", "nobody"), ""),
    ("GET", "/b", ("user-agent", "browser"), ""),
    ("GET", "", JSON, ""),
    ("GET", "", PROTOBUF, ""),
    ("DELETE", "/a", JSON, r#"{"apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0}"#),
];
/// Endings of the paths whose values differ from run to run.
const VARYING: [&str; 4] = ["Timestamp", ".uid", ".resourceVersion", "credential-id.0"];

/// Sends the requests, and returns a line for each field of their events.
pub async fn events(stack: &Stack) -> Result<BTreeSet<String>> {
    let log = || std::fs::read_to_string(stack.path("audit.log")).unwrap_or_default();
    let earlier = log().len();
    let mut session = Session::open(stack.api_address(), &stack.tls_of("audited", &["system:masters"])?).await?;
    for (number, &(method, path, header, body)) in REQUESTS.iter().enumerate() {
        let id = format!("{number:02}-{method}");
        let headers = [header, ("audit-id", &id)];
        session.request_with(method.parse()?, &format!("{COLLECTION}{path}"), &headers, body.into()).await?;
    }
    let text = Deadline::after(Duration::from_secs(60)).until("two audit events for each request", || {
        Ok(Some(log().split_off(earlier)).filter(|text| text.matches('\n').count() == 2 * REQUESTS.len()))
    })?;
    let mut fields = BTreeSet::new();
    for line in text.lines() {
        let event: Value = serde_json::from_str(line)?;
        flatten(&format!("{} {} ", event["auditID"], event["stage"]), &event, &mut fields);
    }
    // Upstream annotates slow requests, and gives DeleteOptions its internal version.
    let is_internal = |field: &str| field.contains("DELETE") && field.contains("requestObject.apiVersion");
    fields.retain(|field| !field.contains("latency") && !is_internal(field));
    // Upstream has constrained impersonation since 1.36.
    fields.retain(|field| !field.ends_with(r#".impersonationConstraint = "impersonate:user-info""#));
    Ok(fields)
}

fn flatten(path: &str, value: &Value, fields: &mut BTreeSet<String>) {
    match value {
        Value::Object(map) => map.iter().for_each(|(key, value)| flatten(&format!("{path}.{key}"), value, fields)),
        Value::Array(list) => (0..).zip(list).for_each(|(n, value)| flatten(&format!("{path}.{n}"), value, fields)),
        _ if VARYING.iter().any(|end| path.ends_with(end)) => fields.extend([path.to_owned()]),
        _ => fields.extend([format!("{path} = {value}")]),
    }
}

pub fn compare(ours: &BTreeSet<String>, theirs: &BTreeSet<String>) -> Result<()> {
    let describe = |field: &String| format!("only {}: {field}", if ours.contains(field) { "ours" } else { "theirs" });
    let differences: Vec<String> = ours.symmetric_difference(theirs).map(describe).collect();
    ensure!(differences.is_empty(), "audit events differ from upstream's:\n{}", differences.join("\n"));
    Ok(())
}
