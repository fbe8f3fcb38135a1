//! Lets the gateway read only the Secrets and ConfigMaps that an Ingress or a Gateway of its class refers to. Pure.
//!
//! RBAC cannot express that, and whoever kept Roles for it would need access to all Secrets.

use apimachinery::{meta, tree};
use gateway_class::{CONTROLLER, GROUP, Referent, our_class};
use serde_json::Value;

use super::node_identity::NodeIdentity;
use crate::request_info::Attributes;
use crate::user::UserInfo;

/// Lists the objects of a group and a resource, in one namespace or, if that is empty, in all. It may leave out those
/// that do not contain the last argument.
pub type List<'a> = &'a dyn Fn(&str, &str, &str, &str) -> Vec<Value>;

/// Tells whether the user is the gateway of a control plane or of a worker.
pub fn is_gateway(user: &UserInfo) -> bool {
    let service = NodeIdentity::of(user).and_then(|own| own.service);
    user.name == "system:gateway" || service.is_some_and(|service| service.group == "system:gateway-proxy")
}

/// Allows a list or a watch of one object. For a Secret, the selector must demand the type, which thus also holds for
/// one that is created during the watch.
pub fn allows(a: &Attributes, list: List<'_>) -> bool {
    let Some(referent) = Referent::of(&a.resource, a.field_selector.exact("type")) else { return false };
    let is_core = a.path.is_none() && a.group.is_empty() && a.subresource.is_empty();
    let is_narrow =
        !a.namespace.is_empty() && !a.name.is_empty() && a.field_selector.exact("metadata.name") == Some(&a.name);
    is_core
        && is_narrow
        && matches!(a.verb.as_str(), "list" | "watch")
        && (by_ingress(a, referent, list) || (referent == Referent::TlsSecret && by_gateway(a, list)))
}

fn by_ingress(a: &Attributes, referent: Referent, list: List<'_>) -> bool {
    let classes = list("networking.k8s.io", "ingressclasses", "", "");
    let ingresses = list("networking.k8s.io", "ingresses", &a.namespace, &a.name);
    ingresses.iter().any(|ingress| our_class(ingress, &classes).is_some() && referent.is_named_by(ingress, &a.name))
}

fn by_gateway(a: &Attributes, list: List<'_>) -> bool {
    let classes = list(GROUP, "gatewayclasses", "", "");
    let grants = list(GROUP, "referencegrants", &a.namespace, "Secret");
    list(GROUP, "gateways", "", &a.name).iter().any(|gateway| {
        let own = meta::namespace(gateway);
        let is_its_class = |class: &Value| gateway["spec"]["gatewayClassName"] == meta::name(class);
        let is_target = |target: &Value| {
            target["group"].as_str().is_none_or(str::is_empty)
                && target["kind"].as_str().is_none_or(|kind| kind == "Secret")
                && target["name"].as_str().is_none_or(|name| name == a.name)
        };
        let is_source = |from: &Value| from["group"] == GROUP && from["kind"] == "Gateway" && from["namespace"] == own;
        let permits = |grant: &Value| {
            tree::items(grant, &["spec", "from"]).iter().any(is_source)
                && tree::items(grant, &["spec", "to"]).iter().any(is_target)
        };
        let listeners = tree::items(gateway, &["spec", "listeners"]).iter();
        let mut references = listeners.flat_map(|listener| tree::items(listener, &["tls", "certificateRefs"]));
        references
            .any(|to| to["name"] == a.name && is_target(to) && to["namespace"].as_str().unwrap_or(own) == a.namespace)
            && classes.iter().any(|class| is_its_class(class) && class["spec"]["controllerName"] == CONTROLLER)
            && (own == a.namespace || grants.iter().any(permits))
    })
}

#[cfg(test)]
mod tests {
    use apimachinery::selector::FieldSelector;
    use serde_json::json;

    use super::*;

    fn list(_: &str, plural: &str, namespace: &str, _: &str) -> Vec<Value> {
        let object = |namespace, name, spec| json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
        let ingress =
            |class, secret| object("a", "i", json!({"ingressClassName": class, "tls": [{"secretName": secret}]}));
        let gateway = |class, references| {
            object(
                "a",
                "g",
                json!({"gatewayClassName": class, "listeners": [{"tls": {"certificateRefs": references}}]}),
            )
        };
        let class = |name, controller| object("", name, json!({"controllerName": controller}));
        let from = json!([{"group": GROUP, "kind": "Gateway", "namespace": "a"}]);
        let ours = json!([{"name": "own"}, {"name": "map", "kind": "ConfigMap"}, {"name": "granted", "namespace": "b"},
            {"name": "private", "namespace": "b"}, {"name": "granted", "namespace": "c"}]);
        let mut all = match plural {
            "ingresses" => vec![ingress("corten", "site"), ingress("other", "theirs"), ingress("nginx", "moved")],
            "ingressclasses" => vec![object("", "nginx", json!({"controller": CONTROLLER}))],
            "gatewayclasses" => vec![class("ours", CONTROLLER), class("corten", "other.test/gateway")],
            "gateways" => vec![gateway("ours", ours), gateway("corten", json!([{"name": "theirs"}]))],
            _ => vec![object(
                "b",
                "r",
                json!({"from": from, "to": [{"group": "", "kind": "Secret", "name": "granted"}]}),
            )],
        };
        all.retain(|object| namespace.is_empty() || meta::namespace(object) == namespace);
        all
    }

    #[test]
    fn only_tls_secrets_that_are_referred_to_can_be_read() {
        const TLS: &str = ",type=kubernetes.io/tls";
        for (verb, key, more, expected) in [
            ("watch", "a/site", TLS, true),
            ("list", "a/own", TLS, true),
            ("list", "a/moved", TLS, true),
            ("list", "b/granted", TLS, true),
            ("list", "a/site", "", false),
            ("list", "a/site", ",type!=kubernetes.io/tls", false),
            ("list", "a/site", ",type=Opaque", false),
            ("list", "a/own", ",type=Opaque", false),
            ("get", "a/site", TLS, false),
            ("deletecollection", "a/site", TLS, false),
            ("list", "site", TLS, false),
            ("list", "b/site", TLS, false),
            ("list", "b/own", TLS, false),
            ("list", "a/theirs", TLS, false),
            ("list", "a/map", TLS, false),
            ("list", "b/private", TLS, false),
            ("list", "c/granted", TLS, false),
        ] {
            let (namespace, name) = meta::split_key(key);
            let field_selector = FieldSelector::parse(&format!("metadata.name={name}{more}")).expect("a selector");
            let verb = verb.into();
            let resource = "secrets".into();
            let namespace = namespace.into();
            let name = name.into();
            let a = Attributes { verb, resource, namespace, name, field_selector, ..Default::default() };
            assert_eq!(allows(&a, &list), expected, "{} {key}{more}", a.verb);
        }
    }
}
