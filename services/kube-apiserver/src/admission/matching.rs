//! Decides which requests a webhook, policy or binding applies to: by rules, scope, equivalent versions and selectors.

use super::{AdmissionRequest, Operation};
use crate::context::Context;
use crate::storage::Stored;
use api_resources::errors::ApiError;
use api_resources::resource::{Backend, Resource};
use apimachinery::meta;
use apimachinery::selector::LabelSelector;
use apimachinery::tree::{items, str_at};
use serde_json::Value;
use std::ops::Deref;
use std::sync::Arc;

const GROUP: &str = "admissionregistration.k8s.io";

/// Webhooks see no admission configuration, so that a broken one can always be removed, and no reviews, so that it
/// cannot stop authentication and authorization.
pub fn is_exempt_from_webhooks(resource: &Resource) -> bool {
    resource.backend == Backend::Review || resource.group() == GROUP
}

/// Policies see neither policies nor the reviews on which authentication and authorization depend.
pub fn is_exempt_from_policies(resource: &Resource) -> bool {
    resource.backend == Backend::Review || (resource.group() == GROUP && resource.plural().contains("admissionpolic"))
}

pub struct Matcher {
    /// `None` matches every resource.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// Rules also match requests for other versions of the resources that they name.
    equivalent: bool,
    namespace_selector: LabelSelector,
    object_selector: LabelSelector,
}

/// The resource that a rule named, in whose version the webhook or policy expects the objects.
#[derive(Clone)]
pub enum Matched<'a> {
    Exact(&'a Resource),
    Equivalent(Arc<Resource>),
}

impl Deref for Matched<'_> {
    type Target = Resource;

    fn deref(&self) -> &Resource {
        match self {
            Matched::Exact(resource) => resource,
            Matched::Equivalent(resource) => resource,
        }
    }
}

impl Matcher {
    pub fn of_webhook(webhook: &Value) -> Self {
        Self { rules: Some(rules(webhook, "rules")), ..Self::of_match_resources(webhook) }
    }

    /// Reads a policy's `matchConstraints` or a binding's `matchResources`, which may be null.
    pub fn of_match_resources(criteria: &Value) -> Self {
        // Stored selectors have been validated.
        let selector = |field| match &criteria[field] {
            Value::Null => LabelSelector::everything(),
            selector => LabelSelector::from_object(selector).unwrap_or_else(|_| LabelSelector::everything()),
        };
        Self {
            rules: Some(rules(criteria, "resourceRules")).filter(|rules| !rules.is_empty()),
            excluded: rules(criteria, "excludeResourceRules"),
            equivalent: criteria["matchPolicy"] != "Exact",
            namespace_selector: selector("namespaceSelector"),
            object_selector: selector("objectSelector"),
        }
    }

    /// Fails with 404 if the answer depends on the labels of a namespace that does not exist.
    pub async fn matches<'a>(
        &self,
        cx: &Context<'_>,
        request: &AdmissionRequest<'a>,
    ) -> Result<Option<Matched<'a>>, ApiError> {
        let Some(matched) = self.match_rules(cx.state.storage.registry().resources(), request) else { return Ok(None) };
        Ok((self.matches_object(request) && self.matches_namespace(cx, request).await?).then_some(matched))
    }

    fn match_rules<'a>(&self, served: &[Arc<Resource>], request: &AdmissionRequest<'a>) -> Option<Matched<'a>> {
        let find = |rules: &[Rule]| {
            let rules = || rules.iter().filter(|rule| rule.matches_request(request));
            if rules().any(|rule| rule.matches_version(request.resource)) {
                return Some(Matched::Exact(request.resource));
            }
            let equivalents = || served.iter().filter(|other| is_equivalent(request, other));
            let found = rules().filter(|_| self.equivalent).find_map(|r| equivalents().find(|e| r.matches_version(e)));
            found.cloned().map(Matched::Equivalent)
        };
        match &self.rules {
            _ if find(&self.excluded).is_some() => None,
            Some(rules) => find(rules),
            None => Some(Matched::Exact(request.resource)),
        }
    }

    fn matches_object(&self, request: &AdmissionRequest<'_>) -> bool {
        // Options, as of an exec, cannot have labels and so match no selector.
        let matches = |o: &Value| o.get("metadata").is_some() && self.object_selector.matches(meta::labels(o));
        self.object_selector.is_empty() || matches(request.object) || request.old.is_some_and(matches)
    }

    async fn matches_namespace(&self, cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<bool, ApiError> {
        let selector = &self.namespace_selector;
        let name = if request.is_for_namespace() { request.name } else { request.namespace };
        if request.is("", "namespaces") && request.operation != Operation::Delete {
            return Ok(selector.matches(meta::labels(request.object)));
        }
        Ok(selector.is_empty() || name.is_empty() || namespace(cx, name).await?.labels.are_selected_by(selector))
    }
}

/// Gets a Namespace with all changes that this server has answered.
pub async fn namespace(cx: &Context<'_>, name: &str) -> Result<Arc<Stored>, ApiError> {
    let storage = &cx.state.storage;
    let namespaces = storage.require("", "namespaces")?;
    match storage.cache_with_own_writes(namespaces).await?.get(name) {
        Some(found) => Ok(found),
        None => Box::pin(storage.get(namespaces, "", name)).await?.ok_or(ApiError::not_found("", "namespaces", name)),
    }
}

fn is_equivalent(request: &AdmissionRequest<'_>, other: &Resource) -> bool {
    other.is_equivalent(request.resource) && request.subresource.is_none_or(|name| other.subresource(name).is_some())
}

struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// Each is `resource` or `resource/subresource`.
    resources: Vec<String>,
    /// Empty matches every name.
    names: Vec<String>,
    /// `None` matches both scopes.
    namespaced: Option<bool>,
}

fn rules(criteria: &Value, field: &str) -> Vec<Rule> {
    items(criteria, &[field]).iter().map(Rule::parse).collect()
}

impl Rule {
    fn parse(rule: &Value) -> Self {
        let list = |field| items(rule, &[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        let scope = str_at(rule, &["scope"]);
        Self {
            operations: list("operations"),
            groups: list("apiGroups"),
            versions: list("apiVersions"),
            resources: list("resources"),
            names: list("resourceNames"),
            namespaced: matches!(scope, "Namespaced" | "Cluster").then_some(scope == "Namespaced"),
        }
    }

    /// Checks everything in which equivalent resources do not differ.
    fn matches_request(&self, request: &AdmissionRequest<'_>) -> bool {
        let matches_resource = |pattern: &String| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            covers(resource, request.resource.plural()) && covers(subresource, request.subresource.unwrap_or_default())
        };
        self.resources.iter().any(matches_resource)
            && self.operations.iter().any(|operation| covers(operation, request.operation.name()))
            && self.namespaced.is_none_or(|namespaced| namespaced == request.resource.namespaced)
            && (self.names.is_empty() || self.names.iter().any(|name| name == request.name))
    }

    fn matches_version(&self, resource: &Resource) -> bool {
        self.groups.iter().any(|group| covers(group, resource.group()))
            && self.versions.iter().any(|version| covers(version, resource.version()))
    }
}

fn covers(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{REGISTRY, lookup};
    use serde_json::json;

    #[test]
    fn webhooks_do_not_see_token_reviews_access_reviews_and_their_kin() {
        let exempt = REGISTRY.resources().iter().filter(|r| r.group() != GROUP && is_exempt_from_webhooks(r));
        let mut names: Vec<_> = exempt.map(|resource| resource.plural()).collect();
        names.sort_unstable();
        let want = "localsubjectaccessreviews selfsubjectaccessreviews selfsubjectreviews selfsubjectrulesreviews \
                    subjectaccessreviews tokenreviews";
        assert_eq!(names.join(" "), want);
    }

    #[test]
    fn rules_select_a_version() {
        // The rule's group, version, resource and scope; the request's group, version and resource; the match.
        let table = [
            ("* * * *", " v1 pods", Some("v1")),
            ("* * * *", " v1 pods/status", None),
            ("* * */* *", " v1 pods", Some("v1")),
            ("* * pods/* *", " v1 pods/exec", Some("v1")),
            ("* * */scale *", "apps v1 deployments/scale", Some("apps/v1")),
            ("apps * * *", " v1 pods", None),
            ("* * * Cluster", " v1 namespaces", Some("v1")),
            ("* * * Namespaced", " v1 namespaces", None),
            ("autoscaling v1 * *", "autoscaling v2 horizontalpodautoscalers", Some("autoscaling/v1")),
            (" v1 events *", "events.k8s.io v1 events", Some("v1")),
        ];
        for (rule, path, want) in table {
            let r: Vec<_> = rule.split(' ').collect();
            let p: Vec<_> = path.split([' ', '/']).collect();
            let rules = json!([{"operations": ["CREATE"], "apiGroups": [r[0]], "apiVersions": [r[1]],
                "resources": [r[2]], "scope": r[3]}]);
            let resource = lookup(p[0], p[1], p[2]).expect("in the table");
            let object = &mut Value::Null;
            let request = AdmissionRequest::new(Operation::Create, resource, "n", "o", object);
            let request = AdmissionRequest { subresource: p.get(3).copied(), ..request };
            let version =
                |matcher: Matcher| matcher.match_rules(REGISTRY.resources(), &request).map(|m| m.api_version());
            assert_eq!(version(Matcher::of_webhook(&json!({"rules": rules}))).as_deref(), want, "{rule} for {path}");
            let exact = version(Matcher::of_webhook(&json!({"rules": rules, "matchPolicy": "Exact"})));
            assert_eq!(exact.as_deref(), want.filter(|version| *version == resource.api_version()));
            let excluding = version(Matcher::of_match_resources(&json!({"excludeResourceRules": rules})));
            assert_eq!(excluding.is_none(), want.is_some());
        }
    }
}
