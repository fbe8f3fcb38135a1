//! Extended resources that a DeviceClass provides (KEP-5004).
//!
//! If a pod requests such resources and its node does not list them as allocatable, the scheduler creates one
//! ResourceClaim for all of them. The pod's status then tells the kubelet which container gets which request's devices.

use std::cmp::Reverse;

use component_helpers::devices::{CLASS_RESOURCE_PREFIX, EXTENDED_CLAIM, extended_claim_name};
use component_helpers::resource::quantity;
use serde_json::{Value, json};

use super::{Devices, ResourceClaim};
use crate::node::Node;
use crate::objects::{Meta, ResourceClaimObject};
use crate::pod::{ContainerRequests, Pod};

/// A claim that has yet to be created.
#[derive(Clone, Debug, PartialEq)]
pub struct ExtendedClaim {
    pub object: Value,
    /// For `status.extendedResourceClaimStatus.requestMappings` of the pod.
    pub mappings: Vec<Value>,
}

/// A request of the claim, with the position of the container that it is named after.
#[derive(Clone)]
struct Request {
    container: usize,
    name: String,
    count: i64,
}

impl Devices {
    /// Maps each `extendedResourceName` to a class. If several classes declare the same resource name, the newest class
    /// wins. Among classes of equal age, the class whose name sorts first wins.
    pub(super) fn index_extended_resources(&mut self) {
        let named = self.classes.iter().filter(|(_, class)| !class.spec.extended_resource_name.is_empty());
        let mut named: Vec<_> = named.collect();
        // Sort the winner last, because later entries overwrite earlier ones when the map is collected.
        named.sort_by_key(|&(name, class)| (&class.metadata.creation_timestamp, Reverse(name)));
        self.extended =
            named.iter().map(|&(name, class)| (class.spec.extended_resource_name.clone(), name.clone())).collect();
    }

    /// Returns the name of the DeviceClass that provides a resource. Every class provides the resource whose name is
    /// [`CLASS_RESOURCE_PREFIX`] followed by the class's name.
    pub fn class_of<'a>(&'a self, resource: &'a str) -> Option<&'a str> {
        match resource.strip_prefix(CLASS_RESOURCE_PREFIX) {
            Some(class) => self.classes.contains_key(class).then_some(class),
            None => self.extended.get(resource).map(AsRef::as_ref),
        }
    }

    /// Tells whether the pod requests a resource that a DeviceClass can serve.
    pub fn can_serve(&self, pod: &Pod) -> bool {
        pod.spec.requests.scalar_resources.keys().any(|resource| self.class_of(resource).is_some())
    }

    /// Finds a claim left over from an earlier scheduling attempt. It must be deleted, since it may be for another
    /// node.
    pub fn stale_extended_claim(&self, pod: &Pod) -> Option<&ResourceClaim> {
        if pod.container_requests().is_empty() {
            return None;
        }
        let name = extended_claim_name(&pod.name, &pod.uid);
        self.claim(&pod.spec.namespace, &name)
    }

    /// Builds the claim that the pod needs on a node, or returns `None` if it needs no claim. The claim is returned in
    /// two forms: a [`ResourceClaim`] for the device allocator, and an [`ExtendedClaim`] to create through the API.
    pub fn extended_claim(&self, pod: &Pod, node: &Node) -> Option<(ResourceClaim, ExtendedClaim)> {
        let containers = pod.container_requests();
        let (mut requests, mut mappings) = (Vec::new(), Vec::new());
        // A resource that the node lists as allocatable does not come from a claim.
        for resource in pod.spec.requests.scalar_resources.keys().filter(|name| node.allocatable.get(name) == 0) {
            let Some(class) = self.class_of(resource) else { continue };
            let (resource_requests, assignments) = plan(containers, resource);
            requests.extend(resource_requests.into_iter().map(|Request { name, count, .. }| {
                let exactly = json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
                json!({"name": name, "exactly": exactly})
            }));
            mappings.extend(assignments.into_iter().map(|(container, request)| {
                json!({"containerName": container, "resourceName": resource, "requestName": request})
            }));
        }
        if requests.is_empty() {
            return None;
        }
        let (namespace, name) = (pod.spec.namespace.as_str(), extended_claim_name(&pod.name, &pod.uid));
        let spec = json!({"devices": {"requests": requests}});
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": &*pod.uid, "controller": true});
        let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "spec": spec,
            "metadata": {"namespace": namespace, "name": name, "annotations": {EXTENDED_CLAIM: "true"},
                         "ownerReferences": [owner]}});
        // The claim does not exist yet and has no UID, so use the pod's UID instead.
        let metadata =
            Meta { namespace: namespace.into(), name: name.into(), uid: (&*pod.uid).into(), ..Meta::default() };
        let claim =
            ResourceClaim { object: ResourceClaimObject { metadata, spec, status: Value::Null }, allocation: None };
        Some((claim, ExtendedClaim { object, mappings }))
    }
}

/// Returns the claim's requests for one resource, and their assignments to containers. An assignment is a pair of a
/// container's name and the name of a request whose devices the container gets.
///
/// An init container reuses the devices of the containers that start after it. Any devices that it needs beyond those
/// come from one extra request, which all init containers share.
fn plan<'a>(containers: &'a [ContainerRequests], resource: &str) -> (Vec<Request>, Vec<(&'a str, String)>) {
    // Builds the request of one container, or returns `None` if the container does not request the resource.
    let request = |(position, container): (usize, &ContainerRequests)| {
        let count = container.requests.get(resource).and_then(quantity).map(|q| q.value()).filter(|n| *n > 0)?;
        // The request is named after the position of the resource among the sorted resource names of the container.
        let index = container.requests.keys().filter(|name| name.as_str() < resource).count();
        Some(Request { container: position, name: format!("container-{position}-request-{index}"), count })
    };
    // Sidecars keep running, so they count as regular containers here.
    let all = containers.iter().enumerate().filter_map(request);
    let (init_requests, mut requests): (Vec<_>, Vec<_>) =
        all.partition(|request| containers[request.container].is_init);
    let name_of = |request: &Request| &*containers[request.container].name;
    let mut assignments: Vec<_> = requests.iter().map(|request| (name_of(request), request.name.clone())).collect();
    let mut unsatisfied = Vec::new();
    // In this loop, `init.count` is the number of devices that the init container still lacks.
    for mut init in init_requests {
        for later in requests.iter().filter(|later| later.container > init.container) {
            if init.count > 0 {
                init.count -= later.count;
                assignments.push((name_of(&init), later.name.clone()));
            }
        }
        if init.count > 0 {
            unsatisfied.push(init);
        }
    }
    // Init containers run one at a time, so the largest remaining request is enough for all of them. `min_by_key` with
    // `Reverse` picks the first of several equally large requests, whereas `max_by_key` would pick the last.
    if let Some(largest) = unsatisfied.iter().min_by_key(|request| Reverse(request.count)) {
        assignments.extend(unsatisfied.iter().map(|request| (name_of(request), largest.name.clone())));
        requests.insert(0, largest.clone());
    }
    (requests, assignments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pod;

    #[test]
    fn init_containers_borrow_the_devices_of_later_containers() {
        let asks =
            |name: &str, count: u32| json!({"name": name, "resources": {"requests": {"cpu": "1", "e.com/x": count}}});
        let mut sidecar = asks("side", 1);
        sidecar["restartPolicy"] = "Always".into();
        let pod = pod("p", |pod| {
            pod["spec"]["initContainers"] = json!([asks("small", 1), sidecar, asks("large", 5), asks("medium", 3)]);
            pod["spec"]["containers"] = json!([{"name": "none"}, asks("main", 2)]);
        });
        let (requests, assignments) = plan(pod.container_requests(), "e.com/x");
        let requests: Vec<String> = requests.iter().map(|own| format!("{}={}", own.name, own.count)).collect();
        // Each entry is "request name=count". The containers are numbered from 0 (small) to 5 (main). The init
        // container "large" needs 5 devices and reuses the 2 of "main", so the extra request is for 3.
        // Every name ends in "request-1", because "e.com/x" sorts after "cpu".
        assert_eq!(requests, ["container-2-request-1=3", "container-1-request-1=1", "container-5-request-1=2"]);
        // Each entry is "container:N", where N is the digit in the name of the request that it uses, "container-N-...".
        let assignments: Vec<String> =
            assignments.iter().map(|(name, request)| format!("{name}:{}", &request[10..11])).collect();
        // The containers that keep running come first, then the init containers with the requests that they reuse, and
        // last those that use the extra request. "large" and "medium" lack 3 and 1 devices, so both use it.
        assert_eq!(assignments.join(" "), "side:1 main:5 small:1 large:5 medium:5 large:2 medium:2");
        assert_eq!(pod.spec.requests.get("e.com/x"), 3 + 1 + 2, "the pod's total must equal the claim's requests");
    }
}
