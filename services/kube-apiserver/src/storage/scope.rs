//! The part of a resource that a list or watch can concern. The watch cache has an index for each kind of scope, so
//! that a request costs what its scope holds, however large the cluster is. Pure.

use super::codec::Stored;
use super::keys;
use super::selection::Selection;
use api_resources::resource::Resource;

/// The selectable field by which kubelets ask for their objects.
pub const NODE_NAME: &str = "spec.nodeName";
/// Stands among a Node's fields for each of its addresses. No selector can name it.
pub const NODE_ADDRESS: &str = "status.addresses";

/// Holds all objects that a request selects, and possibly more. It never leaves the request's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    All,
    Namespace(String),
    /// The objects of all namespaces whose `spec.nodeName` is this, or the Nodes that have this address.
    Node(String),
    /// One object, by its key below the resource's prefix.
    Key(String),
}

impl Scope {
    /// Returns the narrowest scope of a request. `namespace` is empty for all of them.
    pub fn of(res: &Resource, namespace: &str, selection: &Selection) -> Scope {
        let namespace = if res.namespaced { namespace } else { "" };
        let name = selection.single_name().filter(|_| !res.namespaced || !namespace.is_empty());
        let node = selection.exact(NODE_NAME).filter(|node| !node.is_empty());
        match (name, node) {
            (Some(name), _) => Scope::Key(keys::relative(res, namespace, name)),
            _ if !namespace.is_empty() => Scope::Namespace(namespace.to_owned()),
            (None, Some(node)) => Scope::Node(node.to_owned()),
            (None, None) => Scope::All,
        }
    }

    pub fn contains(&self, object: &Stored) -> bool {
        match self {
            Scope::All => true,
            Scope::Namespace(namespace) => object.namespace == *namespace,
            Scope::Node(node) => nodes_of(object).any(|own| own == node),
            Scope::Key(key) => key_of(object).eq(key.bytes()),
        }
    }
}

/// Returns the names of the [node scopes](Scope::Node) that hold an object.
pub fn nodes_of(object: &Stored) -> impl Iterator<Item = &str> {
    let indexed =
        object.fields.iter().filter(|(field, value)| [NODE_NAME, NODE_ADDRESS].contains(field) && !value.is_empty());
    indexed.map(|(_, value)| value.as_str())
}

/// Returns the bytes of [`Stored::key`] without allocating. Lists are in their order, which is not that of the
/// namespaces: `a-b/` precedes `a/`.
pub fn key_of(object: &Stored) -> impl Iterator<Item = u8> {
    let separator = (!object.namespace.is_empty()).then_some(b'/');
    object.namespace.bytes().chain(separator).chain(object.name.bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::lookup;

    #[test]
    fn a_request_gets_the_narrowest_scope_within_its_namespace() {
        let cases = [
            ("pods", "", "", Scope::All),
            ("pods", "a", "", Scope::Namespace("a".into())),
            ("pods", "", "spec.nodeName=n", Scope::Node("n".into())),
            ("pods", "a", "spec.nodeName=n", Scope::Namespace("a".into())),
            ("pods", "", "spec.nodeName=", Scope::All),
            ("pods", "", "spec.nodeName!=n", Scope::All),
            ("pods", "a", "metadata.name=p", Scope::Key("a/p".into())),
            ("pods", "", "metadata.name=p", Scope::All),
            ("nodes", "", "metadata.name=n", Scope::Key("n".into())),
        ];
        for (plural, namespace, fields, expected) in cases {
            let res = lookup("", "v1", plural).expect("a built-in resource");
            let selection = Selection::parse(res, "", fields).expect("valid");
            assert_eq!(Scope::of(res, namespace, &selection), expected, "{plural} in {namespace:?} with {fields}");
        }
    }
}
