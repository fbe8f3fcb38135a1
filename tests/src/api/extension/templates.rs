//! Expands the short forms in which cases describe definitions and webhook configurations.

use anyhow::{Result, anyhow};
use apimachinery::tree;
use serde_json::{Value, json};

pub fn yaml(text: &str) -> Result<Value> {
    Ok(apimachinery::yaml::parse(text.as_bytes()).map_err(|error| anyhow!("{text}: {error}"))?.0)
}

/// Merges `top` into `base`. Unlike a merge patch, it keeps nulls.
pub fn overlay(mut base: Value, top: &Value) -> Value {
    let (Some(fields), Some(top)) = (base.as_object_mut(), top.as_object()) else { return top.clone() };
    for (key, value) in top {
        let field = fields.entry(key).or_insert(Value::Null);
        *field = overlay(field.take(), value);
    }
    base
}

/// Returns the items of a list, or else the value itself.
pub fn one_or_many(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        one => vec![one],
    }
}

fn take(value: &mut Value, key: &str) -> Option<Value> {
    value.as_object_mut()?.remove(key)
}

/// Builds a CustomResourceDefinition from these optional keys:
///
/// - `kind`: `Widget` by default; the other names follow from it.
/// - `spec` and `status`: their [`schema`]. `root` is merged into the schema of the whole object.
/// - Any field of a version, such as `subresources`.
/// - `versions`: a list of overrides of the two previous items; by default `v1`. The first is the storage version,
///   unless one says otherwise.
/// - `definition`: merged into the result.
pub fn definition(group: &str, mut short: Value) -> Value {
    let kind = take(&mut short, "kind").unwrap_or_else(|| json!("Widget"));
    let plural = format!("{}s", kind.as_str().unwrap_or_default().to_lowercase());
    let more = take(&mut short, "definition").unwrap_or_else(|| json!({}));
    let mut versions = take(&mut short, "versions").map_or_else(|| vec![json!({"name": "v1"})], one_or_many);
    if versions.iter().all(|version| version["storage"] != true)
        && let Some(first) = versions.first_mut()
    {
        first["storage"] = true.into();
    }
    let versions: Vec<Value> = versions.iter().map(|own| version(overlay(short.clone(), own))).collect();
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions},
    });
    overlay(definition, &more)
}

fn version(mut short: Value) -> Value {
    let mut root = json!({"properties": {"spec": take(&mut short, "spec").unwrap_or_else(|| json!("any"))}});
    if let Some(status) = take(&mut short, "status") {
        root["properties"]["status"] = status;
    }
    let root = overlay(root, &take(&mut short, "root").unwrap_or_else(|| json!({})));
    overlay(json!({"served": true, "storage": false, "schema": {"openAPIV3Schema": schema(root)}}), &short)
}

/// Completes a schema: a type's name stands for a schema of that type, `any` for an object that keeps unknown fields,
/// and `properties`, `additionalProperties` and `items` imply the type.
fn schema(mut short: Value) -> Value {
    match short.as_str() {
        Some("any") => return json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
        Some(name) => return json!({"type": name}),
        None => {}
    }
    for (key, implied) in [("properties", "object"), ("additionalProperties", "object"), ("items", "array")] {
        let Some(inner) = short.get_mut(key) else { continue };
        match inner {
            Value::Object(fields) if key == "properties" => {
                fields.values_mut().for_each(|field| *field = schema(field.take()));
            }
            _ => *inner = schema(inner.take()),
        }
        short = overlay(json!({"type": implied}), &short);
    }
    short
}

/// Builds a webhook configuration from the fields of one webhook, or from a list of them. By default a webhook is
/// called `w.example.com`, has no side effects and sees every write of a widget. It is reached at the webhook server's
/// `path`, by default `/NAME`, unless it has a `clientConfig`.
pub fn configuration(name: &str, short: Value, group: &str, url: &str, ca: &str) -> Value {
    let webhook = |mut short: Value| {
        let path = take(&mut short, "path").unwrap_or_else(|| json!(format!("/{name}")));
        let mut defaults = json!({
            "name": "w.example.com",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "rules": [{"operations": ["*"], "apiGroups": [group], "apiVersions": ["*"], "resources": ["widgets"]}],
        });
        if !tree::has(&short, "clientConfig") {
            let url = format!("{url}{}", path.as_str().unwrap_or_default());
            defaults["clientConfig"] = json!({"url": url, "caBundle": ca});
        }
        overlay(defaults, &short)
    };
    json!({"metadata": {"name": name}, "webhooks": one_or_many(short).into_iter().map(webhook).collect::<Vec<_>>()})
}

/// Builds a policy and its binding, each with the path of its collection, from the policy's spec and these keys:
///
/// - `rule`: merged into the only resource rule, which by default matches creates and updates of ConfigMaps.
/// - `binding`: merged into the spec of the binding, which by default denies.
///
/// The policy is a mutating one if it has `mutations`. The `upstream` that tests compare with has only its beta.
pub fn policy(name: &str, mut short: Value, upstream: bool) -> [(String, Value); 2] {
    let [rule, binding] = ["rule", "binding"].map(|key| take(&mut short, key).unwrap_or_else(|| json!({})));
    let maps = json!({"operations": ["CREATE", "UPDATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let mut spec = json!({"matchConstraints": {"resourceRules": [overlay(maps, &rule)]}});
    let mut bound = json!({"policyName": name});
    let prefix = if tree::has(&short, "mutations") {
        spec["reinvocationPolicy"] = "Never".into();
        if upstream { "v1beta1/mutating" } else { "v1/mutating" }
    } else {
        bound["validationActions"] = json!(["Deny"]);
        "v1/validating"
    };
    let [policies, bindings] =
        ["policies", "policybindings"].map(|end| format!("/apis/admissionregistration.k8s.io/{prefix}admission{end}"));
    let object = |spec: Value| json!({"metadata": {"name": name}, "spec": spec});
    [(policies, object(overlay(spec, &short))), (bindings, object(overlay(bound, &binding)))]
}

/// Adds the type and the name that the path implies, if it is that of a widget or of their collection.
pub fn widget(path: &str, body: Value) -> Value {
    let segments: Vec<&str> = path.split('?').next().unwrap_or_default().split('/').collect();
    let ["", "apis", group, version, rest @ ..] = segments.as_slice() else { return body };
    let metadata = match rest {
        [.., "widgets"] => json!({}),
        [.., "widgets", name] | [.., "widgets", name, "status"] => json!({"name": name}),
        _ => return body,
    };
    overlay(json!({"apiVersion": format!("{group}/{version}"), "kind": "Widget", "metadata": metadata}), &body)
}
