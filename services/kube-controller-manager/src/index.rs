//! The indexes of the informer caches. They spare a controller the objects that a change does not concern.
//!
//! [`of`] says which [`Key`]s an object has, and [`find`], [`selected`] and [`selecting`] look objects up by them.

use std::sync::Arc;

use apimachinery::selector::{LabelSelector, Operator};
use apimachinery::{meta, tree};
use client::resource::{DEPLOYMENTS, ENDPOINTSLICES, PODS, REPLICASETS, SERVICES};
use client::{IndexFunc, Informer, Resource};
use serde_json::Value;

use crate::object::Object;
use crate::pods;
use crate::resource::{
    CONTROLLERREVISIONS, DAEMONSETS, JOBS, PODDISRUPTIONBUDGETS, REPLICATIONCONTROLLERS, STATEFULSETS,
    VOLUMEATTACHMENTS,
};

/// The labels of a selector that are indexed. Charts have up to three, of which all but one are shared.
const SELECTOR_DEPTH: usize = 4;
/// With more labels, trying their combinations could cost more than reading all selectors.
const LABELS_MAX: usize = 32;

/// What objects are looked up by. Keys of namespaced things begin with the namespace.
#[derive(Clone, Copy, Debug)]
pub enum Key<'a> {
    /// Pods and VolumeAttachments on a node.
    Node(&'a str),
    /// Pods and EndpointSlices with a label and its value.
    Label(&'a str, &'a str, &'a str),
    /// Services, workloads and PodDisruptionBudgets by the [`path`] of their selector.
    Selector(&'a str, &'a str),
    /// Those whose selector's path is longer and begins with this.
    SelectorPrefix(&'a str, &'a str),
    /// Pods, ReplicaSets and ControllerRevisions that no controller owns.
    Orphan(&'a str),
    /// Pods that use a PersistentVolumeClaim.
    VolumeClaim(&'a str, &'a str),
    /// Pods with any ResourceClaim or a template of one.
    ResourceClaims(&'a str),
    /// Pods that have finished and are not being deleted.
    Finished,
    /// VolumeAttachments of a PersistentVolume.
    Volume(&'a str),
}

impl Key<'_> {
    fn text(self) -> String {
        match self {
            Key::Node(node) => ["node", node].join(" "),
            Key::Label(namespace, label, value) => ["label", namespace, label, value].join(" "),
            Key::Selector(namespace, path) => ["selector", namespace, path].join(" "),
            Key::SelectorPrefix(namespace, path) => ["prefix", namespace, path].join(" "),
            Key::Orphan(namespace) => ["orphan", namespace].join(" "),
            Key::VolumeClaim(namespace, name) => ["pvc", namespace, name].join(" "),
            Key::ResourceClaims(namespace) => ["claims", namespace].join(" "),
            Key::Finished => "finished".to_owned(),
            Key::Volume(name) => ["volume", name].join(" "),
        }
    }
}

/// Returns the index function of a resource, if it has one.
pub fn of(resource: Resource<'_>) -> Option<IndexFunc> {
    let table: [(Resource<'_>, IndexFunc); 12] = [
        (PODS, pod),
        (SERVICES, plain_selector),
        (REPLICATIONCONTROLLERS, plain_selector),
        (REPLICASETS, |set| [label_selector(set), texts(orphan(set))].concat()),
        (DAEMONSETS, label_selector),
        (DEPLOYMENTS, label_selector),
        (JOBS, label_selector),
        (PODDISRUPTIONBUDGETS, label_selector),
        (STATEFULSETS, label_selector),
        (ENDPOINTSLICES, |slice| texts(labels(slice))),
        (CONTROLLERREVISIONS, |revision| texts(orphan(revision))),
        (VOLUMEATTACHMENTS, attachment),
    ];
    table.into_iter().find_map(|(kind, index)| (kind == resource).then_some(index))
}

/// Iterates over the objects that have a key, in arbitrary order.
pub fn find(informer: &Informer, key: Key<'_>) -> impl Iterator<Item = Arc<Value>> + use<> {
    informer.by_index(&key.text())
}

pub fn count(informer: &Informer, key: Key<'_>) -> usize {
    informer.count_by_index(&key.text())
}

/// Returns the pods of a namespace that a selector matches. Only those with its rarest label are read, or all if it
/// demands no value.
pub fn selected<T: Object>(pods: &Informer, namespace: &str, selector: &LabelSelector) -> Vec<Arc<T>> {
    let Some(requirements) = selector.requirements() else { return Vec::new() };
    let demands = requirements.iter().filter_map(|requirement| match (requirement.operator(), requirement.values()) {
        (Operator::In | Operator::Equals | Operator::DoubleEquals, [value]) => {
            Some(Key::Label(namespace, requirement.key(), value))
        }
        _ => None,
    });
    let rarest = demands.min_by_key(|key| count(pods, *key));
    let candidates = rarest.map_or_else(|| pods.cached_in(namespace), |key| pods.cached_by_index(&key.text()));
    candidates.iter().map(T::read).filter(|pod| pod.is_selected_by(selector)).collect()
}

/// Returns the Services, workloads or budgets that may select an object. Their selectors form a trie, of which this
/// walks the branches that the object's labels spell.
pub fn selecting(selectors: &Informer, object: &Value) -> Vec<Arc<Value>> {
    let namespace = meta::namespace(object);
    let labels: Vec<_> = pairs(meta::labels(object)).collect();
    if labels.len() > LABELS_MAX {
        return selectors.list_namespace(namespace);
    }
    let mut found: Vec<_> = find(selectors, Key::Selector(namespace, "")).collect();
    let mut branches = vec![(String::new(), &labels[..])];
    while let Some((prefix, rest)) = branches.pop() {
        for (at, pair) in rest.iter().enumerate() {
            let path = path(&prefix, *pair);
            found.extend(find(selectors, Key::Selector(namespace, &path)));
            if count(selectors, Key::SelectorPrefix(namespace, &path)) > 0 {
                branches.push((path, &rest[at + 1..]));
            }
        }
    }
    found
}

/// Extends a path, which spells labels with their values in the order of the labels.
fn path(prefix: &str, (label, value): (&str, &str)) -> String {
    [prefix, label, "=", value, ","].concat()
}

/// Returns what an owner can claim: its dependents and the orphans of its namespace, sorted by name.
pub fn candidates<T: Object>(informer: &Informer, owner: &Value) -> Vec<Arc<T>> {
    let namespace = meta::namespace(owner);
    // Orphans first: one that is adopted between the two reads is then found twice, and never missed.
    let orphans = informer.cached_by_index(&Key::Orphan(namespace).text());
    let mut found = dependents::<T>(informer, owner);
    found.retain(|object| object.namespace() == namespace);
    found.extend(orphans.iter().map(T::read));
    found.sort_by(|a, b| a.name().cmp(b.name()));
    found.dedup_by(|a, b| a.name() == b.name());
    found
}

/// Returns the objects that have a reference to an owner, in arbitrary order.
pub fn dependents<T: Object>(informer: &Informer, owner: &Value) -> Vec<Arc<T>> {
    informer.cached_by_owner_uid(meta::uid(owner)).iter().map(T::read).collect()
}

fn pod(pod: &Value) -> Vec<String> {
    let namespace = meta::namespace(pod);
    let claims: Vec<String> = pods::claims(pod).collect();
    let has_resource_claims = !tree::items(pod, &["spec", "resourceClaims"]).is_empty()
        || !tree::items(pod, &["status", "resourceClaimStatuses"]).is_empty()
        || pod["status"]["extendedResourceClaimStatus"].is_object();
    let others = [
        pod["spec"]["nodeName"].as_str().map(Key::Node),
        orphan(pod),
        has_resource_claims.then_some(Key::ResourceClaims(namespace)),
        (pods::is_finished(pod) && !pods::is_terminating(pod)).then_some(Key::Finished),
    ];
    let claims = claims.iter().map(|name| Key::VolumeClaim(namespace, name));
    texts(labels(pod).chain(claims).chain(others.into_iter().flatten()))
}

/// Indexes a selector that is a map. An empty one selects nothing.
fn plain_selector(object: &Value) -> Vec<String> {
    let demanded = tree::map_at(object, &["spec", "selector"]).filter(|labels| !labels.is_empty());
    demanded.map(|labels| selector(object, Some(labels))).unwrap_or_default()
}

/// Indexes a LabelSelector. One that has only expressions gets the empty path, which every lookup tries.
fn label_selector(object: &Value) -> Vec<String> {
    selector(object, tree::map_at(object, &["spec", "selector", "matchLabels"]))
}

fn selector(object: &Value, demanded: Option<&apimachinery::Map>) -> Vec<String> {
    let namespace = meta::namespace(object);
    let mut keys = Vec::new();
    let mut spelled = String::new();
    for pair in pairs(demanded).take(SELECTOR_DEPTH) {
        if !spelled.is_empty() {
            keys.push(Key::SelectorPrefix(namespace, &spelled).text());
        }
        spelled = path(&spelled, pair);
    }
    keys.push(Key::Selector(namespace, &spelled).text());
    keys
}

fn attachment(attachment: &Value) -> Vec<String> {
    let volume = tree::str_at(attachment, &["spec", "source", "persistentVolumeName"]);
    texts([Key::Node(tree::str_at(attachment, &["spec", "nodeName"])), Key::Volume(volume)])
}

fn labels(object: &Value) -> impl Iterator<Item = Key<'_>> {
    pairs(meta::labels(object)).map(|(label, value)| Key::Label(meta::namespace(object), label, value))
}

fn orphan(object: &Value) -> Option<Key<'_>> {
    meta::controller_of(object).is_none().then(|| Key::Orphan(meta::namespace(object)))
}

fn pairs(map: Option<&apimachinery::Map>) -> impl Iterator<Item = (&str, &str)> {
    map.into_iter().flatten().filter_map(|(label, value)| Some((label.as_str(), value.as_str()?)))
}

fn texts<'a>(keys: impl IntoIterator<Item = Key<'a>>) -> Vec<String> {
    keys.into_iter().map(Key::text).collect()
}
