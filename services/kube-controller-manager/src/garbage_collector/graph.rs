//! The dependency graph of all objects. Pure: it consumes changes and returns work items.
//!
//! An owner that is referenced but not observed is a *virtual* node until an informer delivers it or a request proves
//! it absent. A reference can have the right UID but a wrong name or namespace, so absence is recorded for the full
//! coordinates and never for a UID alone.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::Value;

pub(super) const ORPHAN: &str = "orphan";
pub(super) const FOREGROUND: &str = "foregroundDeletion";

/// The coordinates of an object, either observed or taken from an owner reference.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Identity {
    pub(super) api_version: Arc<str>,
    pub(super) kind: Arc<str>,
    pub(super) namespace: Arc<str>,
    pub(super) name: Arc<str>,
    pub(super) uid: Arc<str>,
}

/// An entry of `metadata.ownerReferences`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) api_version: String,
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) blocks: bool,
}

/// An edge from a dependent to its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    /// Shared with the owner's node if the reference is correct, which saves memory.
    pub(super) owner: Arc<Identity>,
    pub(super) blocks: bool,
}

/// An object in the graph. Common strings are interned, because every object in the cluster has a node.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) identity: Arc<Identity>,
    pub(super) owners: Box<[Link]>,
    pub(super) dependents: BTreeSet<Arc<str>>,
    pub(super) seen: bool,
    pub(super) being_deleted: bool,
    /// True during foreground deletion.
    pub(super) deleting_dependents: bool,
}

/// A work item for the object with this UID.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Work {
    /// Delete the object if it is garbage, like upstream's attemptToDelete.
    Delete(Arc<str>),
    /// Orphan the object's dependents, then remove its `orphan` finalizer.
    Orphan(Arc<str>),
}

/// Size of the absent owner cache, which lets all dependents of an owner share one lookup.
const ABSENT_MAX: usize = 1000;
/// Minimum number of interned strings that justifies a sweep.
const NAMES_MIN: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Graph {
    nodes: HashMap<Arc<str>, Node>,
    names: Interner,
    /// Objects recently deleted or not found. Entries stay valid, because UIDs are never reused.
    absent: HashSet<Arc<Identity>>,
    absent_in_order: VecDeque<Arc<Identity>>,
}

#[derive(Debug, Default)]
struct Interner {
    known: HashSet<Arc<str>>,
    /// Size at which unreferenced strings are next removed.
    sweep_at: usize,
}

impl Interner {
    fn intern(&mut self, text: &str) -> Arc<str> {
        if let Some(known) = self.known.get(text) {
            return Arc::clone(known);
        }
        if self.known.len() >= self.sweep_at {
            self.known.retain(|name| Arc::strong_count(name) > 1);
            self.sweep_at = 2 * self.known.len() + NAMES_MIN;
        }
        let new: Arc<str> = text.into();
        self.known.insert(Arc::clone(&new));
        new
    }
}

/// Reads the owner references of an object.
pub(super) fn owners_of(object: &Value) -> Vec<Owner> {
    let read = |r: &Value| Owner {
        api_version: tree::str_at(r, &["apiVersion"]).to_owned(),
        kind: tree::str_at(r, &["kind"]).to_owned(),
        name: tree::str_at(r, &["name"]).to_owned(),
        uid: tree::str_at(r, &["uid"]).to_owned(),
        blocks: r["blockOwnerDeletion"] == true,
    };
    tree::items(object, &["metadata", "ownerReferences"]).iter().map(read).collect()
}

pub(super) fn has_finalizer(object: &Value, name: &str) -> bool {
    tree::items(object, &["metadata", "finalizers"]).iter().any(|f| f == name)
}

/// Tells whether the object is in foreground deletion.
pub(super) fn waits_for_dependents(object: &Value) -> bool {
    meta::deletion_timestamp(object).is_some() && has_finalizer(object, FOREGROUND)
}

impl Graph {
    pub(super) fn node(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    /// Checks the absent owner cache. An entry for a cluster-scoped object matches references from any namespace.
    pub(super) fn is_absent(&self, identity: &Identity) -> bool {
        self.absent.contains(identity) || self.absent.contains(&identity.without_namespace())
    }

    /// Adds an entry to the absent owner cache, evicting the oldest if it is full.
    pub(super) fn mark_absent(&mut self, identity: Arc<Identity>) {
        if !self.absent.insert(Arc::clone(&identity)) {
            return;
        }
        self.absent_in_order.push_back(identity);
        if self.absent_in_order.len() > ABSENT_MAX
            && let Some(oldest) = self.absent_in_order.pop_front()
        {
            self.absent.remove(&*oldest);
        }
    }

    /// Returns the nodes with an owner reference to `uid`.
    pub(super) fn dependents(&self, uid: &str) -> Vec<&Node> {
        let uids = self.nodes.get(uid).into_iter().flat_map(|node| &node.dependents);
        uids.filter_map(|uid| self.nodes.get(uid)).collect()
    }

    /// Processes an added or updated object, which must have `apiVersion` and `kind`.
    pub(super) fn observe(&mut self, object: &Value) -> Vec<Work> {
        let identity = self.identity(object);
        let uid = Arc::clone(&identity.uid);
        let owners = owners_of(object);
        let mut work = self.invalid_dependents(&identity);
        let being_deleted = meta::deletion_timestamp(object).is_some();
        let waits = waits_for_dependents(object);
        let before = self.nodes.get(&*uid);
        let newly_deleted = being_deleted && !before.is_some_and(|n| n.being_deleted && n.seen);
        let newly_waiting = waits && !before.is_some_and(|n| n.deleting_dependents);
        let lost = before.map(|n| self.changed_owners(n, &owners)).unwrap_or_default();

        let (links, found) = self.link(&identity, &owners);
        work.extend(found);
        let node = self.nodes.entry(Arc::clone(&uid)).or_insert_with(|| Node::new(Arc::clone(&identity)));
        (node.identity, node.owners, node.seen, node.being_deleted) = (identity, links, true, being_deleted);
        node.deleting_dependents |= waits;

        work.extend(lost.into_iter().map(Work::Delete));
        if newly_deleted && has_finalizer(object, ORPHAN) {
            work.push(Work::Orphan(Arc::clone(&uid)));
        }
        if newly_waiting {
            work.extend(self.nodes[&uid].dependents.iter().cloned().map(Work::Delete));
            work.push(Work::Delete(uid));
        }
        work
    }

    /// Returns an object's coordinates, reusing the node's allocation if they are unchanged.
    fn identity(&mut self, object: &Value) -> Arc<Identity> {
        let identity = Identity {
            api_version: self.names.intern(tree::str_at(object, &["apiVersion"])),
            kind: self.names.intern(tree::str_at(object, &["kind"])),
            namespace: self.names.intern(meta::namespace(object)),
            name: meta::name(object).into(),
            uid: self.names.intern(meta::uid(object)),
        };
        let known = self.nodes.get(&identity.uid).map(|node| &node.identity);
        known.filter(|known| ***known == identity).cloned().unwrap_or_else(|| Arc::new(identity))
    }

    /// Enqueues the dependents whose references prove wrong when a virtual owner is first observed.
    fn invalid_dependents(&self, observed: &Identity) -> Vec<Work> {
        let Some(node) = self.nodes.get(&observed.uid).filter(|node| !node.seen) else { return Vec::new() };
        let wrong = self.references_to(node).filter(|(_, named)| !observed.matches_reference(named));
        wrong.map(|(uid, _)| Work::Delete(Arc::clone(uid))).collect()
    }

    /// Iterates over the UIDs of an owner's dependents, each with the coordinates in its reference.
    fn references_to<'a>(&'a self, owner: &'a Node) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<Identity>)> {
        let dependents = owner.dependents.iter().filter_map(|uid| self.nodes.get_key_value(uid));
        let all = dependents.flat_map(|(uid, node)| node.owners.iter().map(move |link| (uid, &link.owner)));
        all.filter(|(_, named)| named.uid == owner.identity.uid)
    }

    /// Returns the owners in foreground deletion that a change of references may have unblocked.
    fn changed_owners(&self, before: &Node, now: &[Owner]) -> Vec<Arc<str>> {
        let freed = |old: &&Link| !now.iter().any(|new| *new.uid == *old.owner.uid && (new.blocks || !old.blocks));
        let waits = |uid: &Arc<str>| self.nodes.get(uid).is_some_and(|owner| owner.deleting_dependents);
        let uids = before.owners.iter().filter(freed).map(|old| &old.owner.uid);
        uids.filter(|uid| waits(uid)).cloned().collect()
    }

    /// Updates the owners' sets of dependents. Unknown owners become virtual nodes and are enqueued, as is the
    /// dependent if a reference has wrong coordinates.
    fn link(&mut self, dependent: &Identity, owners: &[Owner]) -> (Box<[Link]>, Vec<Work>) {
        let uid = &dependent.uid;
        let uids = |node: &Node| node.owners.iter().map(|link| Arc::clone(&link.owner.uid)).collect();
        let old: Vec<Arc<str>> = self.nodes.get(uid).map(uids).unwrap_or_default();
        let gone = old.iter().filter(|old| !owners.iter().any(|new| *new.uid == ***old));
        for owner in gone {
            if let Some(node) = self.nodes.get_mut(owner) {
                node.dependents.remove(uid);
                if !node.seen && node.dependents.is_empty() {
                    self.nodes.remove(owner);
                }
            }
        }
        let mut links = Vec::with_capacity(owners.len());
        let mut work = Vec::new();
        for owner in owners {
            let named = owner.identity(&dependent.namespace);
            let owner_uid = self.names.intern(&owner.uid);
            let node = self.nodes.entry(Arc::clone(&owner_uid)).or_insert_with(|| {
                work.push(Work::Delete(Arc::clone(&owner_uid)));
                Node::new(Arc::new(Identity { uid: Arc::clone(&owner_uid), ..named.clone() }))
            });
            node.dependents.insert(Arc::clone(uid));
            let right = node.identity.matches_reference(&named);
            // A dependent that appears during its owner's foreground deletion must be deleted too.
            if (node.deleting_dependents || !right) && !old.contains(&owner_uid) {
                work.push(Work::Delete(Arc::clone(uid)));
            }
            let owner_identity = if right { Arc::clone(&node.identity) } else { Arc::new(named) };
            links.push(Link { owner: owner_identity, blocks: owner.blocks });
        }
        (links.into(), work)
    }

    /// Processes the deletion of an object.
    pub(super) fn removed(&mut self, uid: &str) -> Vec<Work> {
        if let Some(node) = self.nodes.get(uid) {
            let identity = Arc::clone(&node.identity);
            self.mark_absent(identity);
        }
        self.remove(uid)
    }

    fn remove(&mut self, uid: &str) -> Vec<Work> {
        let Some(node) = self.nodes.remove(uid) else { return Vec::new() };
        let mut work: Vec<Work> = node.dependents.iter().cloned().map(Work::Delete).collect();
        for owner in node.owners.iter().map(|link| &link.owner.uid) {
            let Some(parent) = self.nodes.get_mut(owner) else { continue };
            parent.dependents.remove(uid);
            if parent.deleting_dependents {
                work.push(Work::Delete(Arc::clone(owner)));
            } else if !parent.seen && parent.dependents.is_empty() {
                self.nodes.remove(owner);
            }
        }
        work
    }

    /// Processes a lookup that found nothing. If dependents give other coordinates for a virtual node, those are tried
    /// next, and only the dependents that used the missing coordinates are enqueued.
    pub(super) fn missing(&mut self, named: &Identity) -> Vec<Work> {
        self.mark_absent(Arc::new(named.clone()));
        let Some(node) = self.nodes.get(&named.uid) else { return Vec::new() };
        let seen = node.seen;
        let is_this = named.matches_reference(&node.identity);
        let next = self.references_to(node).map(|(_, other)| other).filter(|other| !self.is_absent(other)).min();
        let is_gone = if seen { is_this } else { next.is_none() };
        if is_gone {
            return self.remove(&named.uid);
        }
        let next = next.filter(|_| !seen && is_this).cloned();
        let right = self.references_to(node).filter(|(_, other)| named.matches_reference(other));
        let mut work: Vec<Work> = right.map(|(uid, _)| Work::Delete(Arc::clone(uid))).collect();
        if let (Some(next), Some(node)) = (next, self.nodes.get_mut(&named.uid)) {
            node.identity = next;
            work.push(Work::Delete(Arc::clone(&named.uid)));
        }
        work
    }
}

impl Identity {
    /// Tells whether a reference denotes this object. An owner is cluster-scoped or in its dependent's namespace.
    pub(super) fn matches_reference(&self, named: &Identity) -> bool {
        let Identity { api_version, kind, namespace, name, uid } = self;
        let here = namespace.is_empty() || *namespace == named.namespace;
        here && (uid, name, kind, api_version) == (&named.uid, &named.name, &named.kind, &named.api_version)
    }

    /// Returns the coordinates for a cluster-scoped kind.
    pub(super) fn without_namespace(&self) -> Identity {
        Identity { namespace: "".into(), ..self.clone() }
    }

    /// Reads the coordinates of an object, which must have `apiVersion` and `kind`.
    pub(super) fn of(object: &Value) -> Identity {
        Identity {
            api_version: meta::api_version(object).into(),
            kind: meta::kind(object).into(),
            namespace: meta::namespace(object).into(),
            name: meta::name(object).into(),
            uid: meta::uid(object).into(),
        }
    }
}

/// The format in upstream's events.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Identity { api_version, kind, namespace, name, uid } = self;
        write!(f, "[{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}]")
    }
}

impl Node {
    fn new(identity: Arc<Identity>) -> Node {
        Node {
            identity,
            owners: Box::default(),
            dependents: BTreeSet::new(),
            seen: false,
            being_deleted: false,
            deleting_dependents: false,
        }
    }
}

impl Owner {
    /// Returns the owner's coordinates as seen from a dependent in `namespace`.
    pub(super) fn identity(&self, namespace: &str) -> Identity {
        Identity {
            api_version: self.api_version.as_str().into(),
            kind: self.kind.as_str().into(),
            namespace: namespace.into(),
            name: self.name.as_str().into(),
            uid: self.uid.as_str().into(),
        }
    }
}
