//! POST to a collection.

use super::field_manager::FieldManager;
use super::{Target, decode, encode};
use crate::admission::{self, AdmissionRequest, Operation, service_addresses};
use crate::allocator;
use crate::authz::reviews;
use crate::context::{Call, Context};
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
    let mut decoded = decode::resource_object(call, request, &target.res).await?;
    if target.res.backend == Backend::Review {
        let request = AdmissionRequest::new(Operation::Create, &target.res, &target.namespace, "", &mut decoded.object);
        admission::admit_and_validate(&call.context(dry_run), request).await?;
        let authenticator = call.state.authenticator();
        let authorizer = &call.state.authorizer;
        let reviewer = reviews::Reviewer { authenticator, authorizer, user: &call.user };
        let review = reviews::evaluate(&reviewer, &target.res, &target.namespace, decoded.object).await?;
        return encode::value(call, 201, &review);
    }
    call.warn_of_fields(decoded.warnings);
    let stored = create_object(call, &target.res, &target.namespace, decoded.object, dry_run, &field_manager).await?;
    encode::one(call, &target.res, 201, &stored)
}

/// Defaults, admits, validates and stores a decoded object. Retries if a generated name collides.
pub async fn create_object(
    call: &Call,
    res: &Resource,
    namespace: &str,
    mut object: Value,
    dry_run: bool,
    field_manager: &FieldManager,
) -> Result<Arc<Stored>, ApiError> {
    let generated = meta::name(&object).is_empty() && !meta::generate_name(&object).is_empty();
    // As text, since it is kept while the store is waited for.
    let original = generated.then(|| serde_json::to_vec(&object)).transpose().map_err(ApiError::internal)?;
    let mut retries = 1..MAX_NAME_ATTEMPTS;
    loop {
        match (try_create(call, res, namespace, object, dry_run, field_manager).await, &original) {
            (Err(error), Some(text)) if error.reason() == "AlreadyExists" && retries.next().is_some() => {
                object = codec::parse(res, text)?;
            }
            (result, _) => return result,
        }
    }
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
    generic::prepare_for_admission(&mut object, namespace)?;
    generic::dedup_owners(&cx.for_strategy(), &mut object);
    res.strategy.reset_status(&mut object);
    res.set_defaults(&mut object);
    field_manager.update_managed_fields(call, res, None, &json!({}), &mut object).await;
    let name = meta::name(&object).to_string();
    res.check_creatable(&name)?;
    let mut admission = AdmissionRequest::new(Operation::Create, res, namespace, &name, &mut object);
    if admission::admit(&cx, &mut admission).await? {
        // A PUT or an apply was authorized for the name in its path.
        if call.method != http::Method::POST && meta::name(&object) != name {
            return Err(ApiError::name_mismatch(meta::name(&object), &name));
        }
        generic::dedup_owners(&cx.for_strategy(), &mut object);
        res.strategy.reset_status(&mut object);
        res.set_defaults(&mut object);
    }
    generic::prepare_for_create(&mut object, namespace, &uuid::Uuid::new_v4().to_string(), &call.now)?;
    let allocation = service_addresses::allocate(&cx, res, &mut object, None).await?;
    validate(&cx, res, namespace, &mut object).await?;
    // Admission may have taken long enough for the definition to be deleted.
    res.check_creatable(&name)?;
    // Upstream's storage refuses this, so admission has had its say. A non-numeric resourceVersion counts as unset.
    if !dry_run && meta::resource_version(&object).parse::<u64>().is_ok_and(|version| version != 0) {
        return Err(ApiError::new(500, "", "resourceVersion should not be set on objects to be created"));
    }
    meta::metadata_mut(&mut object).remove("resourceVersion");
    allocation.keep();
    res.coerce(&mut object);
    if dry_run {
        let name = meta::name(&object);
        if let Some(existing) = call.state.storage.get(res, namespace, name).await? {
            return Err(ApiError::already_exists(res.group(), res.plural(), name, existing.terminating));
        }
        return codec::rehearse(res, object, 0).await.map(Arc::new);
    }
    let service = res.allocates_addresses.then(|| object.clone());
    let created = call.state.storage.create(res, object).await;
    if let (Err(_), Some(service)) = (&created, service) {
        allocator::release(&cx.for_allocator(), &service);
    }
    created
}

async fn validate(cx: &Context<'_>, res: &Resource, namespace: &str, object: &mut Value) -> Result<(), ApiError> {
    res.drop_disabled_fields(&cx.for_strategy(), object, None);
    res.strategy.prepare_for_create(&cx.for_strategy(), object)?;
    res.canonicalize(object);
    res.validate(&cx.for_strategy(), None, object, None)?;
    let name = meta::name(object).to_string();
    admission::validate(cx, AdmissionRequest::new(Operation::Create, res, namespace, &name, object)).await?;
    warnings::on_write(res, None, object, None).into_iter().for_each(|text| cx.warn(text));
    let is_ingress = res.group() == "networking.k8s.io" && res.plural() == "ingresses";
    if is_ingress && !cx.state.config.enable_gateway && gateway_class::our_class(object, []).is_some() {
        cx.warn("the IngressClass \"corten\" is not served until cluster.gateway.enabled is set".to_owned());
    }
    Ok(())
}
