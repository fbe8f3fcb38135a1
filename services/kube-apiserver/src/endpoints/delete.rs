//! DELETE of an object or a collection: immediate, graceful, or deferred by finalizers.

use super::list::{self, ListOptions};
use super::{Target, encode};
use crate::admission::{self, AdmissionRequest, Operation};
use crate::allocator;
use crate::authz::Decision;
use crate::context::Call;
use crate::request_info::Attributes;
use crate::storage::{Preconditions, Stored, Swap};
use crate::transport::body::{Request, Response};
use crate::transport::query::Query;
use crate::transport::{body, negotiate, respond};
use api_resources::errors::{ApiError, FieldError};
use api_resources::resource::Resource;
use api_resources::strategy::{GarbageCollectionPolicy, Strategy};
use api_resources::{generic, warnings};
use apimachinery::meta;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::sync::Arc;

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
const IGNORE_READ_ERROR: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
/// Number of concurrent deletes in a deletecollection.
const WORKERS: usize = 8;

#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    /// Overrides the object's grace period, in seconds.
    pub grace: Option<i64>,
    pub preconditions: Preconditions,
    /// Orphan, Background, Foreground, or empty for the kind's default.
    pub propagation: String,
    pub dry_run: bool,
    /// Asks to remove an object that cannot be read (KEP-3926).
    pub ignore_read_error: bool,
    /// The options as a client sent them. Without them the delete is part of another request, and skips admission.
    pub sent: Option<Value>,
}

impl DeleteOptions {
    pub fn parse(options: &Value) -> Result<Self, ApiError> {
        let text = |pointer: &str| options.pointer(pointer).and_then(Value::as_str).map(str::to_string);
        let mut propagation = text("/propagationPolicy").unwrap_or_default();
        if let Some(orphan) = options["orphanDependents"].as_bool() {
            if !propagation.is_empty() {
                let error = FieldError::invalid(
                    "propagationPolicy",
                    propagation,
                    "orphanDependents and deletionPropagation cannot be both set",
                );
                return Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", &[error]));
            }
            propagation = if orphan { "Orphan" } else { "Background" }.into();
        }
        if !matches!(propagation.as_str(), "" | "Orphan" | "Background" | "Foreground") {
            let error = FieldError::not_supported(
                "propagationPolicy",
                propagation,
                &["Foreground", "Background", "Orphan", "nil"],
            );
            return Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", &[error]));
        }
        let stages = options["dryRun"].as_array().cloned().unwrap_or_default();
        if stages.iter().any(|stage| stage != "All") {
            let error = FieldError::not_supported("dryRun", stages, &["All"]);
            return Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", &[error]));
        }
        let ignore_read_error = options[IGNORE_READ_ERROR] == true;
        let excluded = ["propagationPolicy", "orphanDependents", "gracePeriodSeconds", "preconditions"].into_iter();
        let errors: Vec<_> = excluded
            .filter(|field| ignore_read_error && !options[field].is_null())
            .map(|field| FieldError::invalid(IGNORE_READ_ERROR, true, format!("cannot be set together with .{field}")))
            .collect();
        if !errors.is_empty() {
            return Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", &errors));
        }
        Ok(Self {
            ignore_read_error,
            grace: options["gracePeriodSeconds"].as_i64(),
            preconditions: Preconditions {
                uid: text("/preconditions/uid"),
                resource_version: text("/preconditions/resourceVersion"),
            },
            propagation,
            dry_run: !stages.is_empty(),
            sent: None,
        })
    }

    /// Builds a DeleteOptions object from query parameters.
    fn of_query(query: &Query) -> Result<Value, ApiError> {
        let mut options = json!({"dryRun": query.all("dryRun").collect::<Vec<_>>()});
        if let Some(seconds) = query.number("gracePeriodSeconds")? {
            options["gracePeriodSeconds"] = seconds.into();
        }
        if query.has("propagationPolicy") {
            options["propagationPolicy"] = query.get("propagationPolicy").into();
        }
        for flag in ["orphanDependents", IGNORE_READ_ERROR].into_iter().filter(|flag| query.has(flag)) {
            options[flag] = query.flag(flag).into();
        }
        Ok(options)
    }

    /// Reads the options from the body, or from the query only if the body is empty.
    async fn read(call: &Call, request: Request) -> Result<Self, ApiError> {
        let content = call.header(http::header::CONTENT_TYPE).map(str::to_string);
        let text = body::read(request.into_body()).await?;
        let options = match text.is_empty() {
            true => Self::of_query(&call.query)?,
            false => super::decode::delete_options(&text, content.as_deref())?,
        };
        let kind = meta::kind(&options);
        if !matches!(kind, "" | "DeleteOptions") {
            return Err(ApiError::bad_request(format!("expected DeleteOptions, got {kind}")));
        }
        if let Some(record) = call.audit.as_ref().filter(|_| !text.is_empty()) {
            record.set_request_object(&options);
        }
        let parsed = Self::parse(&options)?;
        Ok(Self { sent: Some(options), ..parsed })
    }
}

pub enum Deletion {
    /// Removed from the store; holds the final state.
    Removed(Arc<Stored>),
    /// Terminating: waits for finalizers or a grace period.
    Marked(Arc<Stored>),
}

/// DELETE of one object.
pub async fn delete(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    call.accepted()?;
    let options = DeleteOptions::read(call, request).await?;
    let res = &target.res;
    if options.ignore_read_error {
        return Box::pin(delete_unreadable(call, target, options.dry_run)).await;
    }
    if let Some(text) = warnings::on_delete(res, &options.propagation) {
        call.context(false).warn(text);
    }
    match remove(call, res, &target.namespace, &target.name, &options).await? {
        Deletion::Marked(stored) => encode::one(call, res, 200, &stored),
        Deletion::Removed(stored) if res.return_deleted_object => encode::one(call, res, 200, &stored),
        Deletion::Removed(stored) => Ok(success(call, res, json!({"name": stored.name, "uid": stored.uid()}))),
    }
}

/// Removes an object that cannot be decrypted or decoded, without admission and whatever its finalizers.
async fn delete_unreadable(call: &Call, target: &Target, dry_run: bool) -> Result<Response, ApiError> {
    let Target { res, namespace, name, .. } = target;
    call.context(dry_run).annotate("apiserver.k8s.io/unsafe-delete-ignore-read-error", "");
    let right = Attributes { verb: "unsafe-delete-ignore-read-errors".into(), ..call.attributes().clone() };
    if let Decision::Deny(reason) = call.state.authorizer.authorize(&call.user, &right) {
        let reason = format!("not permitted to do {:?}, reason: {reason}", right.verb);
        return Err(ApiError::forbidden(res.group(), res.plural(), name, &reason));
    }
    call.state.storage.remove_unreadable(res, namespace, name, dry_run).await?;
    Ok(success(call, res, json!({"name": name})))
}

fn success(call: &Call, res: &Resource, mut details: Value) -> Response {
    details["kind"] = res.plural().into();
    if !res.group().is_empty() {
        details["group"] = res.group().into();
    }
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details});
    let pretty = negotiate::is_pretty(&call.query, &call.headers);
    encode::audit_status(call, &status);
    respond::status(call.headers.get(http::header::ACCEPT), pretty, 200, &status)
}

/// Removes an object or marks it as terminating. Retries on conflicts.
pub async fn remove(
    call: &Call,
    res: &Resource,
    namespace: &str,
    name: &str,
    options: &DeleteOptions,
) -> Result<Deletion, ApiError> {
    let storage = &call.state.storage;
    let cx = call.context(options.dry_run);
    let mut current = storage.get(res, namespace, name).await?;
    loop {
        let Some(stored) = current else { return Err(ApiError::not_found(res.group(), res.plural(), name)) };
        options.preconditions.check(res, &stored)?;
        let old = stored.object();
        let mut none = Value::Null;
        if let delete_options @ Some(_) = options.sent.as_ref() {
            let request = AdmissionRequest::new(Operation::Delete, res, namespace, name, &mut none);
            admission::admit_and_validate(&cx, AdmissionRequest { old: Some(&old), delete_options, ..request }).await?;
        }
        let swap = match plan(res.strategy, &old, options, &call.now) {
            Plan::Nothing => return Ok(Deletion::Marked(stored)),
            Plan::Mark(new) if options.dry_run => {
                return Ok(Deletion::Marked(Arc::new(crate::storage::codec::encode(res, new, stored.revision))));
            }
            Plan::Remove if options.dry_run => return Ok(Deletion::Removed(stored)),
            Plan::Mark(new) => match storage.swap(res, new, stored.revision).await? {
                Swap::Done(stored) => return Ok(Deletion::Marked(stored)),
                lost => lost,
            },
            Plan::Remove => match storage.remove(res, &stored).await? {
                Swap::Done(stored) => {
                    if res.allocates_addresses {
                        allocator::release_deleted(&cx.for_allocator(), &old, stored.revision).await;
                    }
                    return Ok(Deletion::Removed(stored));
                }
                lost => lost,
            },
        };
        current = match swap {
            Swap::Done(stored) | Swap::Conflict(Some(stored)) => Some(stored),
            Swap::Conflict(None) => None,
        };
    }
}

/// The write that a delete requires.
#[derive(Debug, PartialEq)]
enum Plan {
    /// The object is already terminating.
    Nothing,
    /// Store this terminating version of the object.
    Mark(Value),
    Remove,
}

fn plan(strategy: &Strategy, old: &Value, options: &DeleteOptions, now: &str) -> Plan {
    let mut new = old.clone();
    set_finalizers(&mut new, &options.propagation, strategy.garbage_collection_policy);
    let pending = meta::deletion_timestamp(old).is_some();
    if let Some(own) = strategy.deletion_finalizer.filter(|own| !pending && !meta::finalizers(old).contains(own)) {
        new["metadata"]["finalizers"] = json!([meta::finalizers(&new), vec![own]].concat());
    }
    let waits = !meta::finalizers(&new).is_empty();
    let grace = (strategy.check_graceful_delete)(old, options.grace);
    if grace.is_none() && !waits {
        return Plan::Remove;
    }
    let seconds = grace.unwrap_or(0).max(0);
    let shorter = meta::deletion_grace_period_seconds(old).is_none_or(|before| seconds < before);
    // A repeated delete can shorten the grace period but never extend it.
    if !pending || (shorter && options.grace.is_some()) || (shorter && grace.is_none()) {
        generic::mark_deleted(&mut new, seconds, now);
        (strategy.mark_deleted)(&mut new);
    }
    if new == *old { Plan::Nothing } else { Plan::Mark(new) }
}

/// Sets the finalizer for the propagation policy. Without an explicit policy, an existing one is kept.
fn set_finalizers(object: &mut Value, propagation: &str, dependents: GarbageCollectionPolicy) {
    let (own, others): (Vec<&str>, Vec<&str>) =
        meta::finalizers(object).into_iter().partition(|f| matches!(*f, ORPHAN | FOREGROUND));
    let requested = match (dependents, propagation) {
        (GarbageCollectionPolicy::Unsupported, _) | (_, "Background") => None,
        (_, "Orphan") => Some(ORPHAN),
        (_, "Foreground") => Some(FOREGROUND),
        _ if own.contains(&ORPHAN) => Some(ORPHAN),
        _ if own.contains(&FOREGROUND) => Some(FOREGROUND),
        (GarbageCollectionPolicy::OrphanDependents, _) => Some(ORPHAN),
        (GarbageCollectionPolicy::DeleteDependents, _) => None,
    };
    if own.iter().copied().eq(requested) {
        return;
    }
    let list: Vec<Value> = others.into_iter().chain(requested).map(Value::from).collect();
    let metadata = meta::metadata_mut(object);
    if list.is_empty() {
        metadata.remove("finalizers");
    } else {
        metadata.insert("finalizers".into(), list.into());
    }
}

/// Returns true if a terminating object has no finalizers or grace period left.
pub fn is_finished(res: &Resource, object: &Value) -> bool {
    meta::deletion_timestamp(object).is_some()
        && meta::finalizers(object).is_empty()
        && meta::deletion_grace_period_seconds(object).unwrap_or(0) == 0
        && (res.strategy.check_graceful_delete)(object, Some(0)).is_none()
}

/// Deletes every object that a list with the same selectors would return.
pub async fn collection(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    call.accepted()?;
    let options = DeleteOptions::read(call, request).await?;
    if options.ignore_read_error {
        let detail = "is not allowed with DELETECOLLECTION, try again after removing the option";
        let error = FieldError::invalid(IGNORE_READ_ERROR, true, detail);
        return Err(ApiError::invalid("meta.k8s.io", "DeleteOptions", "", &[error]));
    }
    if let Some(text) = warnings::on_delete(&target.res, &options.propagation) {
        call.context(false).warn(text);
    }
    let list_options = ListOptions::parse(&target.res, &call.query)?;
    let (items, meta) = list::read(call, target, &list_options).await?;
    let deletions = items.into_iter().map(|item| {
        let options = &options;
        async move {
            match remove(call, &target.res, &item.namespace, &item.name, options).await {
                Ok(Deletion::Removed(stored) | Deletion::Marked(stored)) => Ok(Some(stored)),
                Err(error) if error.reason() == "NotFound" => Ok(None),
                Err(error) => Err(error),
            }
        }
    });
    let deleted: Vec<Option<Arc<Stored>>> =
        futures_util::stream::iter(deletions).buffered(WORKERS).try_collect().await?;
    let deleted: Vec<Arc<Stored>> = deleted.into_iter().flatten().collect();
    super::encode_list::respond(call, &target.res, deleted, meta).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: Strategy = Strategy {
        check_graceful_delete: |_, requested| Some(requested.unwrap_or(30)).filter(|s| *s > 0),
        ..Strategy::BASE
    };

    const NOW: &str = "2026-01-02T03:04:05Z";

    fn with(grace: Option<i64>, propagation: &str) -> DeleteOptions {
        DeleteOptions { grace, propagation: propagation.into(), ..DeleteOptions::default() }
    }

    #[test]
    fn a_pod_waits_for_its_kubelet() {
        let pod = json!({"metadata": {"name": "p"}});
        let Plan::Mark(marked) = plan(&PODS, &pod, &with(None, ""), NOW) else { panic!("not marked") };
        assert_eq!(marked["metadata"]["deletionTimestamp"], "2026-01-02T03:04:35Z");
        assert_eq!(plan(&PODS, &marked, &with(None, ""), "2026-01-02T03:04:10Z"), Plan::Nothing);
        let Plan::Mark(shorter) = plan(&PODS, &marked, &with(Some(5), ""), NOW) else { panic!("not shortened") };
        assert_eq!(shorter["metadata"]["deletionGracePeriodSeconds"], 5);
        assert_eq!(plan(&PODS, &shorter, &with(Some(9), ""), NOW), Plan::Nothing);
        assert_eq!(plan(&PODS, &marked, &with(Some(0), ""), NOW), Plan::Remove);
    }

    #[test]
    fn finalizers_block_deletion() {
        let generic = Strategy::BASE;
        let object = json!({"metadata": {"name": "d", "generation": 3}});
        assert_eq!(plan(&generic, &object, &with(None, "Background"), NOW), Plan::Remove);
        let Plan::Mark(marked) = plan(&generic, &object, &with(None, "Foreground"), NOW) else { panic!("not marked") };
        assert_eq!(marked["metadata"]["finalizers"], json!([FOREGROUND]));
        assert_eq!(
            (&marked["metadata"]["generation"], &marked["metadata"]["deletionGracePeriodSeconds"]),
            (&json!(4), &json!(0))
        );
        assert_eq!(plan(&generic, &marked, &with(None, ""), NOW), Plan::Nothing);
        assert_eq!(plan(&generic, &marked, &with(None, "Background"), NOW), Plan::Remove);
        let Plan::Mark(orphaned) = plan(&generic, &marked, &with(None, "Orphan"), NOW) else { panic!("not changed") };
        assert_eq!(orphaned["metadata"]["finalizers"], json!([ORPHAN]));
    }

    #[test]
    fn default_propagation_policy_depends_on_kind() {
        let finalizers = |dependents, own: &[&str], requested: &str| {
            let mut object = json!({"metadata": {"finalizers": own}});
            set_finalizers(&mut object, requested, dependents);
            object["metadata"]["finalizers"].clone()
        };
        for (dependents, own, requested, want) in [
            (GarbageCollectionPolicy::DeleteDependents, &["x"][..], "", json!(["x"])),
            (GarbageCollectionPolicy::OrphanDependents, &["x"], "", json!(["x", ORPHAN])),
            (GarbageCollectionPolicy::OrphanDependents, &[], "Background", json!([])),
            (GarbageCollectionPolicy::OrphanDependents, &[FOREGROUND, "x"], "", json!([FOREGROUND, "x"])),
            (GarbageCollectionPolicy::DeleteDependents, &[ORPHAN, "x"], "", json!([ORPHAN, "x"])),
            (GarbageCollectionPolicy::DeleteDependents, &[ORPHAN], "Background", Value::Null),
            (GarbageCollectionPolicy::Unsupported, &["x"], "Foreground", json!(["x"])),
            (GarbageCollectionPolicy::Unsupported, &[ORPHAN], "", Value::Null),
        ] {
            assert_eq!(finalizers(dependents, own, requested), want, "{dependents:?} {own:?} {requested:?}");
        }
    }
}
