//! What the services of a worker with the default configuration list and watch, and a client that does so cheaply.
//!
//! It makes the requests of `client::Informer`, but parses only what a hollow node acts on. Otherwise the nodes would
//! take most of the host's processors.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use client::resource::CLUSTERROLES;
use client::{Client, Resource};
use daemon::backoff::{Backoff, jitter};
use futures_util::StreamExt as _;
use memchr::memmem;
use serde_json::json;

use super::node::Fleet;

pub const KUBELET: &str = "system:node";
const SERVICES: &str = "/api/v1/services?";
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices?";
pub const POD_NETWORK: &str = "system:pod-network";
const OWN_NODE: &str = "/api/v1/nodes?fieldSelector=metadata.name%3D{node}";
pub const OWN_PODS: &str = "/api/v1/pods?fieldSelector=spec.nodeName%3D{node}";

/// The user of each process without the node's name, and its collections. The kubelet comes first, and also watches its
/// pods and what they mount.
pub const PROCESSES: [(&str, &[&str]); 8] = [
    (KUBELET, &[SERVICES, OWN_NODE, "/apis/storage.k8s.io/v1/csidrivers?"]),
    (POD_NETWORK, &["/api/v1/nodes?", "/apis/networking.k8s.io/v1/networkpolicies?"]),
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
const BOOKMARK: &[u8] = b"{\"type\":\"BOOKMARK\"";
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5)).jitter(1.0);

/// Watches a collection, whose path has a query, beginning with its objects. `receive` gets whole events, one on each
/// line. Returns only if the server lacks the resource, as upstream's lacks Corten's own.
pub async fn reflect(client: Client, path: String, fleet: &Fleet, mut receive: impl FnMut(&[u8])) {
    let mut retry = RETRY;
    let mut version = String::new();
    loop {
        let before = version.clone();
        let outcome = watch(&client, &path, &mut version, fleet, &mut receive).await;
        if !version.is_empty() && version != before {
            retry.reset();
        }
        let is_absent = |error: &client::Error| error.status().is_some_and(|it| matches!(it.code, 403 | 404));
        let mut pause = retry.next_delay();
        match outcome {
            Ok(()) => {}
            Err(error) if path.contains(".corten.dev/") && is_absent(&error) => return,
            Err(error) => {
                fleet.failed(&error);
                pause = pause.max(jitter(error.retry_after().unwrap_or_default(), 0.5));
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Advances `version` until the watch ends. It is empty until all objects have come, and when it has expired.
async fn watch(
    client: &Client,
    path: &str,
    version: &mut String,
    fleet: &Fleet,
    receive: &mut impl FnMut(&[u8]),
) -> Result<(), client::Error> {
    let start = match version.as_str() {
        "" => "sendInitialEvents=true&resourceVersionMatch=NotOlderThan".to_owned(),
        version => format!("resourceVersion={version}"),
    };
    let path = format!("{path}&watch=true&allowWatchBookmarks=true&{start}");
    let mut chunks = client.get_stream(&path).await?;
    fleet.lists.fetch_add(version.is_empty().into(), Ordering::Relaxed);
    let mut unfinished = Vec::new();
    while let Some(chunk) = chunks.next().await.transpose()? {
        fleet.received_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        unfinished.extend_from_slice(&chunk);
        let Some(end) = memchr::memrchr(b'\n', &unfinished) else { continue };
        let last = &unfinished[memchr::memrchr(b'\n', &unfinished[..end]).map_or(0, |before| before + 1)..end];
        receive(&unfinished[..end]);
        // Only an error lacks a version.
        let Some(newest) = value_of(last, VERSION) else {
            version.clear();
            return Ok(());
        };
        if !version.is_empty() || memmem::find(&unfinished[..end], BOOKMARK).is_some() {
            newest.clone_into(version);
        }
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
