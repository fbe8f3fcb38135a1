//! The indexes of the informer caches. They spare a controller the objects that a change does not concern.
//!
//! [`of`] says which [`Key`]s an object has, and [`find`], [`selected`] and [`selecting`] look objects up by them.

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::selector::{LabelSelector, Operator};
use apimachinery::{meta, tree};
use client::Resource;
use client::resource::{
    CLUSTERROLES, DEPLOYMENTS, ENDPOINTSLICES, PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS, REPLICASETS, SECRETS,
    SERVICES,
};
use component_helpers::storage;
use controller::{IndexFunc, Informer};
use serde_json::Value;

use crate::object::Object;
use crate::resource::{
    CLUSTERTRUSTBUNDLES, CONTROLLERREVISIONS, DAEMONSETS, DEVICETAINTRULES, JOBS, PODDISRUPTIONBUDGETS,
    REPLICATIONCONTROLLERS, RESOURCECLAIMS, RESOURCESLICES, STATEFULSETS, STORAGECLASSES, VOLUMEATTACHMENTS,
};
use crate::{devices, pods};

/// The labels of a selector that are indexed. Charts have up to three, of which all but one are shared.
const SELECTOR_DEPTH: usize = 4;
/// With more labels, trying their combinations could cost more than reading all selectors.
const LABELS_MAX: usize = 32;

/// What objects are looked up by. Keys of namespaced things begin with the namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key<'a> {
    /// Pods and VolumeAttachments on a node.
    Node(&'a str),
    /// Pods, EndpointSlices, ClusterRoles and orphans with a label and its value.
    Label(&'a str, &'a str, &'a str),
    /// Services, workloads and PodDisruptionBudgets by the [`path`] of their selector.
    Selector(&'a str, &'a str),
    /// Those whose selector's path is longer and begins with this.
    SelectorPrefix(&'a str, &'a str),
    /// Pods, ReplicaSets and ControllerRevisions that no controller owns.
    Orphan(&'a str),
    /// Pods that use a PersistentVolumeClaim, and volumes whose claimRef names it.
    VolumeClaim(&'a str, &'a str),
    /// Pods that use a ResourceClaim.
    ResourceClaim(&'a str, &'a str),
    /// Pods that use a ResourceClaimTemplate.
    ClaimTemplate(&'a str, &'a str),
    /// ResourceSlices, allocated ResourceClaims and DeviceTaintRules by driver and pool. An empty one stands for any.
    Devices(&'a str, &'a str),
    /// Volumes of a StorageClass that name no claim, and claims that name no volume.
    Unbound(&'a str),
    /// Volumes and claims that refer to a VolumeAttributesClass.
    AttributesClass(&'a str),
    /// StorageClasses that are marked as the default.
    DefaultClass,
    /// Volumes of a CSI driver.
    Driver(&'a str),
    /// PersistentVolumeClaims that are being deleted.
    Terminating(&'a str),
    /// Secrets that hold a token of a ServiceAccount.
    TokenOf(&'a str, &'a str),
    /// Those of all ServiceAccounts.
    AccountToken,
    /// Secrets of a namespace that have the type of a bootstrap token.
    BootstrapToken(&'a str),
    /// ClusterRoles with an aggregation rule.
    Aggregated,
    /// VolumeAttachments and claims that name a PersistentVolume.
    Volume(&'a str),
    /// ClusterTrustBundles of a signer.
    Signer(&'a str),
}

impl<'a> Key<'a> {
    pub fn of_slice(slice: &'a Value) -> Self {
        Key::Devices(tree::str_at(slice, &["spec", "driver"]), tree::str_at(slice, &["spec", "pool", "name"]))
    }

    /// Returns the key of an allocated device, or of a rule's device selector.
    pub fn of_device(device: &'a Value) -> Self {
        Key::Devices(tree::str_at(device, &["driver"]), tree::str_at(device, &["pool"]))
    }

    /// A DeviceTaintRule without a selector selects nothing.
    pub fn of_rule(rule: &'a Value) -> Option<Self> {
        tree::at(rule, &["spec", "deviceSelector"]).map(Key::of_device)
    }

    /// Returns the keys of all rules that may select a device of a ResourceClaim.
    pub fn of_allocation(claim: &'a Value) -> BTreeSet<Self> {
        devices::results(claim).iter().map(Key::of_device).flat_map(Key::with_wildcards).collect()
    }

    fn with_wildcards(self) -> Vec<Self> {
        let Key::Devices(driver, pool) = self else { return vec![self] };
        vec![self, Key::Devices(driver, ""), Key::Devices("", pool), Key::Devices("", "")]
    }

    fn text(self) -> String {
        match self {
            Key::Node(node) => ["node", node].join(" "),
            Key::Label(namespace, label, value) => ["label", namespace, label, value].join(" "),
            Key::Selector(namespace, path) => ["selector", namespace, path].join(" "),
            Key::SelectorPrefix(namespace, path) => ["prefix", namespace, path].join(" "),
            Key::Orphan(namespace) => ["orphan", namespace].join(" "),
            Key::VolumeClaim(namespace, name) => ["pvc", namespace, name].join(" "),
            Key::ResourceClaim(namespace, name) => ["claim", namespace, name].join(" "),
            Key::ClaimTemplate(namespace, name) => ["template", namespace, name].join(" "),
            Key::Devices(driver, pool) => ["devices", driver, pool].join(" "),
            Key::Unbound(class) => ["unbound", class].join(" "),
            Key::AttributesClass(name) => ["attributes", name].join(" "),
            Key::DefaultClass => "default".to_owned(),
            Key::Driver(name) => ["driver", name].join(" "),
            Key::Terminating(namespace) => ["terminating", namespace].join(" "),
            Key::TokenOf(namespace, account) => ["token", namespace, account].join(" "),
            Key::AccountToken => "token".to_owned(),
            Key::BootstrapToken(namespace) => ["bootstrap", namespace].join(" "),
            Key::Aggregated => "aggregated".to_owned(),
            Key::Volume(name) => ["volume", name].join(" "),
            Key::Signer(name) => ["signer", name].join(" "),
        }
    }
}

/// Returns the index function of a resource, if it has one.
pub fn of(resource: Resource<'_>) -> Option<IndexFunc> {
    let table: [(Resource<'_>, IndexFunc); _] = [
        (PODS, pod),
        (SERVICES, plain_selector),
        (REPLICATIONCONTROLLERS, plain_selector),
        (REPLICASETS, |set| [label_selector(set), adoptable(set)].concat()),
        (DAEMONSETS, label_selector),
        (DEPLOYMENTS, label_selector),
        (JOBS, label_selector),
        (PODDISRUPTIONBUDGETS, label_selector),
        (STATEFULSETS, label_selector),
        (ENDPOINTSLICES, |slice| texts(labels(slice))),
        (CONTROLLERREVISIONS, adoptable),
        (VOLUMEATTACHMENTS, attachment),
        (PERSISTENTVOLUMES, volume),
        (PERSISTENTVOLUMECLAIMS, volume_claim),
        (RESOURCECLAIMS, |claim| texts(Key::of_allocation(claim))),
        (RESOURCESLICES, |slice| texts(Key::of_slice(slice).with_wildcards())),
        (DEVICETAINTRULES, |rule| texts(Key::of_rule(rule))),
        (STORAGECLASSES, |class| texts(storage::is_default_class(class).then_some(Key::DefaultClass))),
        (SECRETS, secret),
        (CLUSTERTRUSTBUNDLES, |bundle| texts(bundle["spec"]["signerName"].as_str().map(Key::Signer))),
        (CLUSTERROLES, |role| texts(labels(role).chain(role.get("aggregationRule").map(|_| Key::Aggregated)))),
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

/// Returns the pods of a namespace, or the ClusterRoles, that a selector matches. Only those with its rarest label are
/// read, or all if it demands no value.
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

/// Returns what an owner can claim: its dependents and the orphans that its selector may match, sorted by name.
pub fn candidates<T: Object>(informer: &Informer, owner: &Value) -> Vec<Arc<T>> {
    let namespace = meta::namespace(owner);
    let selector = &owner["spec"]["selector"];
    // That of a ReplicationController is a plain map.
    let demanded = pairs(selector["matchLabels"].as_object().or(selector.as_object()));
    let keys = demanded.map(|(label, value)| Key::Label(namespace, label, value)).chain([Key::Orphan(namespace)]);
    let rarest = keys.min_by_key(|key| count(informer, *key)).unwrap_or(Key::Orphan(namespace));
    // Orphans first: one that is adopted between the two reads is then found twice, and never missed.
    let orphans = informer.cached_by_index(&rarest.text());
    let mut found = dependents::<T>(informer, owner);
    found.retain(|object| object.namespace() == namespace);
    found.extend(orphans.iter().map(T::read).filter(|object| object.controller().is_none()));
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
    let others = [pod["spec"]["nodeName"].as_str().map(Key::Node), orphan(pod)];
    let claims = claims.iter().map(|name| Key::VolumeClaim(namespace, name));
    let claims = claims.chain(devices::claims_of(pod).map(|name| Key::ResourceClaim(namespace, name)));
    let templates = devices::templates_of(pod).map(|name| Key::ClaimTemplate(namespace, name));
    texts(labels(pod).chain(claims).chain(templates).chain(others.into_iter().flatten()))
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

fn volume(volume: &Value) -> Vec<String> {
    let binding = match &volume["spec"]["claimRef"] {
        Value::Null => Key::Unbound(storage::class_of(volume)),
        claim => Key::VolumeClaim(tree::str_at(claim, &["namespace"]), tree::str_at(claim, &["name"])),
    };
    let driver = volume["spec"]["csi"]["driver"].as_str().map(Key::Driver);
    texts(attributes_classes(volume).chain([binding]).chain(driver))
}

fn volume_claim(claim: &Value) -> Vec<String> {
    let binding = match tree::str_at(claim, &["spec", "volumeName"]) {
        "" => Key::Unbound(storage::class_of(claim)),
        name => Key::Volume(name),
    };
    let terminating = meta::deletion_timestamp(claim).map(|_| Key::Terminating(meta::namespace(claim)));
    texts(attributes_classes(claim).chain([binding]).chain(terminating))
}

fn attributes_classes(user: &Value) -> impl Iterator<Item = Key<'_>> {
    storage::attributes_classes(user).into_iter().filter(|name| !name.is_empty()).map(Key::AttributesClass)
}

fn secret(secret: &Value) -> Vec<String> {
    let namespace = meta::namespace(secret);
    let account = meta::annotation(secret, "kubernetes.io/service-account.name").unwrap_or_default();
    match tree::str_at(secret, &["type"]) {
        "kubernetes.io/service-account-token" => texts([Key::AccountToken, Key::TokenOf(namespace, account)]),
        "bootstrap.kubernetes.io/token" => texts([Key::BootstrapToken(namespace)]),
        _ => Vec::new(),
    }
}

/// Indexes an object for [`candidates`], which needs the labels of orphans only.
fn adoptable(object: &Value) -> Vec<String> {
    orphan(object).map(|key| texts(labels(object).chain([key]))).unwrap_or_default()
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
