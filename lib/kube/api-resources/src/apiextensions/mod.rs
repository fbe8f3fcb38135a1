//! The strategy of CustomResourceDefinitions. It lives apart from the others because it needs `structural`, which needs
//! the validation that they share.
//!
//! Errors name the fields of upstream's internal type, such as `spec.validation` and `webhookClientConfig`.

mod versions;

use apimachinery::meta;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::custom::status;
use crate::errors::FieldError;
use crate::strategy::Strategy;
use crate::strategy::extension::{validate_client_config, validate_review_versions};
use crate::strategy::tree::{at, bool_at, default, each, has, items, object, set, str_at, within};
use crate::strategy::validation::{dns_1035_label, dns_subdomain, immutable, required, required_one_of};
use crate::structural::check;

const APPROVAL: &str = "api-approved.kubernetes.io";

pub static CUSTOM_RESOURCE_DEFINITION: Strategy = Strategy {
    status_reset_metadata: &[],
    finalizers_need_domain: false,
    deletion_finalizer: Some(status::FINALIZER),
    mark_deleted: status::mark_deleted,
    defaults: set_defaults,
    prepare_for_update: |_, sub, new, _| {
        if sub.is_none() {
            record_storage_version(new);
        }
        Ok(())
    },
    validate_create: |errors, new| validate(errors, new, None),
    validate_update: |errors, sub, new, old| match sub {
        None => validate(errors, new, Some(old)),
        Some(_) => validate_names(errors, "status.acceptedNames", &new["status"]["acceptedNames"]),
    },
    ..Strategy::SPEC_STATUS
};

fn set_defaults(definition: &mut Value) {
    let spec = object(definition, "spec");
    let names = object(spec, "names");
    let kind = str_at(names, &["kind"]).to_owned();
    if !kind.is_empty() {
        default(names, "singular", kind.to_lowercase());
        default(names, "listKind", format!("{kind}List"));
    }
    default(spec, "conversion", json!({"strategy": "None"}));
    within(object(spec, "conversion"), "webhook", |webhook| {
        within(webhook, "clientConfig", |config| within(config, "service", |service| default(service, "port", 443)));
    });
    each(spec, "versions", |version| {
        within(version, "schema", |schema| within(schema, "openAPIV3Schema", check::canonicalize))
    });
    let status = object(definition, "status");
    default(status, "conditions", json!([]));
    default(status, "acceptedNames", json!({"plural": "", "kind": ""}));
    if items(status, &["storedVersions"]).is_empty() {
        record_storage_version(definition);
    }
}

fn record_storage_version(definition: &mut Value) {
    let mut stored = items(definition, &["status", "storedVersions"]).to_vec();
    let current = items(definition, &["spec", "versions"]).iter().find(|version| bool_at(version, &["storage"]));
    let name = current.map(|version| Value::from(str_at(version, &["name"])));
    stored.extend(name.filter(|name| !stored.contains(name)));
    set(object(definition, "status"), "storedVersions", stored);
}

fn validate(errors: &mut Vec<FieldError>, new: &Value, old: Option<&Value>) {
    let spec = &new["spec"];
    let group = str_at(spec, &["group"]);
    let name = meta::name(new);
    if old.is_none() && !name.is_empty() && name != format!("{}.{group}", str_at(spec, &["names", "plural"])) {
        errors.push(FieldError::invalid("metadata.name", name, "must be spec.names.plural+\".\"+spec.group"));
    }
    match dns_subdomain(group).join(",") {
        _ if group.is_empty() => errors.push(FieldError::required("spec.group", "")),
        problems if !problems.is_empty() => errors.push(FieldError::invalid("spec.group", group, problems)),
        _ if group.contains('.') => {}
        _ => errors.push(FieldError::invalid("spec.group", group, "should be a domain with at least one dot")),
    }
    required_one_of(errors, "spec.scope", str_at(spec, &["scope"]), &["Cluster", "Namespaced"]);
    let versions = versions::Versions::new(spec, old.map(|old| &old["spec"]));
    versions.validate_each(errors);
    for field in ["plural", "singular", "kind", "listKind"] {
        required(errors, &format!("spec.names.{field}"), str_at(spec, &["names", field]));
    }
    validate_names(errors, "spec.names", &spec["names"]);
    versions.validate_common(errors);
    validate_conversion(errors, spec, old);
    if let Some(old) = old {
        let frozen: [&[&str]; 4] = [&["scope"], &["names", "kind"], &["group"], &["names", "plural"]];
        // Scope and kind only matter once objects can be stored.
        for path in &frozen[if is_established(old) { 0 } else { 2 }..] {
            immutable(errors, &format!("spec.{}", path.join(".")), at(spec, path), at(&old["spec"], path));
        }
    }
    validate_stored_versions(errors, new);
    if old.is_none_or(|old| {
        approval_error(old).map(|error| error.reason) != approval_error(new).map(|error| error.reason)
    }) {
        errors.extend(approval_error(new));
    }
    if bool_at(spec, &["preserveUnknownFields"])
        && old.is_none_or(|old| !bool_at(old, &["spec", "preserveUnknownFields"]))
    {
        let detail =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(FieldError::invalid("spec.preserveUnknownFields", true, detail));
    }
}

fn is_established(definition: &Value) -> bool {
    let conditions = items(definition, &["status", "conditions"]);
    conditions.iter().any(|condition| condition["type"] == "Established" && condition["status"] == "True")
}

/// Reports all the ways in which a name is not a DNS label as one error.
fn validate_label(errors: &mut Vec<FieldError>, path: &str, name: &str) {
    let problems = dns_1035_label(name);
    if !problems.is_empty() {
        errors.push(FieldError::invalid(path, name, problems.join(",")));
    }
}

fn validate_names(errors: &mut Vec<FieldError>, path: &str, names: &Value) {
    let present = |fields: [&'static str; 2]| {
        fields
            .into_iter()
            .map(|field| (format!("{path}.{field}"), str_at(names, &[field])))
            .filter(|(_, name)| !name.is_empty())
    };
    let validate_list = |errors: &mut Vec<FieldError>, field: &str| {
        for (index, name) in items(names, &[field]).iter().enumerate() {
            validate_label(errors, &format!("{path}.{field}[{index}]"), str_at(name, &[]));
        }
    };
    present(["plural", "singular"]).for_each(|(path, name)| validate_label(errors, &path, name));
    for (path, name) in present(["kind", "listKind"]) {
        let problems = dns_1035_label(&name.to_lowercase()).join(",");
        if !problems.is_empty() {
            errors.push(FieldError::invalid(
                path,
                name,
                format!("may have mixed case, but should otherwise match: {problems}"),
            ));
        }
    }
    validate_list(errors, "shortNames");
    let kind = str_at(names, &["kind"]);
    if !kind.is_empty() && names["listKind"] == kind {
        errors.push(FieldError::invalid(format!("{path}.listKind"), kind, "kind and listKind may not be the same"));
    }
    validate_list(errors, "categories");
}

fn validate_conversion(errors: &mut Vec<FieldError>, spec: &Value, old: Option<&Value>) {
    const CONFIG: &str = "spec.conversion.webhookClientConfig";
    const VERSIONS: &str = "spec.conversion.conversionReviewVersions";
    let strategy = str_at(spec, &["conversion", "strategy"]);
    let webhook = &spec["conversion"]["webhook"];
    if strategy != "None" && bool_at(spec, &["preserveUnknownFields"]) {
        let detail = "must be None if spec.preserveUnknownFields is true";
        errors.push(FieldError::invalid("spec.conversion.strategy", strategy, detail));
    }
    required_one_of(errors, "spec.conversion.strategy", strategy, &["None", "Webhook"]);
    let review_versions = items(webhook, &["conversionReviewVersions"]);
    if strategy != "Webhook" {
        let fields = [(CONFIG, has(webhook, "clientConfig")), (VERSIONS, !review_versions.is_empty())];
        for (path, _) in fields.into_iter().filter(|(_, is_set)| *is_set) {
            errors.push(FieldError::forbidden(path, "should not be set when strategy is not set to Webhook"));
        }
        return;
    }
    match at(webhook, &["clientConfig"]) {
        Some(config) => validate_client_config(errors, CONFIG, config),
        None => errors.push(FieldError::required(CONFIG, "required when strategy is set to Webhook")),
    }
    // Installers create a definition with a placeholder, and inject the bundle later.
    if old.is_some_and(|old| is_established(old) && invalid_bundle(&old["spec"]).is_none())
        && let Some(bundle) = invalid_bundle(spec)
    {
        let detail = "unable to load root certificates: unable to parse bytes as PEM block";
        errors.push(FieldError::invalid(format!("{CONFIG}.caBundle"), bundle, detail));
    }
    if review_versions.is_empty() {
        errors.push(FieldError::required(VERSIONS, ""));
    } else {
        validate_review_versions(errors, VERSIONS, review_versions);
    }
}

/// Returns the CA bundle of the conversion webhook if it holds no certificate.
fn invalid_bundle(spec: &Value) -> Option<&str> {
    let bundle = str_at(spec, &["conversion", "webhook", "clientConfig", "caBundle"]);
    let pem = STANDARD.decode(bundle).unwrap_or_default();
    let valid = pki::Roots::from_pem(&pem).is_ok();
    (!bundle.is_empty() && !valid).then_some(bundle)
}

fn validate_stored_versions(errors: &mut Vec<FieldError>, definition: &Value) {
    const PATH: &str = "status.storedVersions";
    let stored = items(definition, &["status", "storedVersions"]);
    let versions = items(definition, &["spec", "versions"]);
    if stored.is_empty() {
        errors.push(FieldError::invalid(PATH, Value::Null, "must have at least one stored version"));
        return;
    }
    for version in
        versions.iter().filter(|version| bool_at(version, &["storage"]) && !stored.contains(&version["name"]))
    {
        let detail = format!("must have the storage version {}", str_at(version, &["name"]));
        errors.push(FieldError::invalid(PATH, stored.to_vec(), detail));
    }
    for (index, name) in stored.iter().map(|name| str_at(name, &[])).enumerate() {
        if versions.iter().all(|version| str_at(version, &["name"]) != name) {
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions \
                 until a storage migration ensures no data remains persisted in {name} and removes {name} from \
                 status.storedVersions"
            );
            errors.push(FieldError::invalid(format!("{PATH}[{index}]"), name, detail));
        }
    }
}

/// Requires that a definition in a group of the Kubernetes project tells where it was approved (KEP-2337).
fn approval_error(definition: &Value) -> Option<FieldError> {
    const SEE: &str = "see https://github.com/kubernetes/enhancements/pull/1111";
    let group = format!(".{}", str_at(definition, &["spec", "group"]));
    if !group.ends_with(".k8s.io") && !group.ends_with(".kubernetes.io") {
        return None;
    }
    let path = format!("metadata.annotations[{APPROVAL}]");
    let demand = format!("protected groups must have approval annotation {APPROVAL:?}");
    let is_url = |text: &str| {
        text.split_once("://").is_some_and(|(scheme, rest)| {
            !scheme.is_empty() && !scheme.contains(' ') && !rest.is_empty() && !rest.starts_with('/')
        })
    };
    match meta::annotation(definition, APPROVAL).unwrap_or_default() {
        "" => Some(FieldError::required(path, format!("{demand}, {SEE}"))),
        text if text.starts_with("unapproved") || is_url(text) => None,
        text => {
            let detail = format!("{demand} with either a URL or a reason starting with \"unapproved\", {SEE}");
            Some(FieldError::invalid(path, text, detail))
        }
    }
}
