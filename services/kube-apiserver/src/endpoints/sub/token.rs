//! Serves TokenRequests: `POST serviceaccounts/<name>/token`.

use apimachinery::schema::builtin;
use apimachinery::time;
use serde_json::{Value, json};
use std::sync::Arc;

use crate::admission::{self, AdmissionRequest, Operation};
use crate::context::Context;
use crate::storage::Stored;
use crate::tokens::claims::{Bound, MAX_SECONDS, Ref};
use api_resources::errors::{ApiError, FieldError};
use api_resources::resource::Resource;
use api_resources::strategy::drop_disabled_fields;
use api_resources::strategy::tree::{at, int_at, items, str_at};

const DEFAULT_SECONDS: i64 = 3600;
const MIN_SECONDS: i64 = 600;

/// Issues a token and returns the TokenRequest with its status set.
pub async fn token_request(
    cx: &Context<'_>,
    namespace: &str,
    name: &str,
    mut request: Value,
) -> Result<Value, ApiError> {
    let given = str_at(&request, &["metadata", "name"]);
    if !given.is_empty() && given != name {
        let detail = "must match the service account name if specified";
        let error = FieldError::invalid("metadata.name", given, detail);
        return Err(ApiError::invalid("authentication.k8s.io", "TokenRequest", name, &[error]));
    }
    let uid = str_at(&request, &["metadata", "uid"]).to_owned();
    let read_account = || get_account(cx, namespace, name, &uid);
    // Its errors should precede those of admission. Where none is to be expected, one read below is enough.
    if !uid.is_empty() || cx.state.storage.peek(row(cx, "serviceaccounts")?, namespace, name).is_none() {
        read_account().await?;
    }
    // Policies that limit the lifetime expect the default to be there.
    request["spec"]["expirationSeconds"] =
        int_at(&request, &["spec", "expirationSeconds"]).unwrap_or(DEFAULT_SECONDS).into();
    admit(cx, namespace, name, &mut request).await?;
    if let Some(ty) = builtin().of("authentication.k8s.io/v1", "TokenRequest") {
        drop_disabled_fields(&cx.for_strategy(), ty, &mut request, None);
    }
    let seconds = int_at(&request, &["spec", "expirationSeconds"]).unwrap_or(DEFAULT_SECONDS);
    let errors = validate_expiration(seconds);
    if !errors.is_empty() {
        // The error refers to the TokenRequest, which has no name.
        return Err(ApiError::invalid("authentication.k8s.io", "TokenRequest", "", &errors));
    }
    let mut audiences: Vec<String> =
        items(&request, &["spec", "audiences"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    if audiences.is_empty() {
        audiences = cx.state.tokens.audiences().to_vec();
    }
    let mut bound = Bound { namespace: namespace.to_owned(), ..Bound::default() };
    let (account, binding) = tokio::join!(read_account(), bind(cx, namespace, name, &request, &mut bound));
    let account = account?;
    binding?;
    bound.service_account = reference(&account);
    let seconds = shortened(cx, &bound, seconds);
    let now = time::parse_rfc3339(&cx.now)
        .map_or_else(|_| jsonwebtoken::get_current_timestamp().cast_signed(), |t| t.as_second());
    let token = cx.state.tokens.issue(&bound, &audiences, seconds, now).map_err(ApiError::internal)?;
    let expires = jiff::Timestamp::from_second(now + seconds).map_err(ApiError::internal)?;

    if !request.is_object() {
        request = json!({});
    }
    request["kind"] = json!("TokenRequest");
    request["apiVersion"] = json!("authentication.k8s.io/v1");
    request["metadata"] =
        json!({"name": name, "namespace": namespace, "uid": account.uid(), "creationTimestamp": cx.now});
    let reference = at(&request, &["spec", "boundObjectRef"]).cloned();
    request["spec"] = json!({"audiences": audiences, "expirationSeconds": seconds});
    if let Some(reference) = reference {
        request["spec"]["boundObjectRef"] = reference;
    }
    request["status"] = json!({"token": token, "expirationTimestamp": time::rfc3339(expires)});
    Ok(request)
}

/// Reads a ServiceAccount, which must have this UID unless that is empty.
async fn get_account(cx: &Context<'_>, namespace: &str, name: &str, uid: &str) -> Result<Arc<Stored>, ApiError> {
    let account = get_object(cx, "serviceaccounts", namespace, name).await?;
    let own = account.uid();
    if !uid.is_empty() && uid != own {
        let reason =
            format!("the UID in the token request ({uid}) does not match the UID of the service account ({own})");
        return Err(ApiError::conflict("authentication.k8s.io", "TokenRequest", name, &reason));
    }
    Ok(account)
}

/// Applies `--service-account-max-token-expiration`. As upstream, the tokens in Secrets do not expire.
fn shortened(cx: &Context<'_>, bound: &Bound, seconds: i64) -> i64 {
    let limit = cx.state.config.service_account_max_token_expiration.as_secs().cast_signed();
    let fills_secret = bound.secret.is_some() && cx.user.name == "system:kube-controller-manager";
    if limit == 0 || seconds <= limit || fills_secret {
        return seconds;
    }
    cx.warn(format!("requested expiration of {seconds} seconds shortened to {limit} seconds"));
    limit
}

async fn admit(cx: &Context<'_>, namespace: &str, name: &str, request: &mut Value) -> Result<(), ApiError> {
    let resource = row(cx, "serviceaccounts")?;
    let request = AdmissionRequest {
        subresource: Some("token"),
        ..AdmissionRequest::new(Operation::Create, resource, namespace, name, request)
    };
    admission::admit_and_validate(cx, request).await
}

fn row<'a>(cx: &Context<'a>, plural: &str) -> Result<&'a Resource, ApiError> {
    cx.state
        .resource("", "v1", plural)
        .ok_or_else(|| ApiError::internal("the bound object's resource is not registered"))
}

fn validate_expiration(seconds: i64) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let path = "spec.expirationSeconds";
    if seconds < MIN_SECONDS {
        errors.push(FieldError::invalid(path, seconds, "may not specify a duration less than 10 minutes"));
    }
    if seconds > MAX_SECONDS {
        errors.push(FieldError::invalid(path, seconds, "may not specify a duration larger than 2^32 seconds"));
    }
    errors
}

fn reference(object: &Stored) -> Ref {
    (object.name.clone(), object.uid())
}

async fn get_object(cx: &Context<'_>, plural: &str, namespace: &str, name: &str) -> Result<Arc<Stored>, ApiError> {
    let res = row(cx, plural)?;
    let found = cx.state.storage.get(res, namespace, name).await?;
    found.ok_or_else(|| ApiError::not_found("", plural, name))
}

async fn bind(
    cx: &Context<'_>,
    namespace: &str,
    account: &str,
    request: &Value,
    bound: &mut Bound,
) -> Result<(), ApiError> {
    let Some(requested) = at(request, &["spec", "boundObjectRef"]) else { return Ok(()) };
    let kind = str_at(requested, &["kind"]);
    let name = str_at(requested, &["name"]);
    let uid = str_at(requested, &["uid"]);
    let api_version = str_at(requested, &["apiVersion"]);
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let (plural, home) = match kind {
        "Pod" if group.is_empty() => ("pods", namespace),
        "Secret" if group.is_empty() => ("secrets", namespace),
        "Node" if group.is_empty() => ("nodes", ""),
        _ => {
            let reason = format!("cannot bind token to object of type {group}/{version}, Kind={kind}");
            return Err(ApiError::bad_request(reason));
        }
    };
    let object = get_object(cx, plural, home, name).await?;
    if kind == "Pod" && object.field("spec.serviceAccountName") != account {
        let reason = format!(
            "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount name."
        );
        return Err(ApiError::bad_request(reason));
    }
    if !uid.is_empty() && object.uid() != uid {
        let reason = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(ApiError::conflict("", kind, name, &reason));
    }
    match kind {
        "Pod" => {
            let node = object.field("spec.nodeName");
            if !node.is_empty() {
                // As upstream, a cached Node will do, and an unregistered one is no error: only its name is recorded.
                let uid = match cx.state.storage.peek(row(cx, "nodes")?, "", node) {
                    Some(cached) => cached.uid(),
                    None => get_object(cx, "nodes", "", node).await.map(|found| found.uid()).unwrap_or_default(),
                };
                bound.node = Some((node.to_owned(), uid));
            }
            bound.pod = Some(reference(&object));
        }
        "Secret" => bound.secret = Some(reference(&object)),
        _ => bound.node = Some(reference(&object)),
    }
    Ok(())
}
