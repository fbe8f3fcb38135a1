//! The rules on which `gateway` and `kube-apiserver` must agree: which Ingresses the gateway serves, the objects that
//! they refer to, the namespace that a host name belongs to, and how much of the gateway's memory one namespace may
//! use.
//!
//! This crate must never do I/O. Start reading at [`our_class`].

pub mod budget;
pub mod claims;
mod owners;
mod references;

use apimachinery::meta;
use serde_json::Value;

pub use owners::Owners;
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

/// Returns the class of an Ingress if the gateway serves that class: either [`CLASS`], or an IngressClass in `classes`
/// whose controller is [`CONTROLLER`]. An Ingress without a class uses the default IngressClass.
pub fn our_class<'a>(ingress: &Value, classes: impl IntoIterator<Item = &'a Value>) -> Option<&'a str> {
    let name = named_class(ingress);
    let is_selected = |class: &Value| match name {
        Some(name) => name == meta::name(class),
        None => meta::annotation(class, "ingressclass.kubernetes.io/is-default-class") == Some("true"),
    };
    let found = classes.into_iter().find(|class| is_selected(class) && class["spec"]["controller"] == CONTROLLER);
    match found {
        Some(class) => Some(meta::name(class)),
        // The built-in class is served even without an IngressClass object.
        None if name == Some(CLASS) => Some(CLASS),
        None => None,
    }
}
