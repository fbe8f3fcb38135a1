//! Compares the permissions of every cluster identity with `permissions.txt`, so each new one needs a line there.
//! Then attempts attacks with the certificates of a worker's services.

mod attacks;
mod signers;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::{Value, json};

use super::session::Session;
use crate::support::stack::Stack;

/// Users and their groups, for a node named n1. The first user's permissions are subtracted from all others.
const USERS: &[(&str, &[&str])] = &[
    ("somebody", &[]),
    ("system:node:n1", &["system:nodes"]),
    ("system:serviceaccount:default:default", &["system:serviceaccounts", "system:serviceaccounts:default"]),
    ("kube-apiserver-kubelet-client", &[]),
    ("system:kube-controller-manager", &[]),
    ("system:kube-scheduler", &[]),
    ("system:gateway", &[]),
    ("system:local-storage", &[]),
    ("system:machined", &[]),
    ("system:metal-controller-manager", &[]),
    ("system:telemetry", &[]),
    ("admin", &["system:masters"]),
];
const NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];
const VERBS: [&str; 8] = ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
const AUTHORIZATION: &str = "/apis/authorization.k8s.io/v1";

/// Allowed verbs by resource.
type Permissions = BTreeMap<String, BTreeSet<String>>;

/// Lists [`USERS`] and the identities of the node services.
pub fn identities() -> impl Iterator<Item = (String, &'static [&'static str])> {
    let services = node_services::node_clients();
    let services = services.map(|client| (format!("{}:n1", client.group), std::slice::from_ref(&client.group)));
    USERS.iter().map(|(user, groups)| ((*user).to_owned(), *groups)).chain(services)
}

pub async fn run(stack: Stack) -> Result<()> {
    let mut admin = Session::open(stack.api_address(), &stack.tls_of("root", &["system:masters"])?).await?;
    for node in ["n1", "other"] {
        create_node_objects(&mut admin, node).await.with_context(|| format!("creating the objects of {node}"))?;
    }
    let resources = resources(&mut admin).await?;
    let mut found = BTreeSet::new();
    let mut baseline = Permissions::new();
    for (ref user, groups) in identities() {
        let mut permissions = rbac_permissions(&mut admin, user, groups).await?;
        if user.ends_with(":n1") {
            add_node_permissions(&mut admin, user, groups, &resources, &mut permissions).await?;
        }
        remove_implied(&mut permissions, &baseline);
        for (target, verbs) in &permissions {
            found.insert(format!(
                "{user}  {target}: {}",
                verbs.iter().map(String::as_str).collect::<Vec<_>>().join(" ")
            ));
        }
        if baseline.is_empty() {
            baseline = permissions;
        }
    }
    compare(&found)?;
    println!("  {} identities have {} permissions", identities().count(), found.len());
    attacks::run(&stack, &mut admin).await?;
    signers::run(&stack, &mut admin).await
}

/// Fails with the changes that `permissions.txt` needs.
fn compare(found: &BTreeSet<String>) -> Result<()> {
    let mut user = "";
    let mut listed = BTreeSet::new();
    for line in include_str!("permissions.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix("  ") {
            Some(permission) => drop(listed.insert(format!("{user}  {permission}"))),
            None => user = line,
        }
    }
    let lines = |sign: &str, lines: Vec<&String>| lines.iter().map(|l| format!("{sign} {l}\n")).collect::<String>();
    let new = found.difference(&listed).collect::<Vec<_>>();
    let gone = listed.difference(found).collect::<Vec<_>>();
    let differ = lines("+", new) + &lines("-", gone);
    ensure!(differ.is_empty(), "permissions.txt does not match the actual permissions:\n{differ}");
    Ok(())
}

/// Removes permissions that a wildcard covers or that every user has.
fn remove_implied(permissions: &mut Permissions, baseline: &Permissions) {
    let everything = permissions.get("*").cloned().unwrap_or_default();
    for (target, verbs) in permissions.iter_mut() {
        let common = baseline.get(target);
        let is_path = target.starts_with('/');
        verbs.retain(|verb| {
            let covered = target != "*" && !is_path && (everything.contains(verb) || everything.contains("*"));
            !covered && common.is_none_or(|common| !common.contains(verb))
        });
    }
    permissions.retain(|_, verbs| !verbs.is_empty());
}

/// Lists the RBAC permissions that the server reports. Namespaced ones include their namespace.
async fn rbac_permissions(admin: &mut Session, user: &str, groups: &[&str]) -> Result<Permissions> {
    let mut headers = vec![("content-type", "application/json"), ("impersonate-user", user)];
    headers.extend(groups.iter().map(|group| ("impersonate-group", *group)));
    let mut places: BTreeMap<(String, String), Vec<&str>> = BTreeMap::new();
    for namespace in NAMESPACES {
        let body = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": {"namespace": namespace}});
        let path = format!("{AUTHORIZATION}/selfsubjectrulesreviews");
        let response = admin.request_with(Method::POST, &path, &headers, body.to_string().into()).await?;
        ensure!(response.status == 201, "the rules of {user}: {} {}", response.status, response.json());
        let status = &response.json()["status"];
        let rules = ["resourceRules", "nonResourceRules"].into_iter().flat_map(|kind| list(&status[kind]));
        let permissions: BTreeSet<(String, String)> = rules.flat_map(expand_rule).collect();
        for permission in permissions {
            places.entry(permission).or_default().push(namespace);
        }
    }
    let mut permissions = Permissions::new();
    for ((target, verb), namespaces) in places {
        let place =
            if namespaces.len() == NAMESPACES.len() { String::new() } else { format!(" in {}", namespaces.join(", ")) };
        permissions.entry(target + &place).or_default().insert(verb);
    }
    Ok(permissions)
}

/// Expands a rule into pairs of resource and verb.
fn expand_rule(rule: &Value) -> Vec<(String, String)> {
    let texts = |field: &str| list(&rule[field]).filter_map(Value::as_str).collect::<Vec<_>>();
    let names = texts("resourceNames");
    let names = if names.is_empty() { String::new() } else { format!(" named {}", names.join(", ")) };
    let mut targets: Vec<String> =
        texts("nonResourceURLs").into_iter().map(|path| format!("/{}", path.trim_start_matches('/'))).collect();
    for group in texts("apiGroups") {
        targets.extend(texts("resources").into_iter().map(|resource| qualified_name(group, resource) + &names));
    }
    let verbs = texts("verbs");
    targets.iter().flat_map(|target| verbs.iter().map(|verb| (target.clone(), (*verb).to_owned()))).collect()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// A resource as kubectl writes it: `deployments.apps/scale`.
fn qualified_name(group: &str, resource: &str) -> String {
    let (plural, sub) = resource.split_once('/').unwrap_or((resource, ""));
    let group = if matches!(group, "" | "*") { String::new() } else { format!(".{group}") };
    if sub.is_empty() { format!("{plural}{group}") } else { format!("{plural}{group}/{sub}") }
}

/// Every resource and subresource with its group, and whether it has namespaces.
async fn resources(admin: &mut Session) -> Result<BTreeMap<(String, String), bool>> {
    let groups = admin.get("/apis").await?.json();
    let versions = list(&groups["groups"]).flat_map(|group| list(&group["versions"]));
    let mut paths = vec!["/api/v1".to_owned()];
    paths.extend(versions.filter_map(|version| Some(format!("/apis/{}", version["groupVersion"].as_str()?))));
    let mut all = BTreeMap::new();
    for path in paths {
        let group = path.strip_prefix("/apis/").and_then(|rest| rest.split('/').next()).unwrap_or_default();
        for resource in list(&admin.get(&path).await?.json()["resources"]) {
            let name = resource["name"].as_str().context("a name")?;
            all.insert((group.to_owned(), name.to_owned()), resource["namespaced"] == true);
        }
    }
    ensure!(all.len() > 100, "only {} resources", all.len());
    Ok(all)
}

/// Adds what the Node authorizer allows. It cannot list its rules, so every verb and resource is probed, first for
/// another node's objects, then for those of n1.
async fn add_node_permissions(
    admin: &mut Session,
    user: &str,
    groups: &[&str],
    resources: &BTreeMap<(String, String), bool>,
    permissions: &mut Permissions,
) -> Result<()> {
    for ((group, resource), namespaced) in resources {
        for verb in VERBS {
            for (name, kind) in [("other", ""), ("n1", " (own)")] {
                let attributes = resource_attributes(group, resource, *namespaced, verb, name);
                let groups = [groups, &["system:authenticated"]].concat();
                let spec = json!({"user": user, "groups": groups, "resourceAttributes": attributes});
                let review =
                    json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec});
                let response = admin.create(&format!("{AUTHORIZATION}/subjectaccessreviews"), &review).await?;
                if response["status"]["allowed"] == true {
                    permissions.entry(qualified_name(group, resource) + kind).or_default().insert(verb.to_owned());
                    break;
                }
            }
        }
    }
    Ok(())
}

/// The attributes of a request for an object that belongs to the node `name`, or for a collection: all of it for the
/// other node, and what is selected by name or `spec.nodeName` for n1.
fn resource_attributes(group: &str, resource: &str, namespaced: bool, verb: &str, name: &str) -> Value {
    let (plural, sub) = resource.split_once('/').unwrap_or((resource, ""));
    let mut attributes = json!({"group": group, "version": "v1", "resource": plural, "subresource": sub, "verb": verb});
    let own = name == "n1";
    let collection = matches!(verb, "list" | "watch" | "deletecollection");
    if namespaced && (own || !collection) {
        attributes["namespace"] = if plural == "leases" { "kube-node-lease" } else { "default" }.into();
    }
    if own && collection && matches!(plural, "pods" | "resourceslices" | "podcertificaterequests") {
        let requirement = json!({"key": "spec.nodeName", "operator": "In", "values": [name]});
        attributes["fieldSelector"] = json!({"requirements": [requirement]});
    } else if (own || !collection) && (verb != "create" || !sub.is_empty()) {
        attributes["name"] = name.into();
    }
    attributes
}

/// Creates a Node, a pod on it and the objects that a pod can reference, all with the same name.
async fn create_node_objects(admin: &mut Session, node: &str) -> Result<()> {
    let core = "/api/v1/namespaces/default";
    let meta = json!({"name": node});
    admin.create("/api/v1/nodes", &json!({"metadata": meta})).await?;
    admin.create(&format!("{core}/serviceaccounts"), &json!({"metadata": meta})).await?;
    let certificate = json!({"podCertificate": {"signerName": signers::SIGNER, "keyType": "ED25519", "keyPath": "k"}});
    let volumes = json!([{"name": "s", "secret": {"secretName": node}}, {"name": "c", "configMap": {"name": node}},
        {"name": "v", "persistentVolumeClaim": {"claimName": node}},
        {"name": "p", "projected": {"sources": [certificate]}}]);
    let spec = json!({"nodeName": node, "serviceAccountName": node, "containers": [{"name": "c", "image": "i"}], "volumes": volumes,
        "resourceClaims": [{"name": "r", "resourceClaimName": node}]});
    admin.create(&format!("{core}/pods"), &json!({"metadata": meta, "spec": spec})).await?;
    let mut request = signers::request(admin, node).await?;
    request["metadata"] = meta.clone();
    admin.create(signers::REQUESTS, &request).await?;
    let volume = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "csi": {"driver": "d.example", "volumeHandle": node},
        "claimRef": {"namespace": "default", "name": node}});
    admin.create("/api/v1/persistentvolumes", &json!({"metadata": meta, "spec": volume})).await?;
    let attachment = json!({"attacher": "d.example", "nodeName": node, "source": {"persistentVolumeName": node}});
    let storage = "/apis/storage.k8s.io/v1/volumeattachments";
    admin.create(storage, &json!({"metadata": meta, "spec": attachment})).await?;
    let slice = json!({"driver": "d.example", "nodeName": node, "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}});
    admin.create("/apis/resource.k8s.io/v1/resourceslices", &json!({"metadata": meta, "spec": slice})).await.map(drop)
}
