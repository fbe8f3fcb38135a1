//! PUT and PATCH, sharing one optimistic read-modify-write loop.

use super::decode::Expected;
use super::field_manager::{self, FieldManager};
use super::sub::scale;
use super::{Target, apply, create, decode, delete, encode};
use crate::admission::{self, AdmissionRequest, Operation, service_addresses};
use crate::allocator;
use crate::context::{Call, Context};
use crate::storage::{self, Preconditions, Stored, Swap, codec};
use crate::transport::body;
use crate::transport::body::{Request, Response};
use api_resources::errors::{ApiError, FieldError};
use api_resources::resource::Resource;
use api_resources::strategy::validation;
use api_resources::{generic, patch, warnings};
use apimachinery::{managed, meta, strict};
use serde_json::Value;
use std::sync::Arc;

/// Bytes up to which a patch is not worth parsing twice.
const SMALL_PATCH: usize = 16 << 10;

/// A change to one object.
pub struct Change<'a> {
    pub call: &'a Call,
    pub res: &'a Resource,
    /// Name of the subresource being written, if any.
    pub sub: Option<&'static str>,
    pub namespace: &'a str,
    pub name: &'a str,
    pub dry_run: bool,
    pub preconditions: Preconditions,
    pub field_manager: FieldManager,
    /// The new object can be computed without the old one's managedFields, which are costly to copy and check.
    pub ignores_managed_fields: bool,
}

/// PUT of an object or of a subresource that shares its shape.
pub async fn put(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    call.accepted()?;
    let dry_run = call.dry_run()?;
    let res = &target.res;
    let decoded = decode::resource_object(call, request, res).await?;
    call.warn_of_fields(decoded.warnings);
    let object = decoded.object;
    check_name(&object, target)?;
    let change =
        Change { field_manager: FieldManager::of(call, "UpdateOptions")?, ..Change::new(call, target, dry_run) };
    loop {
        match change.guaranteed_update(|_| Ok(object.clone())).await {
            Err(error) if error.reason() == "NotFound" && creates(target, &object) => {}
            Err(error) => return Err(error),
            Ok(stored) => return encode::one(call, res, 200, &stored),
        }
        apply::authorize_create(call)?;
        match create::create_object(call, res, &target.namespace, object.clone(), dry_run, &change.field_manager).await
        {
            Err(error) if error.reason() == "AlreadyExists" => {}
            Err(error) => return Err(error),
            Ok(stored) => return encode::one(call, res, 201, &stored),
        }
    }
}

/// Returns true if a PUT may create a missing object. It may not if the body has a UID or resourceVersion.
fn creates(target: &Target, object: &Value) -> bool {
    target.sub.is_none()
        && target.res.allow_create_on_update
        && meta::uid(object).is_empty()
        && matches!(meta::resource_version(object), "" | "0")
}

/// Checks that the body's namespace, if set, matches the path.
fn check_namespace(object: &Value, target: &Target) -> Result<(), ApiError> {
    let namespace = meta::namespace(object);
    // The namespace of a cluster-scoped object is discarded anyway.
    if target.res.namespaced && !namespace.is_empty() && namespace != target.namespace {
        return Err(ApiError::namespace_mismatch());
    }
    Ok(())
}

/// Like [`check_namespace`], and then sets the namespace, which admission expects in the object.
pub fn ensure_namespace(object: &mut Value, target: &Target) -> Result<(), ApiError> {
    check_namespace(object, target)?;
    object["metadata"]["namespace"] = target.namespace.as_str().into();
    Ok(())
}

/// Checks that the body's name and namespace match the path.
pub fn check_name(object: &Value, target: &Target) -> Result<(), ApiError> {
    check_namespace(object, target)?;
    let name = meta::name(object);
    if name.is_empty() && !target.name.is_empty() {
        let message =
            format!("the name of the object ({} based on URL) was undeterminable: name must be provided", target.name);
        return Err(ApiError::bad_request(message));
    }
    if name != target.name {
        return Err(ApiError::name_mismatch(name, &target.name));
    }
    Ok(())
}

/// PATCH of an object or of a subresource that shares its shape.
pub async fn patch(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    call.accepted()?;
    let dry_run = call.dry_run()?;
    let res = &target.res;
    let kind = patch::Kind::of(call.header(http::header::CONTENT_TYPE), res.custom.is_none())?;
    let text = body::read(request.into_body()).await?;
    if let Some(record) = &call.audit {
        record.set_request_patch(&text);
    }
    if kind == patch::Kind::Apply {
        return apply::apply(call, target, &text).await;
    }
    let field_manager = patch_field_manager(call)?;
    // Merging lists takes quadratic time, so the check of the result would come too late.
    if kind == patch::Kind::Strategic
        && text.len() > SMALL_PATCH
        && let Ok(body) = strict::parse(&text)
    {
        Expected::of(res).check_items(&body.object, None)?;
    }
    let patch = patch::Patch::parse(kind, &text, res.group(), res.version(), res.kind())?;
    let mut warnings = Vec::new();
    let ignores_managed_fields = patch.ignores_managed_fields();
    let change = Change { field_manager, ignores_managed_fields, ..Change::new(call, target, dry_run) };
    let stored = change
        .guaranteed_update(|current| {
            let (object, patch_warnings) = decode::patched(call, &patch, current, Expected::of(res))?;
            warnings = patch_warnings;
            check_name(&object, target)?;
            Ok(object)
        })
        .await;
    call.warn_of_fields(warnings);
    encode::one(call, res, 200, &*stored?)
}

/// An admitted and validated update, ready to be written.
struct Planned {
    old: Value,
    new: Value,
    /// The client set a resourceVersion, so a conflict must not be retried.
    pinned: bool,
}

/// Returns the field manager of a non-apply patch, and rejects `force`.
pub fn patch_field_manager(call: &Call) -> Result<FieldManager, ApiError> {
    if call.query.has("force") {
        let error = FieldError::forbidden("force", "may not be specified for non-apply patch");
        return Err(ApiError::invalid("meta.k8s.io", "PatchOptions", "", &[error]));
    }
    FieldManager::of(call, "PatchOptions")
}

impl<'a> Change<'a> {
    /// Creates a change without preconditions or a field manager.
    pub fn new(call: &'a Call, target: &'a Target, dry_run: bool) -> Self {
        Self {
            call,
            res: &target.res,
            sub: target.sub.map(|s| s.name),
            namespace: &target.namespace,
            name: &target.name,
            dry_run,
            preconditions: Preconditions::default(),
            field_manager: FieldManager::Skip,
            ignores_managed_fields: false,
        }
    }

    /// Runs the read-modify-write loop until the compare-and-swap succeeds. A resourceVersion in the computed object
    /// must be current.
    ///
    /// The first attempt may start from the watch cache. If that was stale the write fails. An error or a no-op update
    /// stands only if the store has the same revision, and then webhooks are not asked again.
    pub async fn guaranteed_update(
        &self,
        mut compute: impl FnMut(&Value) -> Result<Value, ApiError>,
    ) -> Result<Arc<Stored>, ApiError> {
        let storage = &self.call.state.storage;
        // An attempt that fails would keep its ports from the next one.
        let may_guess = !self.dry_run && !self.res.allocates_addresses;
        let mut unwritten = None;
        if let Some(stored) = storage.peek(self.res, self.namespace, self.name).filter(|_| may_guess) {
            match self.plan(&stored, &mut compute).await {
                Ok(Planned { old, new, .. }) if stored.stale || !managed::equal_ignoring_timestamps(&old, &new) => {
                    if let Swap::Done(written) = self.write(&stored, old, new).await? {
                        return Ok(written);
                    }
                }
                outcome => unwritten = Some((stored.revision, outcome)),
            }
        }
        let mut current = storage.get(self.res, self.namespace, self.name).await?;
        loop {
            let Some(stored) = current else { return Err(self.not_found()) };
            let Planned { old, new, pinned } = match unwritten.take() {
                Some((revision, outcome)) if revision == stored.revision => outcome?,
                _ => self.plan(&stored, &mut compute).await?,
            };
            if !stored.stale && managed::equal_ignoring_timestamps(&old, &new) {
                return Ok(stored);
            }
            if self.dry_run {
                return codec::rehearse(self.res, new, stored.revision).await.map(Arc::new);
            }
            match self.write(&stored, old, new).await? {
                Swap::Done(stored) => return Ok(stored),
                // The client's resourceVersion is no longer current.
                Swap::Conflict(_) if pinned => {
                    return Err(ApiError::stale(self.res.group(), self.res.plural(), self.name));
                }
                Swap::Conflict(found) => current = found,
            }
        }
    }

    async fn plan(
        &self,
        stored: &Stored,
        compute: &mut impl FnMut(&Value) -> Result<Value, ApiError>,
    ) -> Result<Planned, ApiError> {
        self.preconditions.check(self.res, stored)?;
        let mut old = stored.object();
        self.res.canonicalize(&mut old);
        let hidden = self.ignores_managed_fields.then(|| meta::metadata_mut(&mut old).remove_entry("managedFields"));
        let mut desired = compute(&old)?;
        meta::metadata_mut(&mut old).extend(hidden.flatten());
        if let FieldManager::Apply(manager) = &self.field_manager {
            desired = field_manager::apply(self.call, self.res, self.sub, manager, &old, &desired).await?;
            Expected::of(self.res).check_items(&desired, Some(&old))?;
        }
        let pinned = self.check_version(&desired, &old)?;
        let new = self.prepare(desired, &old).await?;
        Ok(Planned { old, new, pinned })
    }

    async fn write(&self, stored: &Stored, old: Value, new: Value) -> Result<Swap, ApiError> {
        if delete::is_finished(self.res, &new) {
            self.finish(stored, new).await
        } else {
            self.swap(stored, new, old).await
        }
    }

    async fn swap(&self, stored: &Stored, new: Value, old: Value) -> Result<Swap, ApiError> {
        // Other trees are freed before the store is waited for.
        let service = self.res.allocates_addresses.then_some(old).map(|old| (new.clone(), old));
        let swapped = self.call.state.storage.swap(self.res, new, stored.revision).await?;
        match (&swapped, service) {
            (Swap::Done(_), Some((new, old))) => {
                allocator::release_dropped(&self.call.context(false).for_allocator(), &new, &old)
            }
            (Swap::Conflict(_), Some((new, old))) => allocator::abandon_ports(&self.call.state.allocators, &new, &old),
            (_, None) => {}
        }
        Ok(swapped)
    }

    fn not_found(&self) -> ApiError {
        ApiError::not_found(self.res.group(), self.res.plural(), self.name)
    }

    /// Checks UID and resourceVersion against the stored object. Returns true if the client pinned the version.
    fn check_version(&self, new: &Value, old: &Value) -> Result<bool, ApiError> {
        let version = meta::resource_version(new);
        let uid = meta::uid(new);
        let put = self.call.method == http::Method::PUT;
        if !uid.is_empty() && uid != meta::uid(old) {
            if !put {
                let error = FieldError::invalid("metadata.uid", uid, validation::IMMUTABLE);
                return Err(ApiError::invalid(self.res.group(), self.res.kind(), self.name, &[error]));
            }
            return Err(storage::precondition_failed(self.res, old, "UID", uid, meta::uid(old)));
        }
        let unversioned = matches!(version, "" | "0");
        if !unversioned && version != meta::resource_version(old) {
            return Err(ApiError::stale(self.res.group(), self.res.plural(), self.name));
        }
        if unversioned && put && !self.res.allow_unconditional_update && self.sub != Some("scale") {
            let error = FieldError::invalid("metadata.resourceVersion", 0, "must be specified for an update");
            return Err(ApiError::invalid(self.res.group(), self.res.plural(), self.name, &[error]));
        }
        // A patched object inherits the current version, which is not a precondition.
        Ok(!unversioned && put)
    }

    async fn prepare(&self, mut new: Value, old: &Value) -> Result<Value, ApiError> {
        let cx = self.call.context(self.dry_run);
        generic::keep_metadata(&mut new, old);
        generic::dedup_owners(&cx.for_strategy(), &mut new);
        self.res.set_defaults(&mut new);
        self.field_manager.update_managed_fields(self.call, self.res, self.sub, old, &mut new).await;
        self.admit(&cx, &mut new, old).await?;
        let allocation = match self.sub {
            None => Some(service_addresses::allocate(&cx, self.res, &mut new, Some(old)).await?),
            Some(_) => None,
        };
        self.res.drop_disabled_fields(&cx.for_strategy(), &mut new, Some(old));
        self.res.strategy.prepare_for_update(&cx.for_strategy(), self.sub, &mut new, old)?;
        self.res.canonicalize(&mut new);
        self.res.validate(&cx.for_strategy(), self.sub, &new, Some(old))?;
        match self.scales(&new, old)? {
            Some((mut new, old)) => admission::validate(&cx, self.admission(&mut new, &old)).await?,
            None => admission::validate(&cx, self.admission(&mut new, old)).await?,
        }
        allocation.into_iter().for_each(service_addresses::Allocation::keep);
        warnings::on_write(self.res, self.sub, &new, Some(old)).into_iter().for_each(|text| cx.warn(text));
        self.res.coerce(&mut new);
        Ok(new)
    }

    async fn admit(&self, cx: &Context<'_>, new: &mut Value, old: &Value) -> Result<(), ApiError> {
        if let Some((mut scale, old)) = self.scales(new, old)? {
            if admission::admit(cx, &mut self.admission(&mut scale, &old)).await? {
                scale::set_replicas(self.res, new, &scale, self.name)?;
            }
        } else if admission::admit(cx, &mut self.admission(new, old)).await? {
            generic::check_identity(self.res, new, old)?;
            generic::keep_metadata(new, old);
            generic::dedup_owners(&cx.for_strategy(), new);
        }
        Ok(())
    }

    /// Returns the new and the old Scale, which admission sees in place of the objects if a Scale is written.
    fn scales(&self, new: &Value, old: &Value) -> Result<Option<(Value, Value)>, ApiError> {
        if self.sub != Some("scale") {
            return Ok(None);
        }
        Ok(Some((scale::scale_of(self.res, new)?, scale::scale_of(self.res, old)?)))
    }

    fn admission<'r>(&'r self, new: &'r mut Value, old: &'r Value) -> AdmissionRequest<'r> {
        AdmissionRequest {
            subresource: self.sub,
            old: Some(old),
            ..AdmissionRequest::new(Operation::Update, self.res, self.namespace, self.name, new)
        }
    }

    /// Deletes a terminating object instead of updating it, because the update removed its last finalizer.
    async fn finish(&self, stored: &Stored, new: Value) -> Result<Swap, ApiError> {
        match self.call.state.storage.remove(self.res, stored).await? {
            Swap::Done(removed) => {
                if self.res.allocates_addresses {
                    allocator::release_deleted(&self.call.context(false).for_allocator(), &new, removed.revision).await;
                }
                // The client sees what it wrote, at the version of the removal.
                Ok(Swap::Done(Arc::new(codec::encode(self.res, new, removed.revision))))
            }
            lost => Ok(lost),
        }
    }
}
