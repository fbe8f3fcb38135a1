//! Lists the watches that the services of a worker node open with the default configuration, and implements a cheap
//! watch client with which the load test's hollow (simulated) nodes open the same watches. In paths, `{node}` stands
//! for the node's name.
//!
//! The client sends the same requests as `controller::Informer`, but parses only what a hollow node acts on. If it
//! parsed whole objects, the simulated nodes would use most of the host's CPU time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use client::resource::CLUSTERROLES;
use client::{Client, Resource};
use daemon::backoff::{Backoff, jitter};
use futures_util::StreamExt as _;
use memchr::memmem;
use node_services::WATCH_PROXY;
use serde_json::json;

use super::node::Fleet;

/// The node's own pods, which the kubelet and telemetry watch.
pub const OWN_PODS: &str = "/api/v1/pods?fieldSelector=spec.nodeName%3D{node}";
/// All pods of the cluster, which pod-network watches while any NetworkPolicy exists.
pub const ALL_PODS: &str = "/apis/network.corten.dev/v1/pods?";

/// Collections that are watched in the *node view*, in which the API server sends only the fields that nodes need.
pub const VIEWS: [&str; 3] = [
    // pod-network
    "/api/v1/nodes?",
    // kubelet, kube-proxy and cluster-dns
    "/api/v1/services?",
    // kube-proxy and cluster-dns
    "/apis/discovery.k8s.io/v1/endpointslices?",
];

/// Collections that are watched with all fields. The comments name the services that need each watch. The watches of
/// the node's pods and of their ConfigMaps and Secrets are started separately.
pub const COLLECTIONS: [&str; 12] = [
    // kubelet, kube-proxy and device-manager
    "/api/v1/nodes?fieldSelector=metadata.name%3D{node}",
    // kubelet
    "/apis/storage.k8s.io/v1/csidrivers?",
    // pod-network
    "/apis/networking.k8s.io/v1/networkpolicies?",
    // kube-proxy
    "/api/v1/namespaces?labelSelector=corten.dev%2Fbudget-factor",
    "/apis/networking.k8s.io/v1/servicecidrs?",
    // cluster-dns
    "/api/v1/namespaces?",
    "/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3Dcluster-dns",
    // metal-controller-manager
    "/api/v1/services?fieldSelector=spec.type%3DLoadBalancer",
    // machined
    "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?fieldSelector=metadata.name%3Dkubernetes",
    // local-storage
    "/apis/storage.corten.dev/v1/localvolumes?fieldSelector=spec.nodeName%3D{node}",
    "/apis/storage.corten.dev/v1/localsnapshots?fieldSelector=spec.nodeName%3D{node}",
    "/apis/storage.corten.dev/v1/storagenodes?fieldSelector=spec.nodeName%3D{node}",
];

const VERSION: &[u8] = b"\"resourceVersion\":\"";
const BOOKMARK: &[u8] = b"{\"type\":\"BOOKMARK\"";
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5)).jitter(1.0);

/// Watches a collection forever, starting with its existing objects and retrying with backoff. `path` must contain a
/// `?`. `receive` is called with complete events, one per line.
pub async fn reflect(client: Client, path: String, fleet: &Fleet, mut receive: impl FnMut(&[u8])) {
    let mut retry = RETRY;
    let mut version = String::new();
    loop {
        let before = version.clone();
        let outcome = watch(&client, &path, &mut version, fleet, &mut receive).await;
        // A watch that has made progress resets the backoff.
        if !version.is_empty() && version != before {
            retry.reset();
        }
        let mut pause = retry.next_delay();
        if let Err(error) = outcome {
            fleet.failed(&error);
            pause = pause.max(jitter(error.retry_after().unwrap_or_default(), 0.5));
        }
        tokio::time::sleep(pause).await;
    }
}

/// Like [`reflect`], but discards the events. With `--late-watches`, it first acquires a semaphore permit, which it
/// releases once the initial objects have arrived.
pub async fn reflect_and_discard(client: Client, path: String, fleet: &Fleet) {
    let mut permit = match &fleet.late_watches {
        Some(permits) => permits.acquire().await.ok(),
        None => None,
    };
    // The first bookmark marks the end of the initial objects.
    let release_after_initial_objects = |events: &[u8]| {
        if permit.is_some() && memmem::find(events, BOOKMARK).is_some() {
            drop(permit.take());
        }
    };
    reflect(client, path, fleet, release_after_initial_objects).await;
}

/// Runs one watch request and keeps the latest resource version in `version`. `version` is empty until all initial
/// objects have arrived, and is cleared after an error event, such as for an expired version.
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
    // A watch that starts without a version receives all objects, so it counts as a list.
    if version.is_empty() {
        fleet.lists.fetch_add(1, Ordering::Relaxed);
    }
    let mut unfinished = Vec::new();
    while let Some(chunk) = chunks.next().await.transpose()? {
        fleet.received_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        unfinished.extend_from_slice(&chunk);
        let Some(end) = memchr::memrchr(b'\n', &unfinished) else { continue };
        let last_start = memchr::memrchr(b'\n', &unfinished[..end]).map_or(0, |newline| newline + 1);
        let last_event = &unfinished[last_start..end];
        receive(&unfinished[..end]);
        // Only an ERROR event has no resource version.
        let Some(newest) = value_of(last_event, VERSION) else {
            version.clear();
            return Ok(());
        };
        // The first bookmark marks the end of the initial objects. The watch cannot be resumed before that point.
        let has_all_initial_objects = !version.is_empty() || memmem::find(&unfinished[..end], BOOKMARK).is_some();
        if has_all_initial_objects {
            newest.clone_into(version);
        }
        unfinished = unfinished.split_off(end + 1);
    }
    Ok(())
}

/// Returns the text between the first `field` and the next quote.
fn value_of<'a>(json: &'a [u8], field: &[u8]) -> Option<&'a str> {
    let start = memmem::find(json, field)? + field.len();
    let rest = &json[start..];
    let end = memchr::memchr(b'"', rest)?;
    str::from_utf8(&rest[..end]).ok()
}

/// Creates minimal CustomResourceDefinitions for the kinds of local-storage, so that nodes can watch them.
pub async fn define_storage(admin: &Client) -> Result<()> {
    // The last argument says that the resource is not namespaced.
    let definitions =
        Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);
    let spec_schema = json!({"type": "object", "properties": {"nodeName": {"type": "string"}}});
    let version = json!({"name": "v1", "served": true, "storage": true,
        "selectableFields": [{"jsonPath": ".spec.nodeName"}],
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec_schema}}}});
    for kind in ["LocalVolume", "LocalSnapshot", "StorageNode"] {
        let plural = kind.to_lowercase() + "s";
        let spec = json!({"group": "storage.corten.dev", "scope": "Cluster", "names": {"kind": kind, "plural": plural},
            "versions": [version]});
        admin
            .create(
                definitions,
                None,
                &json!({"metadata": {"name": format!("{plural}.storage.corten.dev")}, "spec": spec}),
            )
            .await?;
    }
    Ok(())
}

/// Grants list and watch to the nodes' watch proxies. Upstream's control plane has no built-in role for them.
pub async fn grant_to_node_services(admin: &Client) -> Result<()> {
    let metadata = json!({"name": "node-services"});
    let rule = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["list", "watch"]});
    admin.create(CLUSTERROLES, None, &json!({"metadata": metadata, "rules": [rule]})).await?;
    let binding = json!({"metadata": metadata, "subjects": [{"kind": "Group", "name": WATCH_PROXY}],
        "roleRef": {"kind": "ClusterRole", "name": "node-services"}});
    let bindings = Resource { plural: "clusterrolebindings", kind: "ClusterRoleBinding", ..CLUSTERROLES };
    admin.create(bindings, None, &binding).await?;
    Ok(())
}
