//! The rules for writing custom resources, besides those of their schema.

use std::collections::BTreeSet;

use apimachinery::meta;
use serde_json::Value;

use super::Custom;
use crate::errors::FieldError;
use crate::strategy::tree::{remove, restore};
use crate::strategy::validation::STANDARD_FINALIZERS;
use crate::strategy::{Context, Strategy};

pub(crate) static WITHOUT_STATUS: Strategy = Strategy {
    tracks_generation: true,
    spec_changed: |new, old| differ_outside(&["metadata"], new, old),
    finalizers_need_domain: false,
    ..Strategy::BASE
};

/// Unlike that of a built-in kind, the status is absent rather than empty at first, and admission sees the one sent.
pub(crate) static WITH_STATUS: Strategy = Strategy {
    status_reset_metadata: Strategy::CLIENT_METADATA,
    spec_changed: |new, old| differ_outside(&["metadata", "status"], new, old),
    prepare_for_create: |_, object| {
        remove(object, "status");
        Ok(())
    },
    prepare_for_update: |_, sub, new, old| {
        if sub != Some("status") {
            restore(new, old, "status");
        }
        Ok(())
    },
    ..WITHOUT_STATUS
};

fn differ_outside(ignored: &[&str], new: &Value, old: &Value) -> bool {
    let [new, old] = [new, old]
        .map(|object| object.as_object().into_iter().flatten().filter(|(name, _)| !ignored.contains(&name.as_str())));
    !new.eq(old)
}

impl Custom {
    /// Validates everything but the metadata of a new object, or of an update of `old`.
    pub(crate) fn validate(
        &self,
        cx: &Context<'_>,
        sub: Option<&str>,
        new: &Value,
        old: Option<&Value>,
    ) -> Vec<FieldError> {
        let mut validation = match (sub, old) {
            (Some("status"), Some(old)) => self.schema().validate_status(new, old),
            _ => self.schema().validate(new, old),
        };
        if let Some(scale) = &self.version().scale {
            scale.validate(&mut validation.errors, sub, new);
        }
        validation.warnings.into_iter().chain(finalizer_warnings(new, old)).for_each(|text| cx.warn(text));
        validation.errors
    }
}

/// Warns of added finalizers that a built-in kind would refuse.
fn finalizer_warnings(new: &Value, old: Option<&Value>) -> impl Iterator<Item = String> {
    let known = BTreeSet::from_iter(old.map(meta::finalizers).unwrap_or_default());
    let mut added = BTreeSet::from_iter(meta::finalizers(new));
    added.retain(|name| !name.contains('/') && !STANDARD_FINALIZERS.contains(name) && !known.contains(name));
    added.into_iter().map(|name| {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental \
             conflicts with other finalizer writers"
        )
    })
}
