//! Compares what a program of ours and upstream's have sent, field by field.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use apimachinery::tree::str_at;
use regex::Regex;
use serde_json::Value;

/// The values that were seen, by request and field.
pub type Fields = BTreeMap<String, BTreeSet<String>>;

/// Texts that differ from run to run, and what stands for them.
const VOLATILE: [(&str, &str); 6] = [
    ("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    ("X509SHA256=[0-9a-f]+", "X509SHA256=DIGEST"),
    (r"\d{4}-\d\d-\d\dT[\d:]{8}Z", "TIME"),
    (r#""resourceVersion":"\d+""#, r#""resourceVersion":"N""#),
    (r"(\d+\.){3}\d+:\d+", "ADDRESS"),
    // The release, in the name of an agent.
    (r"(kube-probe|kube-lifecycle)/1\.\d+", "$1/RELEASE"),
];

/// Takes the calls of a [`crate::api::Webhook`] apart. A field is named `METHOD TARGET[ SUBJECT] .PATH`.
pub fn fields(calls: &[Value]) -> Result<Fields> {
    let mut text = serde_json::to_string(calls)?;
    for (pattern, replacement) in VOLATILE {
        text = Regex::new(pattern)?.replace_all(&text, replacement).into_owned();
    }
    let mut fields = Fields::new();
    for call in serde_json::from_str::<Vec<Value>>(&text)? {
        let query = call["query"].as_str().map(|query| format!("?{query}")).unwrap_or_default();
        let target = format!("{} {}{query}", str_at(&call, &["method"]), str_at(&call, &["path"]));
        // Several askers and several reviews share a target.
        let subject =
            ["/headers/x-remote-user", "/body/request/operation", "/body/request/name", "/body/request/subResource"];
        let subject = subject.iter().filter_map(|pointer| call.pointer(pointer)?.as_str());
        let request = subject.fold(target, |request, word| format!("{request} {word}"));
        for part in ["version", "authority", "headers", "body", "bytes"] {
            flatten(&format!("{request} .{part}"), &call[part], &mut fields);
        }
    }
    // It follows from the body, in which the order and the spacing are free.
    fields.retain(|name, values| !name.ends_with(".headers.content-length") || values.contains(r#""0""#));
    Ok(fields)
}

/// Adds the leaves of a value. Null, empty and absent stay apart, as they do for a server that is not written in Go.
pub fn flatten(name: &str, value: &Value, fields: &mut Fields) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            map.iter().for_each(|(key, value)| flatten(&format!("{name}.{key}"), value, fields));
        }
        Value::Array(items) if !items.is_empty() => {
            items.iter().for_each(|item| flatten(&format!("{name}[]"), item, fields));
        }
        leaf => drop(fields.entry(name.to_owned()).or_default().insert(leaf.to_string())),
    }
}

/// Fails on a difference that `known` does not list. Each of its lines has the beginning of a field's name, in which
/// `*` stands for any text without spaces and `…` for any text, then two spaces and the reason.
pub fn compare(ours: &Fields, theirs: &Fields, known: &str) -> Result<()> {
    let mut patterns = Vec::new();
    for line in known.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (case, _) = line.split_once("  ").with_context(|| format!("no reason: {line}"))?;
        patterns.push(Regex::new(&format!("^{}", regex::escape(case).replace(r"\*", "[^ ]*").replace('…', ".*")))?);
    }
    let cases: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
    let different: Vec<_> = cases.iter().copied().filter(|case| ours.get(*case) != theirs.get(*case)).collect();
    let new = different.iter().filter(|case| !patterns.iter().any(|known| known.is_match(case)));
    let new: Vec<_> =
        new.map(|case| format!("{case}: {:?}, upstream {:?}", ours.get(*case), theirs.get(*case))).collect();
    ensure!(new.is_empty(), "{} fields differ:\n{}", new.len(), new.join("\n"));
    ensure!(!different.is_empty(), "nothing was recorded, or the same program twice");
    println!("  {} fields are the same, except for {} known differences", cases.len(), patterns.len());
    Ok(())
}
