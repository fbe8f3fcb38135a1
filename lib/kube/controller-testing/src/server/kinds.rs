//! The rules of each resource, taken from the real API server's registry or from a CustomResourceDefinition.

use std::sync::{Arc, LazyLock};

use api_resources::registry::Registry;
use api_resources::structural::Structural;
use apimachinery::{meta, tree};
use serde_json::Value;

use super::ApiError;

static BUILT_IN: LazyLock<Registry> = LazyLock::new(Registry::builtin);

pub(super) struct Kind {
    pub api_version: String,
    pub kind: String,
    /// True if the kind has the subresource `status`, which is then the only way to write the status.
    pub has_status: bool,
    pub tracks_generation: bool,
    rules: Rules,
}

enum Rules {
    BuiltIn(Arc<api_resources::resource::Resource>),
    Custom(Box<Structural>),
}

impl Kind {
    pub fn built_in(group: &str, version: &str, plural: &str) -> Option<Kind> {
        let resource = BUILT_IN.lookup(group, version, plural)?;
        Some(Kind {
            api_version: resource.api_version(),
            kind: resource.kind().to_owned(),
            has_status: resource.strategy.has_status,
            tracks_generation: resource.strategy.tracks_generation,
            rules: Rules::BuiltIn(Arc::clone(resource)),
        })
    }

    /// Reads the first version of a CustomResourceDefinition.
    pub fn custom(definition: &Value) -> Kind {
        let spec = &definition["spec"];
        let version = &spec["versions"][0];
        Kind {
            api_version: format!("{}/{}", tree::str_at(spec, &["group"]), tree::str_at(version, &["name"])),
            kind: tree::str_at(spec, &["names", "kind"]).to_owned(),
            has_status: version["subresources"]["status"].is_object(),
            tracks_generation: true,
            rules: Rules::Custom(Box::new(Structural::new(&version["schema"]["openAPIV3Schema"]))),
        }
    }

    /// Sets the type and the defaults of an object that is about to be stored. A custom resource is also pruned and
    /// validated.
    pub fn admit(&self, new: &mut Value, old: Option<&Value>) -> Result<(), ApiError> {
        new["apiVersion"] = self.api_version.as_str().into();
        new["kind"] = self.kind.as_str().into();
        match &self.rules {
            Rules::BuiltIn(resource) => {
                *new = without_nulls(new);
                resource.set_defaults(new);
                resource.canonicalize(new);
            }
            Rules::Custom(schema) => {
                schema.coerce(new);
                if let Some(error) = schema.validate(new, old).errors.first() {
                    return Err(ApiError::invalid(format!("{} {} is invalid: {error}", self.kind, meta::name(new))));
                }
            }
        }
        Ok(())
    }

    pub fn strategic_merge(&self, object: Value, patch: Value) -> Result<Value, ApiError> {
        if let Rules::BuiltIn(resource) = &self.rules
            && let Some(schema) = resource.schema()
        {
            return apimachinery::patch::strategic(schema, object, patch).map_err(ApiError::invalid);
        }
        Err(ApiError::new(415, "UnsupportedMediaType", "custom resources take no strategic merge patch"))
    }
}

/// The real API server drops null fields when it decodes an object of a built-in kind.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let present = fields.iter().filter(|(_, value)| !value.is_null());
            present.map(|(name, value)| (name.clone(), without_nulls(value))).collect()
        }
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        other => other.clone(),
    }
}
