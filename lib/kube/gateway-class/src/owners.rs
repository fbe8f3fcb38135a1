//! Decides which namespace owns each host name, so that one tenant cannot take over another's traffic.
//!
//! The owner is the namespace that an administrator has assigned the name to, or else the namespace whose Ingress
//! claimed the name first. Annotations can allow other namespaces to use the name too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::meta;
use serde_json::Value;

use crate::claims::{self, list_items};

/// An annotation on the owner's Ingress. It lists the namespaces that may also use the Ingress's host names, or is `*`.
const SHARE: &str = "corten.dev/share-hosts-with";
/// An annotation on a Namespace. It lists the host names that belong to the namespace, regardless of earlier claims.
const OWNED: &str = "corten.dev/owned-hosts";
/// An annotation on a Namespace. It lists the host names of other owners that the namespace may use, or is `*`.
const ALLOWED: &str = "corten.dev/allowed-hosts";

type Names = BTreeSet<String>;

/// The owners of all host names. In the default value, no name has an owner.
///
/// Wildcards are stored without their star: the key `.example.com` stands for `*.example.com`.
#[derive(Debug, Default)]
pub struct Owners {
    /// The oldest claim to each name.
    first: BTreeMap<String, Claim>,
    /// Maps a namespace and a host name to the namespaces that it shares the name with. There is one set for each
    /// Ingress that claims the name and has the annotation [`SHARE`].
    shared: BTreeMap<String, BTreeMap<String, Vec<Arc<Names>>>>,
    /// Maps a namespace to the host names that its annotation [`ALLOWED`] lets it use.
    allowed: BTreeMap<String, Names>,
}

/// A namespace's claim to a host name. Claims are ordered by time, and then by namespace.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    /// The time of the claim. It is empty for a name that an administrator has assigned with [`OWNED`], so that it
    /// sorts first.
    since: String,
    namespace: String,
}

impl Owners {
    pub fn new<'a>(
        ingresses: impl IntoIterator<Item = &'a Value>,
        namespaces: impl IntoIterator<Item = &'a Value>,
    ) -> Owners {
        let list = |object: &'a Value, key| list_items(meta::annotation(object, key).unwrap_or_default());
        let mut owners = Owners::default();
        for namespace in namespaces {
            for name in list(namespace, OWNED) {
                // The empty time sorts before the time of every claim by an Ingress.
                owners.claim(name, "", meta::name(namespace));
            }
            owners.allowed.insert(meta::name(namespace).to_owned(), list(namespace, ALLOWED).map(to_key).collect());
        }
        for ingress in ingresses {
            let namespace = meta::namespace(ingress);
            let grantees: Arc<Names> = Arc::new(list(ingress, SHARE).map(str::to_owned).collect());
            for (name, since) in claims::times(ingress) {
                owners.claim(&name, since, namespace);
                if !grantees.is_empty() {
                    let shared = owners.shared.entry(namespace.to_owned()).or_default();
                    shared.entry(to_key(&name)).or_default().push(Arc::clone(&grantees));
                }
            }
        }
        owners
    }

    /// Records a claim, unless the name has an older claim. A tie goes to the namespace that sorts first.
    fn claim(&mut self, name: &str, since: &str, namespace: &str) {
        let claim = Claim { since: since.to_owned(), namespace: namespace.to_owned() };
        let name = to_key(name);
        if self.first.get(&name).is_none_or(|first| claim < *first) {
            self.first.insert(name, claim);
        }
    }

    /// Returns the namespace with the oldest claim to the name or to its wildcard.
    fn owner(&self, host: &str) -> Option<&str> {
        let claims = keys(host).filter_map(|key| self.first.get(key));
        claims.min_by_key(|claim| claim.since.as_str()).map(|claim| claim.namespace.as_str())
    }

    /// Returns whether a namespace may serve a name or a wildcard, given in lower case.
    pub fn admits(&self, host: &str, namespace: &str) -> bool {
        let Some(owner) = self.owner(host) else { return true };
        if owner == namespace {
            return true;
        }
        let mut lists = keys(host).filter_map(|key| self.shared.get(owner)?.get(key)).flatten();
        if lists.any(|grantees| grantees.contains(namespace) || grantees.contains("*")) {
            return true;
        }
        let Some(allowed) = self.allowed.get(namespace) else { return false };
        // `to_key` turns the entry `*` into the empty key.
        let allows_every_name = allowed.contains("");
        allows_every_name || keys(host).any(|key| allowed.contains(key))
    }

    /// Explains why a namespace may not serve a name. Returns `None` if it may.
    pub fn ownership_conflict(&self, host: &str, namespace: &str) -> Option<String> {
        if self.admits(host, namespace) {
            return None;
        }
        let owner = self.owner(host)?;
        Some(format!(
            "the host {host} belongs to the namespace {owner:?}, which can share it by setting the annotation {SHARE} \
             on its Ingress; an administrator can also allow it by setting {ALLOWED} on this Namespace"
        ))
    }
}

/// Converts a host name or a wildcard into a key of the maps in [`Owners`]: lower case, and without a leading `*`.
fn to_key(name: &str) -> String {
    name.trim_start_matches('*').to_ascii_lowercase()
}

/// Yields the keys of a name and of its wildcard, such as `a.example.com` and `.example.com`.
fn keys(host: &str) -> impl Iterator<Item = &str> {
    std::iter::once(host).chain(host.find('.').map(|dot| &host[dot..]))
}
