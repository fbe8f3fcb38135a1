//! Follows the node's pods while any unit is allocated, to learn who has it and when it is free again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::resource;
use controller::{Action, All, Change, Controller, Error, Informer, InformerParams, WorkQueue};
use cri_api::pod_resources::ListPodResourcesRequest;
use cri_api::pod_resources::pod_resources_lister_client::PodResourcesListerClient;
use daemon::backoff::Backoff;
use daemon::{Failure, Outcome};
use device_api::DRIVER;
use serde_json::{Value, json};
use tracing::debug;

use crate::Context;
use crate::ledger::{LivePod, Observation, PodReference};
use crate::manager::ViewReceiver;

const LIST_TIMEOUT: Duration = Duration::from_secs(10);

type Kubelet = PodResourcesListerClient<tonic::transport::Channel>;

pub async fn follow(context: Arc<Context>) -> Outcome {
    let mut views = context.manager.subscribe();
    let epoch = Instant::now();
    // The channel connects when it is first used, and again after a restart of the kubelet.
    let socket = context.flags.kubelet_root_dir.join("pod-resources/kubelet.sock");
    let kubelet = Kubelet::new(cri_api::connect_unix(socket));
    loop {
        wait_until_allocated(&mut views, true).await;
        tokio::select! {
            () = reconcile_allocations(&context, &kubelet, epoch) => {}
            () = wait_until_allocated(&mut views, false) => {}
        }
    }
}

/// Waits until some unit is allocated, or until none is.
async fn wait_until_allocated(views: &mut ViewReceiver, is_allocated: bool) {
    while views.latest().ledger.iter().next().is_some() != is_allocated {
        views.changed().await;
    }
}

/// Observes the pods whenever they or the devices change, and repeats that until the ledger is settled.
async fn reconcile_allocations(context: &Context, kubelet: &Kubelet, epoch: Instant) {
    let field_selector = format!("spec.nodeName={}", context.flags.node_name);
    let params = InformerParams { field_selector, trim: Some(trim), compact: true, ..InformerParams::default() };
    let pods = Informer::start(context.client.with_watch_proxy(), resource::PODS, params);
    let reconcile = async |All| match observe(context, &mut kubelet.clone(), &pods, epoch).await {
        Ok(true) => Ok(Action::AwaitChange),
        // The kubelet, the pods and the ledger do not agree yet.
        Ok(false) => Err(Error::StaleCache),
        Err(error) => {
            // This is routine while the kubelet restarts.
            debug!(%error, "cannot observe the pods");
            Err(Error::StaleCache)
        }
    };
    let queue = WorkQueue::new();
    queue.add(All);
    let on_pod_change = |_: &Change| {
        // The kubelet will soon have acted on the change, so the retries begin with short delays again.
        queue.forget(&All);
        [All]
    };
    let controller = Controller::with_queue("allocations", queue.clone()).backoff(Backoff::default());
    let controller = controller.watches_changes(&pods, on_pod_change);
    controller.reconcile_on(context.manager.subscribe().into_events()).run(reconcile).await;
}

/// Brings the ledger up to date, and returns whether it is settled.
async fn observe(context: &Context, kubelet: &mut Kubelet, pods: &Informer, epoch: Instant) -> Result<bool, Failure> {
    let mut observation =
        Observation { last_serial: context.manager.view().ledger.last_serial(), ..Default::default() };
    let list = tokio::time::timeout(LIST_TIMEOUT, kubelet.list(ListPodResourcesRequest {})).await??;
    for pod in list.into_inner().pod_resources {
        let claims = pod.containers.iter().flat_map(|container| &container.dynamic_resources);
        let own = claims.flat_map(|claim| &claim.claim_resources).filter(|device| device.driver_name == DRIVER);
        observation.prepared.extend(own.map(|device| device.device_name.clone()));
        for devices in pod.containers.into_iter().flat_map(|container| container.devices) {
            let entry = |unit| ((devices.resource_name.clone(), unit), (pod.namespace.clone(), pod.name.clone()));
            observation.listed.extend(devices.device_ids.into_iter().map(entry));
        }
    }
    observation.pods = pods.iter().filter_map(|pod| live(&pod)).collect();
    observation.pods.sort_by(|a, b| a.reference.cmp(&b.reference));
    let mut is_settled = false;
    context.manager.change_ledger(|view| {
        let mut ledger = view.ledger.clone();
        is_settled = ledger.observe(&observation, epoch.elapsed().as_secs());
        Ok(ledger)
    })?;
    Ok(is_settled)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Keeps what [`live`] reads.
fn trim(pod: &mut Value) {
    let container =
        |c: &Value| json!({"restartPolicy": c["restartPolicy"], "resources": {"limits": c["resources"]["limits"]}});
    let containers = |list| items(list).map(container).collect::<Value>();
    let metadata = &pod["metadata"];
    let spec = &pod["spec"];
    let status = &pod["status"];
    *pod = json!({
        "metadata": {
            "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"],
            "resourceVersion": metadata["resourceVersion"],
        },
        "spec": {
            "containers": containers(&spec["containers"]), "initContainers": containers(&spec["initContainers"]),
            "resourceClaims": spec["resourceClaims"],
        },
        "status": {"phase": status["phase"], "resourceClaimStatuses": status["resourceClaimStatuses"],
                   "extendedResourceClaimStatus": status["extendedResourceClaimStatus"]},
    });
}

fn live(pod: &Value) -> Option<LivePod> {
    let spec = &pod["spec"];
    let status = &pod["status"];
    if status["phase"] == "Succeeded" || status["phase"] == "Failed" {
        return None;
    }
    let text = |field: &str| pod["metadata"][field].as_str().unwrap_or_default().to_owned();
    let limits = |containers: Vec<&Value>| -> BTreeSet<String> {
        let limits = containers.into_iter().filter_map(|container| container["resources"]["limits"].as_object());
        limits.flat_map(|limits| limits.keys().cloned()).collect()
    };
    let (mut lasting, init): (Vec<_>, _) = items(&spec["initContainers"]).partition(|c| c["restartPolicy"] == "Always");
    lasting.extend(items(&spec["containers"]));
    let claims = items(&spec["resourceClaims"]).chain(items(&status["resourceClaimStatuses"]));
    let claims = claims.chain([&status["extendedResourceClaimStatus"]]);
    Some(LivePod {
        reference: PodReference { namespace: text("namespace"), name: text("name"), uid: text("uid") },
        resources: limits(lasting),
        init_resources: limits(init),
        claims: claims.filter_map(|claim| claim["resourceClaimName"].as_str().map(str::to_owned)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trimmed_pod_tells_what_it_may_hold() {
        let asks = |resource: &str, policy| json!({"restartPolicy": policy, "resources": {"limits": {resource: "1"}}});
        let mut pod = json!({
            "metadata": {"namespace": "default", "name": "web", "uid": "1"},
            "spec": {
                "initContainers": [asks("a/once", None), asks("a/sidecar", Some("Always"))],
                "containers": [asks("a/main", None), {}],
                "resourceClaims": [{"resourceClaimName": "named"}, {"resourceClaimTemplateName": "template"}],
            },
            "status": {"phase": "Running", "resourceClaimStatuses": [{"resourceClaimName": "generated"}]},
        });
        trim(&mut pod);
        let seen = live(&pod).unwrap();
        assert_eq!(Vec::from_iter(seen.resources), ["a/main", "a/sidecar"]);
        assert_eq!(Vec::from_iter(seen.init_resources), ["a/once"]);
        assert_eq!(Vec::from_iter(seen.claims), ["generated", "named"]);
        pod["status"]["phase"] = "Failed".into();
        assert!(live(&pod).is_none());
    }
}
