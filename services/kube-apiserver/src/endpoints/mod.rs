//! Generic handlers for the verbs of every resource. Requests arrive here already authorized.
//!
//! The verbs are in [`create`], [`read`], [`list`], [`watch`], [`update`] (PUT and PATCH), [`apply`] and [`delete`];
//! [`sub`] has the subresources with handlers of their own. [`decode`] reads requests, [`encode`] and [`encode_list`]
//! write responses and [`field_manager`] maintains managedFields.

pub mod apply;
mod components;
pub mod create;
pub mod decode;
pub mod delete;
pub mod encode;
mod encode_list;
pub mod field_manager;
#[cfg(test)]
mod fuzz;
pub mod list;
pub mod list_stream;
pub mod network_view;
pub mod pagination;
pub mod read;
pub mod sub;
pub mod update;
mod versions;
pub mod watch;
pub mod watch_socket;

use crate::context::Call;
use crate::transport::body::{Request, Response};
use api_resources::errors::ApiError;
use api_resources::resource::{Backend, Resource, Subresource, Verb};
use std::sync::Arc;

/// The object or collection that a request addresses.
pub struct Target {
    pub res: Arc<Resource>,
    pub sub: Option<&'static Subresource>,
    /// The namespace; empty for cluster scope and for collections across namespaces.
    pub namespace: String,
    /// The object's name; empty for collections.
    pub name: String,
}

/// Routes a resource request to its handler. Large futures are boxed to keep this one small: it is moved on every
/// request, which matters most for single-object reads.
pub async fn dispatch(call: Call, request: Request) -> Result<Response, ApiError> {
    if let Some(view) = network_view::requested(&call) {
        return Box::pin(network_view::serve(view, call, request)).await;
    }
    let target = resolve(&call)?;
    // Every HTTP method is proxied, including those that map to no verb.
    if target.sub.is_some_and(|s| s.name == "proxy") {
        return Box::pin(sub::proxy::serve(&call, &target, request)).await;
    }
    let verb = call.attributes().verb.as_str();
    let verb = verb_of(verb).ok_or_else(|| ApiError::method_not_allowed(target.res.group(), target.res.plural()))?;
    let supported = target.sub.map_or(target.res.verbs, |s| s.verbs);
    // POST goes to a collection; PUT and PATCH need a name.
    let misplaced = target.sub.is_none()
        && match verb {
            Verb::Create => !target.name.is_empty(),
            Verb::Update | Verb::Patch => target.name.is_empty(),
            _ => false,
        };
    if misplaced || !supported.contains(&verb) {
        return Err(ApiError::method_not_allowed(target.res.group(), target.res.plural()));
    }
    if let Some(subresource) = target.sub
        && subresource.has_handler
    {
        return Box::pin(sub::dispatch(call, target, subresource, verb, request)).await;
    }
    if target.res.custom.is_some() {
        encode::refuse_protobuf(&call)?;
    }
    match verb {
        Verb::Create => Box::pin(create::post(&call, &target, request)).await,
        Verb::Get if target.res.backend == Backend::ComponentStatus => Box::pin(components::get(&call, &target)).await,
        Verb::List if target.res.backend == Backend::ComponentStatus => {
            Box::pin(components::list(&call, &target)).await
        }
        Verb::Get => read::get(&call, &target).await,
        Verb::List => Box::pin(list::list(&call, &target)).await,
        Verb::Watch => Box::pin(watch::watch(call, target, request)).await,
        Verb::Update => Box::pin(update::put(&call, &target, request)).await,
        Verb::Patch => Box::pin(update::patch(&call, &target, request)).await,
        Verb::Delete => Box::pin(delete::delete(&call, &target, request)).await,
        Verb::DeleteCollection => Box::pin(delete::collection(&call, &target, request)).await,
    }
}

fn resolve(call: &Call) -> Result<Target, ApiError> {
    let a = call.attributes();
    let registry = call.state.storage.registry();
    let served =
        || registry.resources().iter().any(|r| r.custom.is_none() && r.group() == a.group && r.version() == a.version);
    let unknown = || if served() { ApiError::no_such_path() } else { ApiError::no_such_page() };
    let res = registry.lookup(&a.group, &a.version, &a.resource).ok_or_else(unknown)?;
    let sub = match (a.subresource.as_str(), &res.custom) {
        ("", _) => None,
        (name, None) => Some(res.subresource(name).ok_or_else(ApiError::no_such_path)?),
        (name, Some(_)) => {
            Some(res.subresource(name).ok_or_else(|| ApiError::not_found(&a.group, &a.resource, &a.name))?)
        }
    };
    // Authorization treats a Namespace as being inside itself; storage does not.
    let namespace = if res.namespaced { a.namespace.clone() } else { String::new() };
    let is_namespace = res.plural() == "namespaces" && res.group().is_empty();
    let stray = !res.namespaced && !a.namespace.is_empty() && !is_namespace;
    let unplaced = res.namespaced && namespace.is_empty() && !matches!(a.verb.as_str(), "list" | "watch");
    if stray || (unplaced && (!a.name.is_empty() || res.custom.is_some())) {
        return Err(unknown());
    }
    if unplaced && matches!(a.verb.as_str(), "create" | "deletecollection") && !res.is_virtual() {
        return Err(ApiError::method_not_allowed(res.group(), res.plural()));
    }
    Ok(Target { res: res.clone(), sub, namespace, name: a.name.clone() })
}

fn verb_of(name: &str) -> Option<Verb> {
    Verb::ALL.iter().copied().find(|v| v.name() == name)
}
