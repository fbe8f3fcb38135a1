//! PATCH with application/apply-patch+yaml: server-side apply, which also creates.

use super::decode::Expected;
use super::field_manager::{self, FieldManager};
use super::update::{Change, check_name};
use super::{Target, create, decode, encode};
use crate::authz;
use crate::authz::Decision;
use crate::context::Call;
use crate::request_info::Attributes;
use crate::transport::body::Response;
use api_resources::errors::ApiError;
use apimachinery::schema::TypeRef;
use apimachinery::strict::{self, FieldValidation};
use apimachinery::{meta, yaml};
use serde_json::{Value, json};

pub struct Configuration {
    pub object: Value,
    /// Texts for Warning headers.
    pub warnings: Vec<String>,
}

/// Applies the body to an object, which need not exist, or to a subresource that shares its shape.
pub async fn apply(call: &Call, target: &Target, text: &[u8]) -> Result<Response, ApiError> {
    let res = &target.res;
    let manager = field_manager::apply_manager(call)?;
    let Configuration { mut object, warnings } = configuration(call, Expected::of(res), text)?;
    call.warn_of_fields(warnings);
    if meta::name(&object).is_empty() {
        meta::metadata_mut(&mut object).insert("name".into(), target.name.as_str().into());
    }
    check_name(&object, target)?;
    let metadata = meta::metadata_mut(&mut object);
    if res.namespaced {
        metadata.insert("namespace".into(), target.namespace.as_str().into());
    } else {
        metadata.remove("namespace");
    }
    let sub = target.sub.map(|s| s.name);
    let change =
        Change { field_manager: FieldManager::Apply(manager.clone()), ..Change::new(call, target, call.dry_run()?) };
    loop {
        match change.guaranteed_update(|_| Ok(object.clone())).await {
            Err(error) if sub.is_none() && error.reason() == "NotFound" => {}
            Err(error) => return Err(error),
            Ok(stored) => return encode::one(call, res, 200, &stored),
        }
        authorize_create(call)?;
        let uid = meta::uid(&object);
        if !uid.is_empty() {
            let reason =
                format!("uid mismatch: the provided object specified uid {uid}, and no existing object was found");
            return Err(ApiError::conflict(res.group(), res.plural(), &target.name, &reason));
        }
        meta::metadata_mut(&mut object).remove("resourceVersion");
        let new = field_manager::apply(call, res, sub, &manager, &json!({}), &object).await?;
        match create::create_object(call, res, &target.namespace, new, change.dry_run, &FieldManager::Skip).await {
            // Lost a race with another create: apply to that object.
            Err(error) if error.reason() == "AlreadyExists" => {}
            Err(error) => return Err(error),
            Ok(stored) => return encode::one(call, res, 201, &stored),
        }
    }
}

/// Authorizes the `create` verb for an update or patch that would create the object.
pub fn authorize_create(call: &Call) -> Result<(), ApiError> {
    let create = Attributes { verb: "create".into(), ..call.attributes().clone() };
    match call.state.authorizer.authorize(&call.user, &create) {
        Decision::Allow(_) => Ok(()),
        Decision::Deny(reason) => Err(authz::forbidden(&call.user, &create, &reason)),
    }
}

/// Decodes an apply configuration of the given kind.
pub fn configuration(call: &Call, of: Expected<'_>, text: &[u8]) -> Result<Configuration, ApiError> {
    let Expected { group, version, kind, custom } = of;
    let (tree, strict_errors) =
        parse(text).map_err(|reason| ApiError::bad_request(format!("error decoding patch: {reason}")))?;
    of.check_items(&tree, None)?;
    let warnings = match decode::validation(call)? {
        FieldValidation::Strict if !strict_errors.is_empty() => {
            let reason =
                format!("error converting YAML to JSON: yaml: unmarshal errors:\n  {}", strict_errors.join("\n  "));
            return Err(ApiError::bad_request(format!("error strict decoding YAML: {reason}")));
        }
        FieldValidation::Warn => strict_errors,
        _ => Vec::new(),
    };
    let expected = if group.is_empty() { version.to_string() } else { format!("{group}/{version}") };
    if (meta::api_version(&tree), meta::kind(&tree)) != (expected.as_str(), kind) {
        return Err(ApiError::bad_request(format!("invalid object type: {}", field_manager::type_of(&tree))));
    }
    if tree["metadata"].get("managedFields").is_some_and(|m| !m.is_null()) {
        return Err(ApiError::bad_request("metadata.managedFields must be nil"));
    }
    if let Some(reason) = custom.and_then(|custom| custom.schema().type_error(&tree)) {
        return Err(field_manager::schema_error(&tree, &reason));
    }
    let object = match of.ty() {
        Some(ty) => typed(ty, &tree).map_err(|reason| field_manager::schema_error(&tree, &reason))?,
        None => tree,
    };
    Ok(Configuration { object, warnings })
}

/// Parses YAML, with a fast path for JSON, which most clients send.
fn parse(text: &[u8]) -> Result<(Value, Vec<String>), String> {
    if text.trim_ascii_start().first() == Some(&b'{')
        && let Ok(decoded) = strict::parse(text)
    {
        return Ok((decoded.object, decoded.strict_errors));
    }
    let (tree, strict_errors) =
        yaml::parse(text).map_err(|reason| format!("error converting YAML to JSON: {reason}"))?;
    match tree {
        Value::Object(_) => Ok((tree, strict_errors)),
        Value::Null => Ok((json!({}), strict_errors)),
        other => {
            let into = "into Go value of type map[string]interface {}";
            let reason = format!("json: cannot unmarshal {} {into}", strict::json_kind(&other));
            Err(format!("error unmarshaling JSON: while decoding JSON: {reason}"))
        }
    }
}

/// Decodes against the schema. Unknown fields are always an error, since no manager could own them.
fn typed(ty: TypeRef<'_>, tree: &Value) -> Result<Value, String> {
    let mut decoded = strict::decode_value(tree.clone(), ty).map_err(|e| e.to_string())?;
    let unknown: Vec<String> = decoded
        .strict_errors
        .iter()
        .filter_map(|c| c.strip_prefix("unknown field \"")?.strip_suffix('"'))
        .map(|path| format!(".{path}: field not declared in schema"))
        .collect();
    match unknown.as_slice() {
        [] => {}
        [one] => return Err(one.clone()),
        several => return Err(format!("errors:\n  {}", several.join("\n  "))),
    }
    restore_nulls(&mut decoded.object, tree);
    Ok(decoded.object)
}

/// Puts back the nulls that decoding has dropped or made zero. A manager that applies one clears the field and owns it.
fn restore_nulls(decoded: &mut Value, sent: &Value) {
    match (decoded, sent) {
        (decoded, Value::Null) => *decoded = Value::Null,
        (Value::Object(decoded), Value::Object(sent)) => {
            sent.iter().for_each(|(key, sent)| restore_nulls(decoded.entry(key).or_insert(Value::Null), sent));
        }
        (Value::Array(decoded), Value::Array(sent)) => {
            decoded.iter_mut().zip(sent).for_each(|(decoded, sent)| restore_nulls(decoded, sent));
        }
        _ => {}
    }
}
