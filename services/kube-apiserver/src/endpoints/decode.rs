//! Decodes JSON, YAML and protobuf request bodies against the schema and applies `fieldValidation`.

use crate::context::Call;
use crate::transport::body::Request;
use crate::transport::negotiate::Content;
use crate::transport::{body, negotiate};
use api_resources::custom::Custom;
use api_resources::errors::{ApiError, FieldError};
use api_resources::patch::Patch;
use api_resources::protobuf;
use api_resources::resource::{Resource, Subresource};
use apimachinery::schema::{TypeRef, builtin};
use apimachinery::strict::{self, DecodeError, FieldValidation};
use apimachinery::{meta, yaml};
use serde_json::{Value, json};

/// Limit of [`count_items`]. An item of three bytes can take kilobytes in defaults, managed fields and errors.
const MAX_ITEMS: usize = 100_000;

#[derive(Debug)]
pub struct Decoded {
    /// The object, with apiVersion and kind filled in.
    pub object: Value,
    /// Texts for Warning headers.
    pub warnings: Vec<String>,
}

/// The kind that a body must have.
#[derive(Clone, Copy)]
pub struct Expected<'a> {
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    pub custom: Option<&'a Custom>,
}

impl<'a> Expected<'a> {
    pub const fn builtin(group: &'a str, version: &'a str, kind: &'a str) -> Self {
        Self { group, version, kind, custom: None }
    }

    pub fn of(res: &'a Resource) -> Self {
        Self { group: res.group(), version: res.version(), kind: res.kind(), custom: res.custom.as_ref() }
    }

    pub fn ty(self) -> Option<TypeRef<'a>> {
        match self.custom {
            Some(custom) => Some(custom.schema().ty()),
            None => builtin().kind(self.group, self.version, self.kind),
        }
    }

    /// Refuses an object of a built-in kind whose lists are too long, unless those of `old` were as long.
    pub fn check_items(self, object: &Value, old: Option<&Value>) -> Result<(), ApiError> {
        let is_exempt = self.custom.is_some() || self.kind == "CustomResourceDefinition";
        let items = if is_exempt { 0 } else { count_items("", object) };
        if items <= MAX_ITEMS || old.is_some_and(|old| items <= count_items("", old)) {
            return Ok(());
        }
        Err(ApiError::too_large(format!("the lists of the {} count as {items} items, limit is {MAX_ITEMS}", self.kind)))
    }

    /// Drops the nulls that a custom resource's schema does not allow, and sets its defaults.
    fn coerce(self, mut decoded: Decoded) -> Result<Decoded, FieldError> {
        let Some(custom) = self.custom else { return Ok(decoded) };
        custom.schema().coerce(&mut decoded.object);
        custom.schema().decoding_error(&decoded.object).map_or(Ok(decoded), Err)
    }
}

/// Counts the items of all lists in the value of a field, weighted by the work that they cause.
fn count_items(field: &str, value: &Value) -> usize {
    let price = |item: &Value| match field {
        "containers" | "initContainers" | "ephemeralContainers" => 40,
        _ if item.is_object() => 4,
        _ => 1,
    };
    match value {
        Value::Array(items) => items.iter().map(|item| price(item) + count_items("", item)).sum(),
        Value::Object(fields) => fields.iter().map(|(field, value)| count_items(field, value)).sum(),
        _ => 0,
    }
}

/// Decodes the request body as an object of a resource.
pub async fn resource_object(call: &Call, request: Request, res: &Resource) -> Result<Decoded, ApiError> {
    read(call, request, Expected::of(res), &[]).await
}

/// Decodes the request body as the given built-in kind.
pub async fn object(
    call: &Call,
    request: Request,
    group: &str,
    version: &str,
    kind: &str,
) -> Result<Decoded, ApiError> {
    read(call, request, Expected::builtin(group, version, kind), &[]).await
}

/// Decodes the request body as a subresource's kind, in any version that it accepts.
pub async fn subresource_object(
    call: &Call,
    request: Request,
    parent: &Resource,
    sub: &Subresource,
) -> Result<Decoded, ApiError> {
    let (group, version, kind) = sub.gvk(parent);
    read(call, request, Expected::builtin(group, version, kind), sub.legacy_versions).await
}

async fn read(
    call: &Call,
    request: Request,
    expected: Expected<'_>,
    legacy_versions: &[&str],
) -> Result<Decoded, ApiError> {
    let Expected { group, version, kind, custom } = expected;
    let content = negotiate::content(call.header(http::header::CONTENT_TYPE))?;
    if content == Content::Protobuf && custom.is_some() {
        return Err(ApiError::unsupported_media_type(&negotiate::RESPONSE_MEDIA_TYPES[..2]));
    }
    let validation = validation(call)?;
    let text = body::read(request.into_body()).await?;
    let mut decoded = match decode(&text, content, expected.ty()) {
        Ok(decoded) if content != Content::Json || !is_blank(&text) => decoded,
        Ok(_) => return Err(unrecognized(kind, &text, "unexpected end of JSON input")),
        Err(DecodeError::Syntax(reason)) if content == Content::Json => return Err(unrecognized(kind, &text, &reason)),
        Err(error) => return Err(cannot_be_handled(version, kind, &error.to_string())),
    };
    expected.check_items(&decoded.object, None)?;
    if let Some(record) = &call.audit {
        record.set_request_object(&decoded.object);
    }
    if legacy_versions.contains(&meta::api_version(&decoded.object))
        && let Some(object) = decoded.object.as_object_mut()
    {
        object.remove("apiVersion");
    }
    let reject = |reason: &str| cannot_be_handled(version, kind, reason);
    let decoded = finish(decoded, validation, group, version, kind, reject)?;
    expected.coerce(decoded).map_err(|error| reject(&error.to_string()))
}

/// Patches an object and checks the result the way a body is checked.
pub fn patched(
    call: &Call,
    patch: &Patch,
    object: &Value,
    expected: Expected<'_>,
) -> Result<(Value, Vec<String>), ApiError> {
    let Expected { group, version, kind, .. } = expected;
    let validation = validation(call)?;
    let tree = patch.apply(object)?;
    expected.check_items(&tree, Some(object))?;
    let Some(ty) = expected.ty() else { return Ok((tree, patch.strict_errors.clone())) };
    let decoded = strict::decode_value(tree, ty).map_err(|e| patch.refused(object, &e.to_string()))?;
    let strict_errors = patch.strict_errors.iter().chain(&decoded.strict_errors).cloned().collect();
    let decoded = strict::Decoded { strict_errors, ..decoded };
    let reject =
        |strict: &str| if expected.custom.is_some() { patch.refused(object, strict) } else { patch.invalid(strict) };
    let decoded = finish(decoded, validation, group, version, kind, reject)?;
    let Decoded { object, warnings } = expected.coerce(decoded).map_err(|error| reject(&error.to_string()))?;
    Ok((object, warnings))
}

/// Decodes DeleteOptions in any supported media type.
pub fn delete_options(text: &[u8], content_type: Option<&str>) -> Result<Value, ApiError> {
    let content = negotiate::content(content_type)?;
    if content == Content::Protobuf {
        return protobuf::delete_options(text).map_err(|e| ApiError::bad_request(e.to_string()));
    }
    let ty = builtin().of("v1", "DeleteOptions");
    decode(text, content, ty).map(|d| d.object).map_err(|e| ApiError::bad_request(e.to_string()))
}

/// Parses the `fieldValidation` parameter.
pub fn validation(call: &Call) -> Result<FieldValidation, ApiError> {
    let text = call.query.get("fieldValidation");
    FieldValidation::parse(text).ok_or_else(|| {
        let error = FieldError::not_supported("fieldValidation", text, &["", "Ignore", "Strict", "Warn"]);
        ApiError::invalid("meta.k8s.io", call.options(), "", &[error])
    })
}

fn decode(text: &[u8], content: Content, ty: Option<TypeRef<'_>>) -> Result<strict::Decoded, DecodeError> {
    if content != Content::Protobuf && is_blank(text) {
        return Ok(strict::Decoded { object: json!({}), strict_errors: Vec::new() });
    }
    if content == Content::Protobuf {
        let ty = ty.ok_or_else(|| DecodeError::Syntax("a body of this kind cannot be protobuf".into()))?;
        let tree = protobuf::decode(text, ty).map_err(|e| DecodeError::Syntax(e.to_string()))?;
        return strict::decode_value(tree, ty);
    }
    if content == Content::Json {
        return match ty {
            Some(ty) => strict::decode(text, ty),
            None => strict::parse(text),
        };
    }
    let (tree, mut strict_errors) =
        yaml::parse(text).map_err(|reason| DecodeError::Syntax(format!("error converting YAML to JSON: {reason}")))?;
    let decoded = match ty {
        Some(ty) => strict::decode_value(tree, ty)?,
        None => strict::Decoded { object: tree, strict_errors: Vec::new() },
    };
    strict_errors.extend(decoded.strict_errors);
    Ok(strict::Decoded { strict_errors, ..decoded })
}

fn is_blank(text: &[u8]) -> bool {
    text.iter().all(u8::is_ascii_whitespace)
}

/// Returns upstream's error for a body whose kind cannot be determined, which quotes the start of the body.
fn unrecognized(kind: &str, text: &[u8], reason: &str) -> ApiError {
    const SHOWN: usize = 30;
    let beginning = &text[..text.len().min(SHOWN)];
    // Text that looks like a JSON object is quoted verbatim, anything else as hex.
    let formatted = match text.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => String::from_utf8_lossy(beginning).into_owned(),
        Some(_) => format!("{:x}", bytes::Bytes::copy_from_slice(beginning)),
    };
    let summary = if text.len() > SHOWN { format!("{formatted} ...") } else { formatted };
    ApiError::bad_request(format!(
        "the object provided is unrecognized (must be of type {kind}): couldn't get version/kind; json parse error: \
         {reason} ({summary})"
    ))
}

fn cannot_be_handled(version: &str, kind: &str, reason: &str) -> ApiError {
    ApiError::bad_request(format!("{kind} in version {version:?} cannot be handled as a {kind}: {reason}"))
}

fn finish(
    decoded: strict::Decoded,
    validation: FieldValidation,
    group: &str,
    version: &str,
    kind: &str,
    reject: impl Fn(&str) -> ApiError,
) -> Result<Decoded, ApiError> {
    if validation == FieldValidation::Strict
        && let Some(error) = decoded.strict_error()
    {
        return Err(reject(&error));
    }
    let warnings = if validation == FieldValidation::Warn { decoded.strict_errors } else { Vec::new() };
    let mut object = decoded.object;
    if !object.is_object() {
        return Err(cannot_be_handled(version, kind, "the body is not an object"));
    }
    let api_version = if group.is_empty() { version.to_string() } else { format!("{group}/{version}") };
    let body_version = meta::api_version(&object);
    let body_kind = meta::kind(&object);
    if !body_version.is_empty() && body_version != api_version {
        let message = format!(
            "the API version in the data ({body_version}) does not match the expected API version ({api_version})"
        );
        return Err(ApiError::bad_request(message));
    }
    if !body_kind.is_empty() && body_kind != kind {
        return Err(ApiError::bad_request(format!("{body_kind} in version {version:?} cannot be handled as a {kind}")));
    }
    object["apiVersion"] = api_version.into();
    object["kind"] = kind.into();
    Ok(Decoded { object, warnings })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_selects_field_validation() {
        let text = br#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"dat":{}}"#;
        let run = |validation| {
            let decoded = decode(text, Content::Json, builtin().kind("", "v1", "ConfigMap")).expect("typed");
            finish(decoded, validation, "", "v1", "ConfigMap", |s| cannot_be_handled("v1", "ConfigMap", s))
                .map(|d| d.warnings)
                .map_err(|e| e.to_string())
        };
        assert_eq!(run(FieldValidation::Ignore), Ok(vec![]));
        assert_eq!(run(FieldValidation::Warn), Ok(vec!["unknown field \"dat\"".to_string()]));
        let refused = "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: unknown field \"dat\"";
        assert_eq!(run(FieldValidation::Strict), Err(refused.to_string()));
    }

    #[test]
    fn empty_fields_of_earlier_versions_are_no_change() {
        let pods = crate::testing::lookup("", "v1", "pods").expect("in the table");
        let spec = |more: Value| {
            let mut pod = json!({"spec": {"containers": [{"name": "c"}]}});
            pod["spec"].as_object_mut().expect("an object").extend(more.as_object().cloned().unwrap_or_default());
            pods.canonicalize(&mut pod);
            pod
        };
        let kept = json!({"nodeName": "", "hostNetwork": false, "volumes": [], "nodeSelector": {}});
        assert_eq!(spec(kept), spec(json!({})));
        assert_ne!(spec(json!({"runtimeClassName": ""})), spec(json!({})), "a pointer to an empty text");
    }

    #[test]
    fn truncated_body_is_reported() {
        for (text, expected) in [
            ("", "<empty>"),
            ("{", "{"),
            ("[1,", "5b312c"),
            ("{\"a\":\"0123456789012345678901234567890", "{\"a\":\"012345678901234567890123 ..."),
        ] {
            let message = unrecognized("ConfigMap", text.as_bytes(), "why").to_string();
            assert!(message.ends_with(&format!("why ({expected})")), "{message}");
        }
    }

    #[test]
    fn kind_must_match_request_path() {
        let check = |text: &[u8]| {
            let decoded = decode(text, Content::Yaml, None).expect("yaml");
            finish(decoded, FieldValidation::Ignore, "apps", "v1", "Deployment", |strict| ApiError::bad_request(strict))
                .map(|d| d.object)
        };
        assert_eq!(check(b"metadata: {name: a}").map(|o| o["apiVersion"].clone()), Ok(json!("apps/v1")));
        assert!(check(b"kind: Pod\napiVersion: v1").is_err());
        assert!(check(b"kind: ReplicaSet\napiVersion: apps/v1").is_err());
        assert!(check(b"[1]").is_err());
    }

    #[test]
    fn long_lists_are_refused_unless_they_were_stored() {
        let cases = [
            ("Pod", "containers", 2500, None),
            ("Pod", "containers", 2501, Some(413)),
            ("Pod", "volumes", 40_000, Some(413)),
            ("Ingress", "paths", 12_000, None),
            ("CustomResourceDefinition", "anyOf", 40_000, None),
        ];
        for (kind, field, count, code) in cases {
            let expected = Expected::builtin("", "v1", kind);
            let object = json!({field: vec![json!({}); count]});
            assert_eq!(expected.check_items(&object, None).err().map(|error| error.code()), code, "{field}");
            assert!(expected.check_items(&object, Some(&object)).is_ok());
        }
    }
}
