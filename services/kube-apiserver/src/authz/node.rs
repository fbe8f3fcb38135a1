//! The Node authorizer. A kubelet may read what its own pods reference and write objects about its own node. Other node
//! services may read or annotate their own Node, or watch what is bound to it, and get everything else through RBAC.
//! Pure.

use super::node_identity::NodeIdentity;
use crate::request_info::Attributes;
use apimachinery::field_mask::FieldMask::{self, Except, Keep, Only, Skip};
use apimachinery::field_mask::METADATA;
use apimachinery::meta;
use apimachinery::tree::{items, str_at};
use serde_json::Value;
use std::collections::BTreeSet;

const READ: &[&str] = &["get", "list", "watch"];
const OWN: &[&str] = &["get", "create", "update", "patch", "delete"];
const MIRROR: &str = "kubernetes.io/config.mirror";

/// Permissions of every kubelet regardless of object name: (group, resource, verbs).
const ANY: &[(&str, &str, &[&str])] = &[
    ("", "services", READ),
    ("", "endpoints", &["get"]),
    ("", "events", &["create", "update", "patch"]),
    ("node.k8s.io", "runtimeclasses", READ),
    ("storage.k8s.io", "csidrivers", READ),
    ("certificates.k8s.io", "clustertrustbundles", READ),
    ("certificates.k8s.io", "certificatesigningrequests", &["create", "get", "list", "watch"]),
    ("authentication.k8s.io", "tokenreviews", &["create"]),
    ("authorization.k8s.io", "subjectaccessreviews", &["create"]),
    ("authorization.k8s.io", "localsubjectaccessreviews", &["create"]),
];

/// Cluster state that the rules query lazily.
pub trait Cluster {
    /// Tells whether the object is among the [`edges`] of a pod that is bound to the node.
    fn is_used_on(&self, node: &str, plural: &str, namespace: &str, name: &str) -> bool;
    /// Returns the namespace and name of each PersistentVolumeClaim among those edges.
    fn claims_on(&self, node: &str) -> Vec<(String, String)>;
    fn object(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Value>;
}

/// Authorizes a request of a node service. The error is upstream's reason, empty where upstream gives none.
pub fn authorize(own: &NodeIdentity<'_>, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    match own.service {
        None => authorize_kubelet(own.node, a, cluster),
        Some(service) if service.group == node_services::WATCH_PROXY => {
            let is_shared = (a.group.is_empty() && a.resource == "pods") || a.group == storage_api::GROUP;
            let is_own = a.field_selector.exact("spec.nodeName") == Some(own.node);
            require(a.verb == "watch" && a.subresource.is_empty() && is_shared && is_own, "")
        }
        Some(service) => {
            let target = (a.group.as_str(), a.resource.as_str(), a.subresource.as_str());
            let reads = service.reads_node && READ.contains(&verb(a));
            // NodeRestriction checks that the patch changes nothing else.
            let annotates = service.annotation().is_some() && a.verb == "patch" && a.name == own.node;
            require(a.path.is_none() && target == ("", "nodes", "") && (reads || annotates), "")?;
            authorize_nodes(own.node, a)
        }
    }
}

/// Authorizes a kubelet's request. Request bodies are checked later, by NodeRestriction.
fn authorize_kubelet(node: &str, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    if a.path.is_some() {
        return Err(String::new());
    }
    match (a.group.as_str(), a.resource.as_str(), a.subresource.as_str()) {
        ("", "secrets" | "configmaps", _) => authorize_read(node, a, cluster),
        ("", "persistentvolumeclaims", "status") => {
            require(matches!(a.verb.as_str(), "update" | "patch"), "can only get/update/patch this type")?;
            require_related(node, a, cluster)
        }
        ("", "persistentvolumeclaims" | "persistentvolumes", _)
        | ("resource.k8s.io", "resourceclaims", _)
        | ("storage.k8s.io", "volumeattachments", _) => authorize_get(node, a, cluster),
        ("", "serviceaccounts", "") if a.verb == "get" => require_related(node, a, cluster),
        ("", "serviceaccounts", sub) => {
            let one = a.verb == "create" && !a.name.is_empty();
            require(one, "can only create tokens for individual service accounts")?;
            require(sub == "token", "can only create token subresource of serviceaccount")?;
            require_related(node, a, cluster)
        }
        ("coordination.k8s.io", "leases", _) => {
            require(OWN.contains(&verb(a)), "can only get, create, update, patch, or delete a node lease")?;
            let home = a.namespace == "kube-node-lease";
            require(home, "can only access leases in the \"kube-node-lease\" system namespace")?;
            require(is_own_name(node, a), "can only access node lease with the same name as the requesting node")
        }
        ("storage.k8s.io", "csinodes", sub) => {
            require(OWN.contains(&verb(a)), "can only get, create, update, patch, or delete a CSINode")?;
            require(sub.is_empty(), "cannot authorize CSINode subresources")?;
            require(is_own_name(node, a), "can only access CSINode with the same name as the requesting node")
        }
        ("resource.k8s.io", "resourceslices", _) => authorize_slices(node, a, cluster),
        ("certificates.k8s.io", "podcertificaterequests", _) => authorize_pod_certificates(node, a, cluster),
        (storage_api::GROUP, ..) => require(
            is_own_storage(node, a),
            "can only list/watch with a spec.nodeName field selector, and patch a status",
        ),
        ("", "nodes", _) => authorize_nodes(node, a),
        ("", "pods", _) => authorize_pods(node, a, cluster),
        (group, ..) => {
            let resource = a.full_resource();
            let listed =
                |(g, r, verbs): &(&str, &str, &[&str])| *g == group && *r == resource && verbs.contains(&verb(a));
            require(ANY.iter().any(listed), "")
        }
    }
}

fn require(holds: bool, reason: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(reason.to_owned()) }
}

fn verb(a: &Attributes) -> &str {
    &a.verb
}

/// Returns true if the object is named after the node, or is being created and has no known name yet.
fn is_own_name(node: &str, a: &Attributes) -> bool {
    a.name == node || (a.verb == "create" && a.name.is_empty())
}

fn authorize_read(node: &str, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    require(READ.contains(&verb(a)), "can only read resources of this type")?;
    require(a.subresource.is_empty(), "cannot read subresource")?;
    require(!a.namespace.is_empty(), "can only read namespaced object of this type")?;
    require_related(node, a, cluster)
}

fn authorize_get(node: &str, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    // Our kubelet also watches a claim by name after expanding its volume, where upstream's polls.
    let watched = a.resource == "persistentvolumeclaims" && READ.contains(&verb(a)) && !a.name.is_empty();
    require(a.verb == "get" || watched, "can only get individual resources of this type")?;
    require(a.subresource.is_empty(), "cannot get subresource")?;
    require_related(node, a, cluster)
}

fn authorize_slices(node: &str, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    require(a.subresource.is_empty(), "cannot authorize ResourceSlice subresources")?;
    match verb(a) {
        "create" => Ok(()),
        "get" | "update" | "patch" | "delete" => require_related(node, a, cluster),
        "list" | "watch" | "deletecollection" => {
            let reason = "can only list/watch/deletecollection resourceslices with spec.nodeName field selector";
            require(a.field_selector.exact("spec.nodeName") == Some(node), reason)
        }
        _ => require(
            false,
            "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, patch, delete, deletecollection",
        ),
    }
}

fn authorize_pod_certificates(node: &str, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    require(a.subresource.is_empty(), "nodes may not access the status subresource of PodCertificateRequests")?;
    match verb(a) {
        "create" => Ok(()),
        "get" => require_related(node, a, cluster),
        "list" | "watch" => {
            let reason = "can only list/watch podcertificaterequests with nodeName field selector";
            require(a.field_selector.exact("spec.nodeName") == Some(node), reason)
        }
        _ => Err(String::new()),
    }
}

/// local-storage acts with the kubelet's identity. NodeRestriction checks whose status it writes.
fn is_own_storage(node: &str, a: &Attributes) -> bool {
    let is_own = a.field_selector.exact("spec.nodeName") == Some(node);
    matches!((a.subresource.as_str(), verb(a), is_own), ("", "list" | "watch", true) | ("status", "patch", _))
}

fn authorize_nodes(node: &str, a: &Attributes) -> Result<(), String> {
    match (a.subresource.as_str(), verb(a)) {
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
        // A list or watch gets its name from a `metadata.name` field selector.
        ("", "get" | "list" | "watch") if a.name == node => Ok(()),
        ("", "get" | "list" | "watch") => {
            let target = if a.name.is_empty() { "all nodes".to_owned() } else { format!("'{}'", a.name) };
            Err(format!("node '{node}' cannot read {target}, only its own Node object"))
        }
        _ => Err(String::new()),
    }
}

fn authorize_pods(node: &str, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    match (a.subresource.as_str(), verb(a)) {
        ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
        ("", "list" | "watch") if a.field_selector.exact("spec.nodeName") == Some(node) => Ok(()),
        ("", "list" | "watch") if a.name.is_empty() => {
            require(false, "can only list/watch pods with spec.nodeName field selector")
        }
        ("", "get" | "list" | "watch") => require_related(node, a, cluster),
        _ => Err(String::new()),
    }
}

/// Requires the object to belong to the node or to be used by a pod bound to it.
fn require_related(node: &str, a: &Attributes, cluster: &impl Cluster) -> Result<(), String> {
    require(!a.name.is_empty(), "No Object name found")?;
    let is_used = || cluster.is_used_on(node, &a.resource, &a.namespace, &a.name);
    let known = || cluster.object(&a.group, &a.resource, &a.namespace, &a.name);
    let found = match a.resource.as_str() {
        // Allow a get of a missing pod, so that it returns 404. A list or watch would also expose future pods of that
        // name.
        "pods" => known().map_or(a.verb == "get", |pod| pod["spec"]["nodeName"] == node),
        "volumeattachments" | "resourceslices" | "podcertificaterequests" => {
            known().is_some_and(|object| object["spec"]["nodeName"] == node)
        }
        "persistentvolumes" => mounts(node, &a.name, cluster),
        "secrets" => is_used() || (a.verb == "get" && is_volume_secret(node, a, cluster)),
        _ => is_used(),
    };
    if found { Ok(()) } else { Err(format!("no relationship found between node '{node}' and this object")) }
}

const CONTAINER: FieldMask = Only(&[("env", Only(&[("valueFrom", Keep)])), ("envFrom", Keep)]);
/// What [`edges`] needs of a pod. After a restart, it reads them all while the nodes wait.
pub const REFERRING: FieldMask = Except(&[
    METADATA,
    ("spec", Except(&[("containers", CONTAINER), ("initContainers", CONTAINER), ("tolerations", Skip)])),
    ("status", Except(&[("conditions", Skip), ("containerStatuses", Skip)])),
]);

/// Lists the objects that a pod lets its node read, as sorted `plural/name`: its edges in upstream's graph. A mirror
/// pod has none, since the kubelet creates it.
pub fn edges(pod: &Value) -> Box<[String]> {
    if pod["metadata"]["annotations"].get(MIRROR).is_some() {
        return Box::default();
    }
    let mut edges = BTreeSet::new();
    for plural in ["configmaps", "persistentvolumeclaims", "secrets", "serviceaccounts"] {
        edges.extend(references(&pod["spec"], plural).iter().map(|name| format!("{plural}/{name}")));
    }
    for volume in items(pod, &["spec", "volumes"]).iter().filter(|volume| volume.get("ephemeral").is_some()) {
        edges.insert(format!("persistentvolumeclaims/{}-{}", meta::name(pod), str_at(volume, &["name"])));
    }
    let claims = items(pod, &["spec", "resourceClaims"]).iter().chain(items(pod, &["status", "resourceClaimStatuses"]));
    for claim in claims.chain([&pod["status"]["extendedResourceClaimStatus"]]) {
        edges.extend(claim["resourceClaimName"].as_str().map(|name| format!("resourceclaims/{name}")));
    }
    edges.into_iter().collect()
}

/// Returns true if a pod of the node uses the claim that the volume is bound to.
fn mounts(node: &str, volume: &str, cluster: &impl Cluster) -> bool {
    let Some(volume) = cluster.object("", "persistentvolumes", "", volume) else { return false };
    let claim = |field: &str| volume["spec"]["claimRef"][field].as_str().unwrap_or_default().to_owned();
    let namespace = claim("namespace");
    let name = claim("name");
    !name.is_empty() && cluster.is_used_on(node, "persistentvolumeclaims", &namespace, &name)
}

/// Returns true if a volume used by a pod of the node references the secret.
fn is_volume_secret(node: &str, a: &Attributes, cluster: &impl Cluster) -> bool {
    let secret = format!("{}/{}", a.namespace, a.name);
    cluster.claims_on(node).iter().any(|(namespace, name)| {
        let claim = cluster.object("", "persistentvolumeclaims", namespace, name).unwrap_or_default();
        let volume = str_at(&claim, &["spec", "volumeName"]);
        // A claim can name any volume, so the volume must name the claim too.
        cluster.object("", "persistentvolumes", "", volume).is_some_and(|found| secrets_of(&found).contains(&secret))
            && mounts(node, volume, cluster)
    })
}

/// Lists the secrets that a PersistentVolume passes to a CSI node operation or an iSCSI login, as `namespace/name`.
fn secrets_of(volume: &Value) -> Box<[String]> {
    let csi = &volume["spec"]["csi"];
    let fields = ["nodeStageSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"];
    let references = fields.iter().map(|field| &csi[*field]).chain([&volume["spec"]["iscsi"]["secretRef"]]);
    references.filter_map(|it| Some(format!("{}/{}", it["namespace"].as_str()?, it["name"].as_str()?))).collect()
}

/// Returns the names that a pod spec references. `kind` is secrets, configmaps, persistentvolumeclaims or
/// serviceaccounts.
pub fn references<'a>(spec: &'a Value, kind: &str) -> Vec<&'a str> {
    // One walk for the few shapes: {"secretName": n}, {"secret"|"configMap": {"name": n}}, {"…KeyRef"|"…Ref": {"name":
    // n}}, claims and pull secrets.
    let (holders, direct): (&[&str], &[&str]) = match kind {
        "serviceaccounts" => {
            return spec["serviceAccountName"].as_str().filter(|n| !n.is_empty()).into_iter().collect();
        }
        "secrets" => {
            (&["secret", "secretRef", "secretKeyRef", "imagePullSecrets", "nodePublishSecretRef"], &["secretName"])
        }
        "configmaps" => (&["configMap", "configMapRef", "configMapKeyRef"], &[]),
        _ => (&[], &["claimName"]),
    };
    let mut found = Vec::new();
    collect_names(spec, holders, direct, &mut found);
    found
}

fn collect_names<'a>(value: &'a Value, holders: &[&str], direct: &[&str], found: &mut Vec<&'a str>) {
    match value {
        Value::Object(map) => {
            for (key, child) in map {
                if direct.contains(&key.as_str()) {
                    found.extend(child.as_str());
                }
                if holders.contains(&key.as_str()) {
                    let list = child.as_array().map_or(std::slice::from_ref(child), Vec::as_slice);
                    found.extend(list.iter().filter_map(|holder| holder.get("name")?.as_str()));
                }
                collect_names(child, holders, direct, found);
            }
        }
        Value::Array(list) => list.iter().for_each(|child| collect_names(child, holders, direct, found)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::selector::FieldSelector;
    use serde_json::json;

    struct World;

    impl Cluster for World {
        fn is_used_on(&self, node: &str, plural: &str, namespace: &str, name: &str) -> bool {
            let pods = [
                json!({"metadata": {"name": "p"}, "spec": {"serviceAccountName": "sa", "imagePullSecrets": [{"name": "pull"}],
                "containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "key", "key": "k"}}}], "envFrom": [{"configMapRef": {"name": "env"}}]}],
                "volumes": [{"secret": {"secretName": "vol"}}, {"projected": {"sources": [{"configMap": {"name": "kube-root-ca.crt"}}]}},
                    {"persistentVolumeClaim": {"claimName": "data"}}, {"name": "scratch", "ephemeral": {}}]}}),
                json!({"metadata": {"name": "static", "annotations": {MIRROR: "h"}}, "spec": {"serviceAccountName": "made-up"}}),
            ];
            let mut masked = pods.iter().map(|pod| REFERRING.decode(pod.to_string().as_bytes()).unwrap());
            (node, namespace) == ("n1", "d") && masked.any(|pod| edges(&pod).contains(&format!("{plural}/{name}")))
        }

        fn claims_on(&self, node: &str) -> Vec<(String, String)> {
            ["data", "p-scratch"].iter().filter(|_| node == "n1").map(|name| ("d".into(), (*name).into())).collect()
        }

        fn object(&self, _group: &str, plural: &str, _namespace: &str, name: &str) -> Option<Value> {
            let claim = |name: &str| json!({"spec": {"claimRef": {"namespace": "d", "name": name}}});
            let with_secret = |name: &str, secret: &str| {
                let mut volume = claim(name);
                volume["spec"]["csi"] = json!({"nodeStageSecretRef": {"namespace": "s", "name": secret}});
                volume
            };
            match (plural, name) {
                ("pods", "mine") => Some(json!({"spec": {"nodeName": "n1"}})),
                ("pods", "other") => Some(json!({"spec": {"nodeName": "n2"}})),
                ("volumeattachments", "here") => Some(json!({"spec": {"nodeName": "n1"}})),
                ("volumeattachments", "there") => Some(json!({"spec": {"nodeName": "n2"}})),
                ("persistentvolumeclaims", "data") => Some(json!({"spec": {"volumeName": "pv-data"}})),
                ("persistentvolumeclaims", "p-scratch") => Some(json!({"spec": {"volumeName": "pv-else"}})),
                ("persistentvolumes", "pv-data") => Some(with_secret("data", "stage")),
                ("persistentvolumes", "pv-scratch") => Some(claim("p-scratch")),
                ("persistentvolumes", "pv-else") => Some(with_secret("else", "else")),
                ("persistentvolumes", "pv-free") => Some(json!({"spec": {}})),
                _ => None,
            }
        }
    }

    fn request(verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> Attributes {
        let (resource, sub) = resource.split_once('/').unwrap_or((resource, ""));
        Attributes {
            verb: verb.into(),
            group: group.into(),
            resource: resource.into(),
            subresource: sub.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Default::default()
        }
    }

    fn check(verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool {
        authorize_kubelet("n1", &request(verb, group, resource, namespace, name), &World).is_ok()
    }

    #[test]
    fn a_kubelet_reads_only_what_its_pods_use() {
        for name in ["pull", "key", "vol"] {
            assert!(check("get", "", "secrets", "d", name), "{name}");
        }
        assert!(!check("get", "", "secrets", "d", "env"), "access to a ConfigMap does not grant the Secret");
        assert!(!check("get", "", "secrets", "e", "vol"), "another namespace");
        assert!(!check("list", "", "secrets", "d", ""));
        assert!(check("get", "", "secrets", "s", "stage"), "its volume's driver needs it");
        assert!(!check("watch", "", "secrets", "s", "stage") && !check("get", "", "secrets", "s", "else"));
        assert!(check("patch", "", "persistentvolumeclaims/status", "d", "data"));
        assert!(!check("patch", "", "persistentvolumeclaims/status", "d", "other"));
        assert!(check("get", "", "configmaps", "d", "kube-root-ca.crt"));
        assert!(check("create", "", "serviceaccounts/token", "d", "sa"));
        assert!(!check("create", "", "serviceaccounts/token", "d", "other"));
        for (volume, want) in
            [("pv-data", true), ("pv-scratch", true), ("pv-else", false), ("pv-free", false), ("no", false)]
        {
            assert_eq!(check("get", "", "persistentvolumes", "", volume), want, "{volume}");
        }
    }

    #[test]
    fn a_kubelet_writes_about_its_own_node() {
        assert!(check("patch", "", "nodes/status", "", "n1"));
        assert!(check("update", "coordination.k8s.io", "leases", "kube-node-lease", "n1"));
        assert!(!check("update", "coordination.k8s.io", "leases", "kube-node-lease", "n2"));
        assert!(!check("create", "apps", "deployments", "d", ""));
    }

    #[test]
    fn a_kubelet_sees_its_own_node_and_pods() {
        assert!(check("get", "", "nodes", "", "n1") && check("watch", "", "nodes", "", "n1"));
        assert!(!check("get", "", "nodes", "", "n2") && !check("list", "", "nodes", "", ""));
        assert!(check("get", "", "pods", "d", "mine") && check("get", "", "pods", "d", "gone"));
        assert!(!check("get", "", "pods", "d", "other"));
        for (selector, want) in [
            ("spec.nodeName=n1", true),
            ("a=b,spec.nodeName==n1", true),
            (r"metadata.name!=a\,spec.nodeName\=n1", false),
            ("spec.nodeName=n2", false),
            ("", false),
            ("spec.nodeName!=n1", false),
        ] {
            let field_selector = FieldSelector::parse(selector).expect("a selector");
            let a = Attributes { field_selector, ..request("watch", "", "pods", "", "") };
            assert_eq!(authorize_kubelet("n1", &a, &World).is_ok(), want, "{selector}");
        }
    }

    #[test]
    fn denial_includes_reason() {
        const UNRELATED: &str = "no relationship found between node 'n1' and this object";
        let table = [
            ("get", "", "secrets", "d", "env", UNRELATED),
            ("list", "", "secrets", "", "", "can only read namespaced object of this type"),
            ("list", "", "secrets", "d", "", "No Object name found"),
            ("delete", "", "configmaps", "d", "env", "can only read resources of this type"),
            ("list", "", "persistentvolumeclaims", "d", "", "can only get individual resources of this type"),
            ("get", "", "nodes", "", "n2", "node 'n1' cannot read 'n2', only its own Node object"),
            ("list", "", "nodes", "", "", "node 'n1' cannot read all nodes, only its own Node object"),
            ("watch", "", "pods", "", "", "can only list/watch pods with spec.nodeName field selector"),
            ("get", "", "pods", "d", "other", UNRELATED),
            ("get", "storage.k8s.io", "volumeattachments", "", "here", ""),
            ("get", "storage.k8s.io", "volumeattachments", "", "there", UNRELATED),
            ("get", "storage.k8s.io", "volumeattachments", "", "gone", UNRELATED),
            ("list", "storage.k8s.io", "volumeattachments", "", "", "can only get individual resources of this type"),
            ("create", "", "serviceaccounts/token", "d", "made-up", UNRELATED),
            ("create", "", "serviceaccounts", "d", "", "can only create tokens for individual service accounts"),
            (
                "get",
                "coordination.k8s.io",
                "leases",
                "d",
                "n1",
                "can only access leases in the \"kube-node-lease\" system namespace",
            ),
            (
                "get",
                "storage.k8s.io",
                "csinodes",
                "",
                "n2",
                "can only access CSINode with the same name as the requesting node",
            ),
            ("create", "storage.k8s.io", "csinodes", "", "", ""),
        ];
        for (verb, group, resource, namespace, name, want) in table {
            let decided = authorize_kubelet("n1", &request(verb, group, resource, namespace, name), &World);
            assert_eq!(decided.err().unwrap_or_default(), want, "{verb} {resource} {name}");
        }
        let other = authorize_kubelet("n1", &request("create", "apps", "deployments", "d", ""), &World);
        assert_eq!(other, Err(String::new()), "no opinion, so other authorizers decide");
    }

    #[test]
    fn another_service_reads_its_own_node_at_most() {
        let may = |user: &str, verb: &str, resource: &str, name: &str| {
            let group = user.rsplit_once(':').expect("a node").0.to_owned();
            let user = crate::user::UserInfo::authenticated(user, [group]);
            let own = NodeIdentity::of(&user).expect("of a node");
            authorize(&own, &request(verb, "", resource, "", name), &World).is_ok()
        };
        assert!(
            may("system:kube-proxy:n1", "get", "nodes", "n1") && may("system:kube-proxy:n1", "watch", "nodes", "n1")
        );
        assert!(may("system:pod-network:n1", "patch", "nodes", "n1"));
        for (user, verb, resource, name) in [
            ("system:pod-network:n1", "patch", "nodes", "n2"),
            ("system:pod-network:n1", "patch", "nodes/status", "n1"),
            ("system:pod-network:n1", "update", "nodes", "n1"),
            ("system:kube-proxy:n1", "get", "nodes", "n2"),
            ("system:kube-proxy:n1", "list", "nodes", ""),
            ("system:kube-proxy:n1", "patch", "nodes", "n1"),
            ("system:kube-proxy:n1", "patch", "nodes/status", "n1"),
            ("system:kube-proxy:n1", "get", "pods", "mine"),
            ("system:cluster-dns:n1", "get", "nodes", "n1"),
            ("system:pod-network:n1", "create", "nodes", ""),
        ] {
            assert!(!may(user, verb, resource, name), "{user} may {verb} {resource} {name}");
        }
    }
}
