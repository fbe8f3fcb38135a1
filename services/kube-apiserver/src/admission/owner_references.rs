//! Keeps users from having the garbage collector do what they may not do themselves: delete an object, or hold up the
//! deletion of its owner. Upstream: `plugin/pkg/admission/gc`.

use std::collections::HashSet;

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use crate::request_info::Attributes;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use api_resources::strategy::tree::{bool_at, items, str_at};

pub struct OwnerReferencesPermissionEnforcement;

impl Plugin for OwnerReferencesPermissionEnforcement {
    fn name(&self) -> &'static str {
        "OwnerReferencesPermissionEnforcement"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(std::future::ready(check(cx, request)))
    }
}

fn check(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let new = owners(request.object);
    let old = request.old.map(owners).unwrap_or_default();
    if !matches!(request.operation, Operation::Create | Operation::Update) || new == old {
        return Ok(());
    }
    let may = |verb: &str, resource: &Resource, subresource: &str, name: &str| {
        let attributes = Attributes {
            verb: verb.into(),
            group: resource.group().into(),
            version: resource.version().into(),
            resource: resource.plural().into(),
            subresource: subresource.into(),
            namespace: if resource.namespaced { request.namespace.into() } else { String::new() },
            name: name.into(),
            ..Attributes::default()
        };
        cx.state.authorizer.authorize(cx.user, &attributes).is_allowed()
    };
    if request.operation == Operation::Update
        && !may("delete", request.resource, request.subresource.unwrap_or_default(), request.name)
    {
        return Err(request.forbidden("cannot set an ownerRef on a resource you can't delete"));
    }
    let blocks = |owner: &&Value| bool_at(owner, &["blockOwnerDeletion"]);
    let blocked: HashSet<&str> = old.iter().filter(blocks).map(|owner| str_at(owner, &["uid"])).collect();
    let registry = cx.state.storage.registry();
    for owner in new.iter().filter(blocks).filter(|owner| !blocked.contains(str_at(owner, &["uid"]))) {
        let [version, kind, name] = ["apiVersion", "kind", "name"].map(|field| str_at(owner, &[field]));
        let mut served = registry.resources().iter();
        let reason = match served.find(|resource| resource.kind() == kind && resource.api_version() == version) {
            Some(resource) if may("update", resource, "finalizers", name) => continue,
            Some(_) => "if an ownerReference refers to a resource you can't set finalizers on".to_owned(),
            None if may_finalize_anything(cx) => continue,
            None => format!("in this case because cannot find RESTMapping for APIVersion {version} Kind {kind}"),
        };
        return Err(request.forbidden(&format!("cannot set blockOwnerDeletion {reason}")));
    }
    Ok(())
}

fn may_finalize_anything(cx: &Context<'_>) -> bool {
    let [group, version, resource, name] = ["*"; 4].map(str::to_owned);
    let attributes = Attributes {
        verb: "update".into(),
        group,
        version,
        resource,
        subresource: "finalizers".into(),
        name,
        ..Attributes::default()
    };
    cx.state.authorizer.authorize(cx.user, &attributes).is_allowed()
}

fn owners(object: &Value) -> &[Value] {
    items(object, &["metadata", "ownerReferences"])
}
