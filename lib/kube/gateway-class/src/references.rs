//! Finds the Secrets and ConfigMaps that an Ingress refers to. The API server lets the gateway read only those.

use apimachinery::{meta, tree};
use serde_json::Value;

/// The prefix of ingress-nginx's annotations.
pub const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// A type of object that an Ingress can refer to. Service account tokens and image pull secrets have other Secret
/// types, so the gateway cannot read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Referent {
    TlsSecret,
    OpaqueSecret,
    ConfigMap,
}

impl Referent {
    /// Determines which type of object an API request asks for. `secret_type` is the Secret `type` that the request's
    /// field selector requires, if any.
    pub fn of(resource: &str, secret_type: Option<&str>) -> Option<Referent> {
        match resource {
            "secrets" => [Self::TlsSecret, Self::OpaqueSecret].into_iter().find(|r| r.secret_type() == secret_type),
            "configmaps" => Some(Self::ConfigMap),
            _ => None,
        }
    }

    pub fn secret_type(self) -> Option<&'static str> {
        match self {
            Self::TlsSecret => Some("kubernetes.io/tls"),
            Self::OpaqueSecret => Some("Opaque"),
            Self::ConfigMap => None,
        }
    }

    /// Returns whether an Ingress refers to the object of this type that is called `name` in the Ingress's own
    /// namespace.
    pub fn is_named_by(self, ingress: &Value, name: &str) -> bool {
        let annotations: &[&str] = match self {
            Self::TlsSecret => &["proxy-ssl-secret"],
            Self::OpaqueSecret => &["auth-secret", "proxy-ssl-secret"],
            Self::ConfigMap => &["auth-proxy-set-headers", "custom-headers"],
        };
        let mut values =
            annotations.iter().filter_map(|key| meta::annotation(ingress, &format!("{NGINX_PREFIX}{key}")));
        let is_in_spec_tls = tree::items(ingress, &["spec", "tls"]).iter().any(|tls| tls["secretName"] == name);
        (self == Self::TlsSecret && is_in_spec_tls) || values.any(|value| local_name(ingress, value) == Some(name))
    }
}

/// Returns the name from a reference of the form `NAME` or `NAMESPACE/NAME`. Returns `None` if the reference points to
/// a namespace other than the Ingress's.
pub fn local_name<'a>(ingress: &Value, reference: &'a str) -> Option<&'a str> {
    let (namespace, name) = meta::split_key(reference.trim());
    if namespace.is_empty() || namespace == meta::namespace(ingress) { Some(name) } else { None }
}
