//! The names of the gateway's classes, and the rule by which an Ingress belongs to them.
//!
//! `gateway` serves such an Ingress, and `kube-apiserver` lets it read the Secrets that one refers to, so the two must
//! agree. Must never do I/O.

use apimachinery::meta;
use serde_json::Value;

/// The API group of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
/// The name of our IngressClass, and of the GatewayClass that we create.
pub const CLASS: &str = "corten";
/// The controller that our classes name.
pub const CONTROLLER: &str = "corten.dev/gateway";

/// Tells whether an Ingress has the class [`CLASS`], or one among `classes` that names our controller. An Ingress
/// without a class has the default one.
pub fn has_our_class<'a>(ingress: &Value, classes: impl IntoIterator<Item = &'a Value>) -> bool {
    let name =
        ingress["spec"]["ingressClassName"].as_str().or(meta::annotation(ingress, "kubernetes.io/ingress.class"));
    let is_meant = |class: &Value| match name {
        Some(name) => name == meta::name(class),
        None => meta::annotation(class, "ingressclass.kubernetes.io/is-default-class") == Some("true"),
    };
    name == Some(CLASS) || classes.into_iter().any(|class| is_meant(class) && class["spec"]["controller"] == CONTROLLER)
}
