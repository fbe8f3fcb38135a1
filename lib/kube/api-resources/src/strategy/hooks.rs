//! The hooks through which a kind customizes create, update and delete, and the common logic around them.

use std::collections::{BTreeMap, HashSet};

use apimachinery::meta;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::tree::{has, int_at, restore, same, set};
use super::validation::{self, Rule, dns_subdomain};
use crate::errors::{ApiError, FieldError};

/// Warnings that are collected for one response. More would not fit into its headers.
const WARNINGS_MAX: usize = 1024;

/// Field selector labels with their values for one object.
pub type Fields = Vec<(&'static str, String)>;

/// The authenticated user who sent a request.
pub struct User<'a> {
    pub name: &'a str,
    pub uid: &'a str,
    pub groups: &'a [String],
    pub extra: &'a BTreeMap<String, Vec<String>>,
}

/// The parts of a request that a strategy may use.
pub struct Context<'a> {
    pub user: User<'a>,
    /// Request time, in RFC 3339 with second precision.
    pub now: &'a str,
    /// Texts for the response's Warning headers.
    pub warnings: &'a Mutex<Vec<String>>,
}

impl Context<'_> {
    /// Adds a warning to the response unless it is a duplicate, or there are too many.
    pub fn warn(&self, text: String) {
        let mut warnings = self.warnings.lock();
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&text) {
            warnings.push(text);
        }
    }
}

/// Default propagation policy for the dependents of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GarbageCollectionPolicy {
    DeleteDependents,
    OrphanDependents,
    /// The kind is not garbage collected, and the client's policy is ignored.
    Unsupported,
}

/// The create, update and delete rules of one kind. Start from [`Strategy::BASE`] or [`Strategy::SPEC_STATUS`].
///
/// Update hooks receive the subresource, the new object and the old object, in that order. Where a method has the name
/// of a hook, call the method: it adds the steps that all kinds share.
pub struct Strategy {
    pub validate_name: Rule,
    /// The kind has a status that only the status subresource can write.
    pub has_status: bool,
    /// Metadata fields that a status update cannot change.
    pub status_reset_metadata: &'static [&'static str],
    /// metadata.generation starts at 1 and counts spec changes. Otherwise it keeps the value it was created with.
    pub tracks_generation: bool,
    /// Decides whether an update increments the generation.
    pub spec_changed: fn(&Value, &Value) -> bool,
    /// Changed annotations also increment the generation, except through a subresource.
    pub annotations_bump_generation: bool,
    /// Sets the defaults that the schema does not declare. Must be idempotent.
    pub defaults: fn(&mut Value),
    pub prepare_for_create: fn(&Context<'_>, &mut Value) -> Result<(), ApiError>,
    pub prepare_for_update: fn(&Context<'_>, Option<&str>, &mut Value, &Value) -> Result<(), ApiError>,
    /// Validates everything but metadata, on create and on updates of the main resource.
    pub validate: fn(&mut Vec<FieldError>, &Value),
    pub validate_create: fn(&mut Vec<FieldError>, &Value),
    pub validate_update: fn(&mut Vec<FieldError>, Option<&str>, &Value, &Value),
    /// Returns every supported field selector label besides name and namespace, with an empty value if it is unset.
    pub selectable_fields: fn(&Value) -> Fields,
    /// Maps the requested grace period to the effective one, in seconds. `None` deletes the object as soon as it has no
    /// finalizers.
    pub check_graceful_delete: fn(&Value, Option<i64>) -> Option<i64>,
    /// Finalizers other than the standard ones must have the form `domain/name`.
    pub finalizers_need_domain: bool,
    /// A finalizer that the first delete adds.
    pub deletion_finalizer: Option<&'static str>,
    /// Runs when a delete sets deletionTimestamp instead of removing the object.
    pub mark_deleted: fn(&mut Value),
    pub garbage_collection_policy: GarbageCollectionPolicy,
    /// Returns `None` if the served version is the storage version.
    pub convert_to_storage: fn(&Value) -> Option<Value>,
    /// Sets the defaults of the storage version after a conversion.
    pub storage_defaults: fn(&mut Value),
    pub convert_from_storage: fn(&mut Value),
}

impl Strategy {
    /// A kind with DNS subdomain names and no status, defaults or validation of its own.
    pub const BASE: Self = Self {
        validate_name: dns_subdomain,
        has_status: false,
        status_reset_metadata: &["ownerReferences"],
        tracks_generation: false,
        spec_changed: desired_state_changed,
        annotations_bump_generation: false,
        defaults: |_| {},
        prepare_for_create: |_, _| Ok(()),
        prepare_for_update: |_, _, _, _| Ok(()),
        validate: |_, _| {},
        validate_create: |_, _| {},
        validate_update: |_, _, _, _| {},
        selectable_fields: |_| Vec::new(),
        check_graceful_delete: |_, _| None,
        finalizers_need_domain: true,
        deletion_finalizer: None,
        mark_deleted: |_| {},
        garbage_collection_policy: GarbageCollectionPolicy::DeleteDependents,
        convert_to_storage: |_| None,
        storage_defaults: |_| {},
        convert_from_storage: |_| {},
    };

    /// A kind with a status subresource and a generation.
    pub const SPEC_STATUS: Self = Self { has_status: true, tracks_generation: true, ..Self::BASE };

    /// All metadata fields that a client may change.
    pub(crate) const CLIENT_METADATA: &'static [&'static str] =
        &["labels", "annotations", "finalizers", "ownerReferences"];

    /// Discards the status sent with a new object. Runs before defaulting, which sets the initial status.
    pub fn reset_status(&self, obj: &mut Value) {
        if self.has_status {
            set(obj, "status", json!({}));
        }
    }

    /// Sets the server-owned fields of a new object, after defaulting and mutating admission.
    ///
    /// # Errors
    /// Only those of the kind's own hook, of which none fails at present. Invalid fields are left to validation.
    pub fn prepare_for_create(&self, cx: &Context<'_>, obj: &mut Value) -> Result<(), ApiError> {
        if self.tracks_generation {
            set(&mut obj["metadata"], "generation", 1);
        }
        (self.prepare_for_create)(cx, obj)
    }

    /// Restores from `old` the fields that this update may not change, and advances the generation.
    ///
    /// # Errors
    /// Only those of the kind's own hook, of which none fails at present. A change to a restored field is dropped.
    pub fn prepare_for_update(
        &self,
        cx: &Context<'_>,
        sub: Option<&str>,
        new: &mut Value,
        old: &Value,
    ) -> Result<(), ApiError> {
        match sub {
            None if self.has_status => restore(new, old, "status"),
            Some("status") => isolate_status(new, old, self.status_reset_metadata),
            _ => {}
        }
        // The restored fields have not been defaulted by this request.
        (self.defaults)(new);
        (self.prepare_for_update)(cx, sub, new, old)?;
        if self.tracks_generation {
            let generation = int_at(old, &["metadata", "generation"]).unwrap_or(1);
            let annotated =
                self.annotations_bump_generation && sub.is_none() && meta::annotations(new) != meta::annotations(old);
            let step = i64::from(annotated || (self.spec_changed)(new, old));
            set(&mut new["metadata"], "generation", generation + step);
        }
        Ok(())
    }

    /// Validates a new object, including its metadata.
    pub fn validate_create(&self, obj: &Value) -> Vec<FieldError> {
        let mut errors = validation::validate_metadata(obj, self.validate_name);
        if self.finalizers_need_domain {
            validation::validate_finalizer_domains(&mut errors, obj);
        }
        (self.validate)(&mut errors, obj);
        (self.validate_create)(&mut errors, obj);
        errors
    }

    /// Validates an update, including the changes to metadata. An error that [ratchets](FieldError::ratchets) does not
    /// count if `old` has it too, in any place.
    pub fn validate_update(&self, sub: Option<&str>, new: &Value, old: &Value) -> Vec<FieldError> {
        fn identity(error: &FieldError) -> (&str, Option<&str>) {
            (&error.detail, error.value.as_ref().and_then(Value::as_str))
        }
        let mut errors = self.update_errors(sub, new, old);
        if errors.iter().any(|error| error.ratchets) {
            let before = self.update_errors(sub, old, old);
            let before: HashSet<_> = before.iter().filter(|error| error.ratchets).map(identity).collect();
            errors.retain(|error| !error.ratchets || !before.contains(&identity(error)));
        }
        errors
    }

    fn update_errors(&self, sub: Option<&str>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = validation::validate_metadata_update(new, old);
        if self.finalizers_need_domain {
            validation::validate_finalizer_domains(&mut errors, new);
        }
        if sub.is_none() {
            (self.validate)(&mut errors, new);
        }
        (self.validate_update)(&mut errors, sub, new, old);
        errors
    }

    /// Converts to the storage version and defaults the result. Returns `None` if the object is stored as it is served.
    pub fn stored_form(&self, obj: &Value) -> Option<Value> {
        let mut stored = (self.convert_to_storage)(obj)?;
        (self.storage_defaults)(&mut stored);
        Some(stored)
    }
}

/// Restores everything outside status and metadata, and the given metadata fields.
fn isolate_status(new: &mut Value, old: &Value, metadata: &[&str]) {
    let fields: Vec<String> =
        old.as_object().into_iter().chain(new.as_object()).flatten().map(|(k, _)| k.clone()).collect();
    for field in fields {
        if field != "status" && field != "metadata" {
            restore(new, old, &field);
        }
    }
    for field in metadata {
        restore(&mut new["metadata"], &old["metadata"], field);
    }
}

/// Restores the status and [`Strategy::CLIENT_METADATA`]. For subresources that write part of the spec: permission to
/// resize a pod, for example, does not extend to its status or labels.
pub fn restore_all_but_spec(new: &mut Value, old: &Value) {
    restore(new, old, "status");
    for field in Strategy::CLIENT_METADATA {
        restore(&mut new["metadata"], &old["metadata"], field);
    }
}

/// Returns whether a field outside metadata and status changed, or deletion was requested.
pub fn desired_state_changed(new: &Value, old: &Value) -> bool {
    let keys = new.as_object().into_iter().chain(old.as_object()).flatten().map(|(k, _)| k);
    let mut spec = keys.filter(|k| !matches!(k.as_str(), "metadata" | "status" | "apiVersion" | "kind"));
    spec.any(|k| !same(new.get(k), old.get(k)))
        || has(&new["metadata"], "deletionTimestamp") != has(&old["metadata"], "deletionTimestamp")
}
