//! Authorization. Tries `system:masters`, then the Node authorizer ([`node`], [`node_identity`]), then RBAC ([`rbac`]).
//! [`gateway`] adds the certificates of Ingresses and Gateways.
//!
//! Those modules are pure; this one feeds them from the watch caches. [`reviews`] serves the review APIs,
//! and [`impersonate`] decides whom a caller may act as. [`coverage`] tells what a caller may grant.

pub mod coverage;
pub mod gateway;
pub mod impersonate;
pub mod node;
pub mod node_identity;
pub mod rbac;
mod review_validation;
pub mod reviews;

use crate::request_info::Attributes;
use crate::storage::scope::Scope;
use crate::storage::{Cacher, Storage, Stored};
use crate::user::UserInfo;
use api_resources::errors::ApiError;
use apimachinery::field_mask::WITHOUT_MANAGED_FIELDS;
use node_identity::NodeIdentity;
use parking_lot::{RwLock, RwLockWriteGuard};
use serde_json::Value;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Allowed, with the reason if there is one.
    Allow(String),
    /// No authorizer allowed the request. The reason may be empty.
    Deny(String),
}

impl Decision {
    pub fn is_allowed(&self) -> bool {
        matches!(self, Decision::Allow(_))
    }
}

/// Union of the authorizers.
pub struct Authorizer {
    node: bool,
    gateway: bool,
    /// In the order of [`rbac::Kind::ALL`].
    caches: Option<[Arc<Cacher>; 4]>,
    storage: Storage,
    rules: RwLock<rbac::Rules>,
    /// True once the caches contain the default roles and bindings.
    ready: watch::Sender<bool>,
}

impl Authorizer {
    /// Starts the caches of roles and bindings.
    pub fn new(storage: Storage, modes: &[String], gateway: bool) -> Self {
        let rbac = |plural| storage.builtin("rbac.authorization.k8s.io", "v1", plural).map(|res| storage.cache(res));
        let caches = match (rbac("clusterroles"), rbac("clusterrolebindings"), rbac("roles"), rbac("rolebindings")) {
            (Some(a), Some(b), Some(c), Some(d)) if modes.iter().any(|m| m == "RBAC") => Some([a, b, c, d]),
            _ => None,
        };
        let node = modes.iter().any(|m| m == "Node");
        Self { node, gateway, caches, storage, rules: RwLock::default(), ready: watch::Sender::new(false) }
    }

    /// Waits until all caches that authorization reads have synced.
    pub async fn synced(&self) {
        for cache in self.caches.iter().flatten() {
            cache.synced().await;
        }
        // The Node authorizer uses these to relate objects to nodes.
        let related = [
            ("", "pods"),
            ("", "persistentvolumeclaims"),
            ("", "persistentvolumes"),
            ("storage.k8s.io", "volumeattachments"),
            ("resource.k8s.io", "resourceslices"),
            ("certificates.k8s.io", "podcertificaterequests"),
        ];
        for res in
            related.iter().filter(|_| self.node).filter_map(|(group, plural)| self.storage.builtin(group, "v1", plural))
        {
            self.storage.cache(res).synced().await;
        }
    }

    /// Waits for the caches to catch up with the store, then marks the authorizer ready. Called once the default roles
    /// and bindings are written.
    pub async fn bootstrapped(&self) -> Result<(), ApiError> {
        let revision = self.storage.store().revision().await?;
        for cache in self.caches.iter().flatten() {
            cache.wait_for_revision(revision).await?;
        }
        self.ready.send_replace(true);
        Ok(())
    }

    /// Returns true once requests can be authorized.
    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Waits until requests can be authorized. Earlier, every client would be denied and would back off.
    pub async fn ready(&self) {
        // The sender lives as long as `self`.
        let _ = self.ready.subscribe().wait_for(|ready| *ready).await;
    }

    /// Returns the user's roles, with every change that the caches had when the call began.
    pub fn grants(&self, user: &UserInfo, namespace: &str) -> rbac::Grants {
        let caches = || rbac::Kind::ALL.into_iter().zip(self.caches.iter().flatten());
        let mut rules = self.rules.read();
        if caches().any(|(kind, cache)| rules.cursor(kind) != cache.end_cursor()) {
            drop(rules);
            let mut stale = self.rules.write();
            for (kind, cache) in caches() {
                let delta = cache.delta(stale.cursor(kind));
                stale.apply(kind, delta);
            }
            rules = RwLockWriteGuard::downgrade(stale);
        }
        rules.grants(user, namespace)
    }

    /// Lists the cached objects of a resource, in any version. A new cache is empty, which allows less.
    /// Those whose JSON lacks the text `part` are left out, which saves decoding them.
    fn list(&self, group: &str, plural: &str, namespace: &str, part: &str) -> Vec<Value> {
        let registry = self.storage.registry();
        let any_version = || registry.custom().iter().find(|res| res.group() == group && res.plural() == plural);
        let Some(res) = registry.lookup(group, "v1", plural).or_else(any_version) else { return Vec::new() };
        let prefix = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
        let (all, _) = self.storage.cache(res).snapshot(&prefix);
        let found = all.iter().filter(|stored| str::from_utf8(&stored.json()).is_ok_and(|json| json.contains(part)));
        found.map(|stored| stored.object()).collect()
    }

    fn pods_on(&self, node: &str) -> Vec<Arc<Stored>> {
        let Some(pods) = self.storage.builtin("", "v1", "pods") else { return Vec::new() };
        self.storage.cache(pods).snapshot_and_cursor(&Scope::Node(node.to_owned())).0
    }

    /// Allows the request if any authorizer does.
    pub fn authorize(&self, user: &UserInfo, attributes: &Attributes) -> Decision {
        if user.in_group("system:masters") {
            return Decision::Allow(String::new());
        }
        if self.gateway
            && gateway::is_gateway(user)
            && gateway::allows(attributes, &|g, p, n, part| self.list(g, p, n, part))
        {
            return Decision::Allow(String::new());
        }
        let node_reason = match NodeIdentity::of(user).filter(|_| self.node) {
            Some(own) if own.node.is_empty() => format!("unknown node for user {:?}", user.name),
            Some(own) => match node::authorize(&own, attributes, self) {
                Ok(()) => return Decision::Allow(String::new()),
                Err(reason) => reason,
            },
            None => String::new(),
        };
        let grants = self.grants(user, &attributes.namespace);
        match grants.find(user, attributes) {
            Some(reason) => Decision::Allow(reason),
            // One line for each authorizer that gave a reason.
            None => {
                let reasons = [node_reason, grants.unresolved()].into_iter().filter(|reason| !reason.is_empty());
                Decision::Deny(reasons.collect::<Vec<_>>().join("\n"))
            }
        }
    }
}

fn edges(pod: &Stored) -> &[String] {
    pod.edges.get_or_init(|| node::edges(&pod.masked(&node::REFERRING)))
}

impl node::Cluster for Authorizer {
    fn is_used_on(&self, node: &str, plural: &str, namespace: &str, name: &str) -> bool {
        let edge = format!("{plural}/{name}");
        let mut pods = self.pods_on(node).into_iter().filter(|pod| pod.namespace == namespace);
        pods.any(|pod| edges(&pod).binary_search(&edge).is_ok())
    }

    fn claims_on(&self, node: &str) -> Vec<(String, String)> {
        let mut claims = Vec::new();
        for pod in self.pods_on(node) {
            let names = edges(&pod).iter().filter_map(|edge| edge.strip_prefix("persistentvolumeclaims/"));
            claims.extend(names.map(|name| (pod.namespace.clone(), name.to_owned())));
        }
        claims
    }

    fn object(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Value> {
        let res = self.storage.builtin(group, "v1", plural)?;
        self.storage.cached_get(res, namespace, name).map(|found| found.masked(&WITHOUT_MANAGED_FIELDS))
    }
}

/// Builds the 403 error for a denied request.
pub fn forbidden(user: &UserInfo, a: &Attributes, reason: &str) -> ApiError {
    let suffix = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    if let Some(path) = &a.path {
        let message = format!("forbidden: User {:?} cannot {} path {path:?}{suffix}", user.name, a.verb);
        return ApiError::new(403, "Forbidden", message);
    }
    let place = if a.namespace.is_empty() {
        "at the cluster scope".into()
    } else {
        format!("in the namespace {:?}", a.namespace)
    };
    let resource = a.full_resource();
    let reason = format!(
        "User {:?} cannot {} resource {resource:?} in API group {:?} {place}{suffix}",
        user.name, a.verb, a.group
    );
    ApiError::forbidden(&a.group, &a.resource, &a.name, &reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_matches_upstream() {
        let user = UserInfo::authenticated("x", []);
        let a =
            Attributes { verb: "list".into(), resource: "pods".into(), namespace: "y".into(), ..Default::default() };
        let want =
            "pods is forbidden: User \"x\" cannot list resource \"pods\" in API group \"\" in the namespace \"y\"";
        assert_eq!(forbidden(&user, &a, "").to_string(), want);
        let a = Attributes {
            verb: "get".into(),
            group: "apps".into(),
            resource: "deployments".into(),
            subresource: "scale".into(),
            name: "d".into(),
            ..a
        };
        let a = Attributes { namespace: String::new(), ..a };
        let want = "deployments.apps \"d\" is forbidden: User \"x\" cannot get resource \"deployments/scale\" in API group \"apps\" at the cluster scope";
        assert_eq!(forbidden(&user, &a, "").to_string(), want);
    }
}
