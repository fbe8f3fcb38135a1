//! What the services of a worker with the default configuration list and watch, and a client that does so cheaply.
//!
//! It makes the requests of `client::Informer`, but parses only what a hollow node acts on. Otherwise the nodes would
//! take most of the host's processors.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use client::resource::CLUSTERROLES;
use client::{Client, Resource, query_string};
use daemon::backoff::Backoff;
use futures_util::StreamExt as _;
use memchr::memmem;
use serde_json::json;

use super::node::Fleet;

pub const KUBELET: &str = "system:node";
const SERVICES: &str = "/api/v1/services?";
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices?";
const OWN_NODE: &str = "/api/v1/nodes?fieldSelector=metadata.name%3D{node}";
pub const OWN_PODS: &str = "/api/v1/pods?fieldSelector=spec.nodeName%3D{node}";

/// The user of each process without the node's name, and its collections. The kubelet comes first, and also watches its
/// pods and what they mount.
pub const PROCESSES: [(&str, &[&str]); 8] = [
    (KUBELET, &[SERVICES, OWN_NODE, "/apis/storage.k8s.io/v1/csidrivers?"]),
    ("system:pod-network", &["/api/v1/nodes?", "/apis/networking.k8s.io/v1/networkpolicies?"]),
    (
        "system:kube-proxy",
        &[
            SERVICES,
            SLICES,
            OWN_NODE,
            "/api/v1/namespaces?labelSelector=corten.dev%2Fbudget-factor",
            "/apis/networking.k8s.io/v1/servicecidrs?",
        ],
    ),
    (
        "system:cluster-dns",
        &[
            SERVICES,
            SLICES,
            "/api/v1/namespaces?",
            "/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3Dcluster-dns",
        ],
    ),
    // machined
    (
        "system:kube-proxy",
        &["/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?fieldSelector=metadata.name%3Dkubernetes"],
    ),
    // device-manager
    (KUBELET, &[OWN_NODE]),
    // local-storage
    (
        KUBELET,
        &[
            "/apis/storage.corten.dev/v1/localvolumes?fieldSelector=spec.nodeName%3D{node}",
            "/apis/storage.corten.dev/v1/localsnapshots?fieldSelector=spec.nodeName%3D{node}",
            "/apis/storage.corten.dev/v1/storagenodes?fieldSelector=spec.nodeName%3D{node}",
        ],
    ),
    // telemetry
    (KUBELET, &[OWN_PODS]),
];

const VERSION: &[u8] = b"\"resourceVersion\":\"";
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5)).jitter(1.0);

/// What a server has sent.
pub enum Received<'a> {
    /// A page of a list.
    Page(&'a str),
    /// Whole events, one on each line.
    Events(&'a [u8]),
}

/// Lists and watches a collection, whose path has a query. Returns only if the server lacks it, as upstream's lacks
/// Corten's own resources.
pub async fn reflect(client: Client, path: String, fleet: &Fleet, mut receive: impl FnMut(Received<'_>)) {
    let mut retry = RETRY;
    let mut version = String::new();
    loop {
        let step = match version.is_empty() {
            true => list(&client, &path, fleet, &mut receive).await.map(|listed| version = listed),
            false => watch(&client, &path, &mut version, fleet, &mut receive).await,
        };
        match step {
            Ok(()) if !version.is_empty() => retry.reset(),
            Ok(()) => tokio::time::sleep(retry.next_delay()).await,
            Err(error)
                if path.contains(".corten.dev/") && error.status().is_some_and(|it| matches!(it.code, 403 | 404)) =>
            {
                return;
            }
            Err(error) => {
                fleet.failed(&error);
                tokio::time::sleep(retry.next_delay()).await;
            }
        }
    }
}

async fn list(
    client: &Client,
    path: &str,
    fleet: &Fleet,
    receive: &mut impl FnMut(Received<'_>),
) -> Result<String, client::Error> {
    fleet.lists.fetch_add(1, Ordering::Relaxed);
    let mut token = String::new();
    loop {
        let query = query_string(&[("limit", "500"), ("continue", &token)]);
        let page = client.get_text(&format!("{path}&{}", &query[1..])).await?;
        fleet.received_bytes.fetch_add(page.len() as u64, Ordering::Relaxed);
        receive(Received::Page(&page));
        // The list's own metadata precedes the items. That of a custom resource follows them, but its lists are empty.
        let head = page.split_once("\"items\":[{").map_or(&*page, |(head, _)| head).as_bytes();
        token = value_of(head, b"\"continue\":\"").unwrap_or_default().to_owned();
        if token.is_empty() {
            return Ok(value_of(head, VERSION).unwrap_or_default().to_owned());
        }
    }
}

/// Advances `version` until the watch ends, and clears it if it has expired.
async fn watch(
    client: &Client,
    path: &str,
    version: &mut String,
    fleet: &Fleet,
    receive: &mut impl FnMut(Received<'_>),
) -> Result<(), client::Error> {
    let path = format!("{path}&watch=true&allowWatchBookmarks=true&resourceVersion={version}");
    let mut chunks = client.get_stream(&path).await?;
    let mut unfinished = Vec::new();
    while let Some(chunk) = chunks.next().await.transpose()? {
        fleet.received_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        unfinished.extend_from_slice(&chunk);
        let Some(end) = memchr::memrchr(b'\n', &unfinished) else { continue };
        let last = &unfinished[memchr::memrchr(b'\n', &unfinished[..end]).map_or(0, |before| before + 1)..end];
        receive(Received::Events(&unfinished[..end]));
        // Only an error lacks a version.
        let Some(newest) = value_of(last, VERSION) else {
            version.clear();
            return Ok(());
        };
        newest.clone_into(version);
        unfinished = unfinished.split_off(end + 1);
    }
    Ok(())
}

/// Returns the text between the first `field` and the next quote.
fn value_of<'a>(json: &'a [u8], field: &[u8]) -> Option<&'a str> {
    let rest = &json[memmem::find(json, field)? + field.len()..];
    str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()
}

/// Lets Corten's node services watch in upstream's control plane, which has no roles for them.
pub async fn grant_to_node_services(admin: &Client) -> Result<()> {
    let metadata = json!({"name": "node-services"});
    let rule = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["list", "watch"]});
    admin.create(CLUSTERROLES, None, &json!({"metadata": metadata, "rules": [rule]})).await?;
    let groups =
        PROCESSES.iter().filter(|(user, _)| *user != KUBELET).map(|(group, _)| json!({"kind": "Group", "name": group}));
    let binding = json!({"metadata": metadata, "subjects": groups.collect::<Vec<_>>(),
        "roleRef": {"kind": "ClusterRole", "name": "node-services"}});
    let bindings = Resource { plural: "clusterrolebindings", kind: "ClusterRoleBinding", ..CLUSTERROLES };
    admin.create(bindings, None, &binding).await?;
    Ok(())
}
