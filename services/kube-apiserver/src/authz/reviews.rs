//! Token, access and rules reviews, which are evaluated and never stored.

use super::node_identity::NodeIdentity;
use super::rbac::{Resolved, Rule};
use super::{Authorizer, Decision, review_validation};
use crate::authn::{Authenticator, bearer};
use crate::request_info::Attributes;
use crate::user::UserInfo;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::meta;
use apimachinery::selector::{FieldRequirement, FieldSelector};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Everything needed to evaluate a review.
pub struct Reviewer<'a> {
    pub authenticator: Authenticator<'a>,
    pub authorizer: &'a Authorizer,
    /// The caller, who is the subject of the `Self*` reviews.
    pub user: &'a UserInfo,
}

/// Evaluates a review and returns it with its status set.
pub async fn evaluate(
    reviewer: &Reviewer<'_>,
    res: &Resource,
    namespace: &str,
    mut review: Value,
) -> Result<Value, ApiError> {
    if res.kind().ends_with("SubjectAccessReview") {
        let errors = review_validation::validate_review(res.kind(), namespace, &review);
        if !errors.is_empty() {
            // Upstream omits the kind from this error.
            return Err(ApiError::invalid(res.group(), "", "", &errors));
        }
        res.canonicalize(&mut review);
    }
    let status = match res.kind() {
        "SubjectAccessReview" | "LocalSubjectAccessReview" => {
            access_review(reviewer, &subject(&review["spec"]), &review["spec"])
        }
        "SelfSubjectAccessReview" => access_review(reviewer, reviewer.user, &review["spec"]),
        "SelfSubjectRulesReview" => rules_review(reviewer, &review["spec"])?,
        "SelfSubjectReview" => json!({"userInfo": user_value(reviewer.user)}),
        "TokenReview" => token_review(reviewer, &review["spec"]).await?,
        _ => return Err(ApiError::not_implemented(format!("{} is not answered by this server", res.kind()))),
    };
    review["status"] = status;
    meta::metadata_mut(&mut review).remove("creationTimestamp");
    Ok(review)
}

fn text(value: &Value, key: &str) -> String {
    value[key].as_str().unwrap_or_default().to_string()
}

fn list(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_string).collect()
}

fn subject(spec: &Value) -> UserInfo {
    let extra: BTreeMap<String, Vec<String>> =
        spec["extra"].as_object().into_iter().flatten().map(|(k, v)| (k.clone(), list(v))).collect();
    UserInfo { name: text(spec, "user"), uid: text(spec, "uid"), groups: list(&spec["groups"]), extra }
}

/// Converts a review's spec to request attributes.
fn attributes(spec: &Value) -> Attributes {
    let resource = &spec["resourceAttributes"];
    let path = &spec["nonResourceAttributes"];
    if path.is_object() {
        return Attributes { verb: text(path, "verb"), path: Some(text(path, "path")), ..Attributes::default() };
    }
    Attributes {
        verb: text(resource, "verb"),
        group: text(resource, "group"),
        version: text(resource, "version"),
        resource: text(resource, "resource"),
        subresource: text(resource, "subresource"),
        namespace: text(resource, "namespace"),
        name: text(resource, "name"),
        path: None,
        field_selector: field_selector(&resource["fieldSelector"]),
    }
}

/// Converts a review's field selector. Only `In` requirements with a single value can grant access, so the others are
/// dropped.
fn field_selector(selector: &Value) -> FieldSelector {
    let requirements = selector["requirements"].as_array().into_iter().flatten();
    let exact = requirements.filter_map(|r| match (r["operator"].as_str(), list(&r["values"]).as_slice()) {
        (Some("In"), [value]) => Some(FieldRequirement { field: text(r, "key"), value: value.clone(), equals: true }),
        _ => None,
    });
    let exact: Vec<FieldRequirement> = exact.collect();
    if exact.is_empty() {
        FieldSelector::parse(&text(selector, "rawSelector")).unwrap_or_default()
    } else {
        exact.into()
    }
}

fn access_review(reviewer: &Reviewer<'_>, user: &UserInfo, spec: &Value) -> Value {
    match reviewer.authorizer.authorize(user, &attributes(spec)) {
        Decision::Allow(reason) if reason.is_empty() => json!({"allowed": true}),
        Decision::Allow(reason) => json!({"allowed": true, "reason": reason}),
        Decision::Deny(reason) if reason.is_empty() => json!({"allowed": false}),
        Decision::Deny(reason) => json!({"allowed": false, "reason": reason}),
    }
}

fn rules_review(reviewer: &Reviewer<'_>, spec: &Value) -> Result<Value, ApiError> {
    let namespace = text(spec, "namespace");
    if namespace.is_empty() {
        return Err(ApiError::bad_request("no namespace on request"));
    }
    let grants = reviewer.authorizer.grants(reviewer.user, &namespace);
    let everything = Rule::everything();
    let Resolved { mut rules, incomplete } = grants.resolve();
    if reviewer.user.in_group("system:masters") {
        rules.extend(&everything);
    }
    let (paths, resources): (Vec<&Rule>, Vec<&Rule>) = rules.into_iter().partition(|r| !r.non_resource_urls.is_empty());
    let values = |rules: Vec<&Rule>| rules.into_iter().map(Rule::to_object).collect::<Vec<_>>();
    let mut status =
        json!({"resourceRules": values(resources), "nonResourceRules": values(paths), "incomplete": incomplete});
    if incomplete {
        status["evaluationError"] = json!("the user's roles are too large to list in full");
    }
    if reviewer.authorizer.node && NodeIdentity::of(reviewer.user).is_some() {
        status["incomplete"] = json!(true);
        status["evaluationError"] = json!("node authorizer does not support user rule resolution");
    }
    Ok(status)
}

async fn token_review(reviewer: &Reviewer<'_>, spec: &Value) -> Result<Value, ApiError> {
    let token = text(spec, "token");
    if token.is_empty() {
        return Err(ApiError::bad_request("token is required for TokenReview in authentication"));
    }
    let audiences = list(&spec["audiences"]);
    let requested = if audiences.is_empty() { reviewer.authenticator.config.audiences() } else { &audiences };
    Ok(match bearer::verify(&reviewer.authenticator, &token, requested).await {
        Ok((user, audiences)) => json!({"authenticated": true, "user": user_value(&user), "audiences": audiences}),
        Err(reason) => json!({"authenticated": false, "user": {}, "error": reason.to_string()}),
    })
}

fn user_value(user: &UserInfo) -> Value {
    let mut value = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        value["uid"] = json!(user.uid);
    }
    if !user.extra.is_empty() {
        value["extra"] = json!(user.extra);
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn review_requires_exactly_one_attribute_set() {
        let one = json!({"resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "a"}});
        let a = attributes(&one);
        assert_eq!((a.verb.as_str(), a.resource.as_str(), a.namespace.as_str()), ("get", "pods", "a"));
        let path = json!({"nonResourceAttributes": {"verb": "get", "path": "/x"}});
        assert_eq!(attributes(&path).path.as_deref(), Some("/x"));
    }
}
