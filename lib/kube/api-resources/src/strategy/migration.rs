//! StorageVersionMigrations, whose status moves from Running to either Succeeded or Failed and then stays.

use serde_json::Value;

use super::device_claims::validate_conditions;
use super::hooks::Strategy;
use super::tree::{at, items, str_at};
use super::validation::{dns_1035_label, dns_subdomain, immutable, optional_format, validate_format};
use crate::errors::FieldError;

pub static STORAGE_VERSION_MIGRATION: Strategy = Strategy {
    has_status: true,
    status_reset_metadata: Strategy::CLIENT_METADATA,
    validate: |errors, migration| {
        let field = |name| str_at(migration, &["spec", "resource", name]);
        match field("resource") {
            "" => errors.push(FieldError::required("spec.resource.resource", "resource is required")),
            resource => validate_format(errors, "spec.resource.resource", resource, dns_1035_label),
        }
        optional_format(errors, "spec.resource.group", field("group"), dns_subdomain);
    },
    validate_update: |errors, sub, new, old| match sub {
        None => immutable(errors, "spec", at(new, &["spec"]), at(old, &["spec"])),
        Some(_) => validate_status(errors, &new["status"], &old["status"]),
    },
    ..Strategy::BASE
};

fn validate_status(errors: &mut Vec<FieldError>, new: &Value, old: &Value) {
    let version = str_at(new, &["resourceVersion"]);
    let before = str_at(old, &["resourceVersion"]);
    if !version.is_empty() && version.parse::<u64>().is_err() {
        let detail = format!("resource version is not well formed: {version}");
        errors.push(FieldError::invalid("status.resourceVersion", version, detail));
    }
    let conditions = items(new, &["conditions"]);
    validate_conditions(errors, "status.conditions", conditions);
    if !before.is_empty() && version != before {
        errors.push(FieldError::invalid("status.resourceVersion", version, "resourceVersion cannot be updated"));
    }
    let state = |status| {
        let is_true = |kind| items(status, &["conditions"]).iter().any(|c| c["type"] == kind && c["status"] == "True");
        ["Running", "Succeeded", "Failed"].map(is_true)
    };
    let [running, succeeded, failed] = state(new);
    let [_, had_succeeded, had_failed] = state(old);
    for (is_wrong, detail) in [
        (succeeded && failed, "Both success and failed conditions cannot be true at the same time"),
        (succeeded && running, "Running condition cannot be true when success condition is true"),
        (failed && running, "Running condition cannot be true when failed condition is true"),
        (had_succeeded && !succeeded, "Success condition cannot be set to false once it is true"),
        (had_failed && !failed, "Failed condition cannot be set to false once it is true"),
    ] {
        if is_wrong {
            errors.push(FieldError::invalid("status.conditions", conditions.to_vec(), detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::registry::Registry;
    use apimachinery::schema::{Shape, TypeRef, builtin};
    use serde_json::json;

    #[test]
    fn a_migration_names_no_version_and_keeps_no_continue_token() {
        let registry = Registry::builtin();
        let resource = registry.lookup("storagemigration.k8s.io", "v1", "storageversionmigrations").expect("served");
        let of = |ty: TypeRef<'static>, name| match ty.field(name).map(|field| field.shape()) {
            Some(Shape::Struct(ty)) => ty,
            _ => panic!("no {name}"),
        };
        let spec = of(builtin().kind(resource.group(), "v1", resource.kind()).expect("a type"), "spec");
        let target = of(spec, "resource");
        assert!(spec.field("continueToken").is_none() && target.field("version").is_none());
        let migration =
            json!({"metadata": {"name": "m"}, "spec": {"resource": {"group": "apps", "resource": "deployments"}}});
        assert!(resource.strategy.validate_create(&migration).is_empty());
    }
}
