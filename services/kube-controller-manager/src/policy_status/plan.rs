//! Chooses the kinds against which a policy is checked, and words the warnings.

use std::collections::BTreeSet;

use apimachinery::names;
use apimachinery::tree::{items, str_at};
use cel::Type;
use cel::admission::Compiler;
use serde_json::{Value, json};

/// Maximum number of kinds to check, as upstream.
pub const KINDS_MAX: usize = 10;
/// Maximum number of resources to look up, since rules may name any number that do not exist.
const RESOURCES_MAX: usize = 100;

/// Returns group, version and plural of the resources that a policy names without a wildcard, in order.
pub fn resources(policy: &Value) -> BTreeSet<[&str; 3]> {
    let of_rule = |rule| {
        let names = move |field| {
            let all = items(rule, &[field]).iter().filter_map(Value::as_str);
            all.filter(|name| name.is_empty() || names::dns1123_subdomain(name).is_empty()).take(RESOURCES_MAX)
        };
        let versions =
            names("apiGroups").flat_map(move |group| names("apiVersions").map(move |version| (group, version)));
        versions.flat_map(move |(group, version)| names("resources").map(move |plural| [group, version, plural]))
    };
    items(policy, &["spec", "matchConstraints", "resourceRules"]).iter().flat_map(of_rule).take(RESOURCES_MAX).collect()
}

/// Returns the `expressionWarnings`. Each kind comes with its name in messages, such as `apps/v1, Kind=Deployment`.
pub fn warnings(policy: &Value, kinds: &[(String, Type)], params: Option<&Type>) -> Vec<Value> {
    let compiler = |(_, of): &(String, Type)| {
        let mut compiler = Compiler::typed(of.clone(), params.cloned());
        for variable in items(policy, &["spec", "variables"]) {
            // Only validations get warnings. A variable with an error is `dyn` to them.
            let _ = compiler.define(str_at(variable, &["name"]), str_at(variable, &["expression"]));
        }
        compiler
    };
    let compilers: Vec<Compiler> = kinds.iter().map(compiler).collect();
    let mut warnings = Vec::new();
    for (i, validation) in items(policy, &["spec", "validations"]).iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let Some(text) = validation[field].as_str() else { continue };
            let issue = |((kind, _), compiler): (&(String, Type), &Compiler)| {
                compiler.check(text).err().map(|error| format!("{kind}: {error}\n"))
            };
            let issues: Vec<String> = kinds.iter().zip(&compilers).filter_map(issue).collect();
            if !issues.is_empty() {
                warnings
                    .push(json!({"fieldRef": format!("spec.validations[{i}].{field}"), "warning": issues.join("\n")}));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy_status::types;

    #[test]
    fn wildcards_and_subresources_are_not_checked() {
        let rule = |group, resources| json!({"apiGroups": [group], "apiVersions": ["v1"], "resources": resources});
        let rules = [rule("*", ["a", "b"]), rule("apps", ["*", "c/scale"]), rule("", ["secrets", "pods"])];
        let policy = json!({"spec": {"matchConstraints": {"resourceRules": rules}}});
        assert_eq!(Vec::from_iter(resources(&policy)), [["", "v1", "pods"], ["", "v1", "secrets"]]);
    }

    #[test]
    fn expressions_are_checked_against_the_schema() {
        let node = json!({"allOf": [{"$ref": "#/components/schemas/Node"}]});
        let document = json!({"components": {"schemas": {
            "Node": {"type": "object", "properties": {"size": {"type": "integer"}, "next": node}},
            "Tree": {"type": "object", "properties": {"nodes": {"type": "array", "items": node}},
                "x-kubernetes-group-version-kind": [{"group": "g", "version": "v1", "kind": "Tree"}]},
        }}});
        let kinds = [("Tree".to_owned(), types::of_kind(&document, "g", "v1", "Tree").unwrap())];
        for (expression, want) in [
            ("object.nodes.all(n, n.size > variables.first && n.next.anything)", None),
            ("object.leaves == 1", Some("Tree: ERROR: <input>:1:7: undefined field 'leaves'\n")),
            ("variables.first > '1'", Some("no matching overload for '_>_' applied to '(int, string)'")),
        ] {
            let variables = json!([{"name": "first", "expression": "oldObject.nodes[0].size"}]);
            let policy = json!({"spec": {"variables": variables, "validations": [{"expression": expression}]}});
            let got = warnings(&policy, &kinds, None).pop().unwrap_or_default();
            assert_eq!(got.is_null(), want.is_none(), "{got}");
            assert!(str_at(&got, &["warning"]).contains(want.unwrap_or_default()), "{got}");
        }
    }
}
