//! The parameters of a policy: the objects of its `paramKind` that a binding's `paramRef` selects.

use crate::context::Context;
use crate::storage::keys;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::selector::LabelSelector;
use apimachinery::tree::{at, str_at};
use serde_json::Value;
use std::sync::Arc;

/// A reason why a policy cannot be evaluated.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("failed to configure policy: {0}")]
    Policy(ApiError),
    #[error(
        "failed to configure policy: failed to find resource referenced by paramKind: '{}/{}, Kind={}'",
        .0.group, .0.version, .0.kind
    )]
    UnknownKind(ParamKind),
    #[error("failed to configure binding: {0}")]
    Binding(ApiError),
    #[error("failed to configure binding: failed to convert object version: {0}")]
    Conversion(ApiError),
    #[error(
        "failed to configure binding: cannot use namespaced paramRef in policy binding that matches cluster-scoped \
         resources"
    )]
    NoNamespace,
    #[error("failed to configure binding: paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    ClusterScoped,
    #[error("failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
}

impl ConfigError {
    /// Tells whether the error is the same with every binding, so that its message names none.
    pub fn is_of_policy(&self) -> bool {
        matches!(self, ConfigError::Policy(_) | ConfigError::UnknownKind(_))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParamKind {
    pub group: String,
    pub version: String,
    pub kind: String,
}

impl ParamKind {
    pub fn of(policy: &Value) -> Option<Self> {
        let kind = at(policy, &["spec", "paramKind"])?;
        let api_version = str_at(kind, &["apiVersion"]);
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        Some(Self { group: group.to_owned(), version: version.to_owned(), kind: str_at(kind, &["kind"]).to_owned() })
    }

    /// Finds the resource of this kind among those that are served now.
    pub fn resolve(&self, cx: &Context<'_>) -> Option<Arc<Resource>> {
        let is_it = |res: &&Arc<Resource>| {
            res.kind() == self.kind && res.group() == self.group && res.version() == self.version && !res.is_virtual()
        };
        cx.state.storage.registry().resources().iter().find(is_it).cloned()
    }
}

pub struct ParamRef {
    /// Empty for the namespace of the request.
    namespace: String,
    /// Empty if the selector applies.
    name: String,
    selector: LabelSelector,
    /// The `parameterNotFoundAction` is `Deny`.
    is_required: bool,
}

impl ParamRef {
    pub fn parse(reference: &Value) -> Self {
        Self {
            namespace: str_at(reference, &["namespace"]).to_owned(),
            name: str_at(reference, &["name"]).to_owned(),
            selector: LabelSelector::from_object(&reference["selector"]).unwrap_or_else(|_| LabelSelector::nothing()),
            is_required: reference["parameterNotFoundAction"] == "Deny",
        }
    }

    /// Reads the parameters for a request in `namespace`, with all changes that this server has answered.
    pub async fn collect(&self, cx: &Context<'_>, res: &Resource, namespace: &str) -> Result<Vec<Value>, ConfigError> {
        let namespace = match (res.namespaced, self.namespace.as_str(), namespace) {
            (true, "", "") => return Err(ConfigError::NoNamespace),
            (true, "", namespace) | (true, namespace, _) => namespace,
            (false, "", _) => "",
            (false, ..) => return Err(ConfigError::ClusterScoped),
        };
        let cache = cx.state.storage.cache_with_own_writes(res).await.map_err(ConfigError::Binding)?;
        let key = keys::relative(res, namespace, &self.name);
        let params: Vec<Value> = if self.name.is_empty() {
            let all = cache.snapshot(&key).0;
            all.iter().filter(|param| param.labels.are_selected_by(&self.selector)).map(|it| it.object()).collect()
        } else {
            cache.get(&key).iter().map(|param| param.object()).collect()
        };
        if params.is_empty() && self.is_required { Err(ConfigError::NotFound) } else { Ok(params) }
    }
}
