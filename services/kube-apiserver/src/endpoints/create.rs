//! POST to a collection.

use super::field_manager::FieldManager;
use super::{Target, decode, encode};
use crate::admission::{self, AdmissionRequest, Operation};
use crate::allocator;
use crate::authz::reviews;
use crate::context::Call;
use crate::storage::{Stored, codec};
use crate::transport::body::{Request, Response};
use api_resources::errors::ApiError;
use api_resources::resource::{Backend, Resource};
use api_resources::{generic, warnings};
use apimachinery::meta;
use serde_json::{Value, json};
use std::sync::Arc;

/// Attempts to find an unused name for `generateName` before failing with AlreadyExists.
const MAX_NAME_ATTEMPTS: usize = 8;

/// Creates an object, or evaluates a review.
pub async fn post(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    call.accepted()?;
    let dry_run = call.dry_run()?;
    let field_manager = FieldManager::of(call, "CreateOptions")?;
    if target.res.backend == Backend::Binding {
        return super::sub::binding::create(call, target, request).await;
    }
    let decoded = decode::object(call, request, target.res.group(), target.res.version(), target.res.kind()).await?;
    if target.res.backend == Backend::Review {
        let (authenticator, authorizer) = (call.state.authenticator(), &call.state.authorizer);
        let reviewer = reviews::Reviewer { authenticator, authorizer, user: &call.user };
        let review = reviews::evaluate(&reviewer, &target.res, &target.namespace, decoded.object).await?;
        return encode::value(call, 201, &review);
    }
    let stored = create_object(call, &target.res, &target.namespace, decoded.object, dry_run, &field_manager).await?;
    encode::one(call, &target.res, 201, &stored, &decoded.warnings)
}

/// Defaults, admits, validates and stores a decoded object. Retries if a generated name collides.
pub async fn create_object(
    call: &Call,
    res: &Resource,
    namespace: &str,
    object: Value,
    dry_run: bool,
    field_manager: &FieldManager,
) -> Result<Arc<Stored>, ApiError> {
    let generated = meta::name(&object).is_empty() && !meta::generate_name(&object).is_empty();
    if generated {
        for _ in 1..MAX_NAME_ATTEMPTS {
            match try_create(call, res, namespace, object.clone(), dry_run, field_manager).await {
                Err(error) if error.reason() == "AlreadyExists" => {}
                result => return result,
            }
        }
    }
    try_create(call, res, namespace, object, dry_run, field_manager).await
}

async fn try_create(
    call: &Call,
    res: &Resource,
    namespace: &str,
    mut object: Value,
    dry_run: bool,
    field_manager: &FieldManager,
) -> Result<Arc<Stored>, ApiError> {
    let cx = call.context(dry_run);
    // A non-numeric resourceVersion counts as unset.
    if !dry_run && meta::resource_version(&object).parse::<u64>().is_ok_and(|version| version != 0) {
        return Err(ApiError::bad_request("resourceVersion should not be set on objects to be created"));
    }
    let uid = uuid::Uuid::new_v4().to_string();
    generic::prepare_for_create(&mut object, namespace, &uid, &call.now)?;
    generic::dedup_owners(&cx.for_strategy(), &mut object);
    res.strategy.reset_status(&mut object);
    res.set_defaults(&mut object);
    field_manager.update_managed_fields(call, res, None, &json!({}), &mut object);
    let name = meta::name(&object).to_string();
    let admission = AdmissionRequest::new(Operation::Create, res, namespace, &name, &mut object);
    admission::admit(&cx, admission).await?;
    let result = validate_and_persist(call, res, &mut object, dry_run).await;
    if result.is_err() && !dry_run && res.allocates_addresses {
        // Roll back the allocations made during admission.
        allocator::release(&cx.for_allocator(), &object);
    }
    result
}

async fn validate_and_persist(
    call: &Call,
    res: &Resource,
    object: &mut Value,
    dry_run: bool,
) -> Result<Arc<Stored>, ApiError> {
    res.strategy.prepare_for_create(&call.context(dry_run).for_strategy(), object)?;
    res.canonicalize(object);
    check(res, object)?;
    let (namespace, name) = (meta::namespace(object).to_string(), meta::name(object).to_string());
    let admission = AdmissionRequest::new(Operation::Create, res, &namespace, &name, object);
    admission::validate(&call.context(dry_run), admission).await?;
    warnings::on_write(res, None, object, None).into_iter().for_each(|text| call.context(dry_run).warn(text));
    if dry_run {
        if let Some(existing) = call.state.storage.get(res, &namespace, &name).await? {
            return Err(ApiError::already_exists(res.group(), res.plural(), &name, existing.terminating));
        }
        return Ok(Arc::new(codec::encode(res, object.take(), 0)));
    }
    call.state.storage.create(res, object).await
}

fn check(res: &Resource, object: &Value) -> Result<(), ApiError> {
    let errors = res.strategy.validate_create(object);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid(res.group(), res.kind(), meta::name(object), &errors))
    }
}
