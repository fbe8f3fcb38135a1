//! The names of the gateway's classes, the rule by which an Ingress belongs to them, and the objects that it refers to.
//!
//! `gateway` serves such an Ingress, and `kube-apiserver` lets it read the Secrets that one refers to, so the two must
//! agree. Must never do I/O.

mod references;

use apimachinery::meta;
use serde_json::Value;

pub use references::{NGINX_PREFIX, Referent, local_name};

/// The API group of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
/// The name of our IngressClass, and of the GatewayClass that we create.
pub const CLASS: &str = "corten";
/// The controller that our classes name.
pub const CONTROLLER: &str = "corten.dev/gateway";

/// Returns the class that an Ingress names, in its spec or by the older annotation.
pub fn named_class(ingress: &Value) -> Option<&str> {
    ingress["spec"]["ingressClassName"].as_str().or(meta::annotation(ingress, "kubernetes.io/ingress.class"))
}

/// Returns the class of an Ingress if it is [`CLASS`], or one among `classes` that names our controller. An Ingress
/// without a class has the default one.
pub fn our_class<'a>(ingress: &Value, classes: impl IntoIterator<Item = &'a Value>) -> Option<&'a str> {
    let name = named_class(ingress);
    let is_meant = |class: &Value| match name {
        Some(name) => name == meta::name(class),
        None => meta::annotation(class, "ingressclass.kubernetes.io/is-default-class") == Some("true"),
    };
    let found = classes.into_iter().find(|class| is_meant(class) && class["spec"]["controller"] == CONTROLLER);
    found.map(meta::name).or((name == Some(CLASS)).then_some(CLASS))
}
