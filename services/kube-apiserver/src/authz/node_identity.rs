//! Derives a user's node from its name and groups. Pure.

use node_services::{NodeClient, node_clients};

use crate::user::UserInfo;

/// The kubelet or another service of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIdentity<'a> {
    /// Name of the Node. Empty for a user such as `system:node:`, which has access to no node.
    pub node: &'a str,
    /// `None` for the kubelet.
    pub service: Option<&'static NodeClient>,
}

impl<'a> NodeIdentity<'a> {
    /// Returns the identity if the user is a service of a node.
    pub fn of(user: &'a UserInfo) -> Option<Self> {
        if user.in_group("system:nodes")
            && let Some(node) = user.name.strip_prefix("system:node:")
        {
            return Some(Self { node, service: None });
        }
        let (group, node) = user.name.rsplit_once(':')?;
        let service = node_clients().find(|service| service.group == group)?;
        user.in_group(group).then_some(Self { node, service: Some(service) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_identity_requires_name_and_group() {
        let table = [
            ("system:node:n1", "system:nodes", Some(("n1", None))),
            ("system:node:", "system:nodes", Some(("", None))),
            ("system:node:n1", "dev", None),
            ("n1", "system:nodes", None),
            ("system:kube-proxy:n1", "system:kube-proxy", Some(("n1", Some("system:kube-proxy")))),
            ("system:kube-proxy:n1", "system:pod-network", None),
            ("system:kube-proxy", "system:kube-proxy", None),
            ("system:serviceaccount:kube-system:n1", "system:serviceaccounts", None),
        ];
        for (name, group, want) in table {
            let user = UserInfo::authenticated(name, [group.to_owned()]);
            let got = NodeIdentity::of(&user).map(|found| (found.node, found.service.map(|service| service.group)));
            assert_eq!(got, want, "{name} in {group}");
        }
    }
}
