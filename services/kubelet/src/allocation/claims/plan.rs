//! Resolves a pod's claims, checks their reservation and maps their devices to containers. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::state::{ClaimInfo, Device};
use crate::allocation::error::DraError;
use crate::pod::{Container, ContainerClaim, Pod};

/// Returns (pod claim name, ResourceClaim name) pairs, omitting claims that turned out not to be needed.
///
/// # Errors
/// A claim has not been generated from its template yet.
pub fn names(pod: &Pod) -> Result<Vec<(String, String)>, DraError> {
    let statuses = || pod.status["resourceClaimStatuses"].as_array().into_iter().flatten();
    let mut all = Vec::new();
    for claim in &pod.spec.resource_claims {
        if let Some(name) = &claim.resource_claim_name {
            all.push((claim.name.clone(), name.clone()));
            continue;
        }
        let generated = statuses().find(|s| s["name"] == claim.name.as_str());
        let generated = generated.ok_or_else(|| DraError::NotCreated { name: claim.name.clone() })?;
        if let Some(name) = generated["resourceClaimName"].as_str() {
            all.push((claim.name.clone(), name.to_owned()));
        }
    }
    Ok(all)
}

/// Tells whether a pod's name for a claim is that of an extended resource, which no entry of `spec.resourceClaims` has.
fn is_extended_resource(name: &str) -> bool {
    name.contains('/')
}

/// Tells whether the pod should fail because a claim that was generated for it has lost its devices.
///
/// Its replacement gets a new claim. A named claim stays allocated while any pod uses it, so one replacement after
/// another would fail on the same devices.
pub fn has_lost_own_claim(pod: &Pod, error: &DraError) -> bool {
    let claims = || pod.spec.resource_claims.iter().filter(|c| !is_extended_resource(&c.name));
    let is_named = |name: &str| claims().any(|c| c.resource_claim_name.as_deref() == Some(name));
    error.lost_claim().is_some_and(|name| !is_named(name))
}

/// Builds the state for a ResourceClaim, which must be allocated and reserved for the pod.
pub fn claim_info(pod: &Pod, object: &Value) -> Result<ClaimInfo, DraError> {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default().to_owned();
    let uid = text("uid");
    let name = text("name");
    let status = &object["status"];
    let mut holders = status["reservedFor"].as_array().into_iter().flatten();
    if !holders.any(|h| h["resource"] == "pods" && h["uid"] == pod.metadata.uid.as_str()) {
        let m = &pod.metadata;
        return Err(DraError::NotReserved { pod: m.name.clone(), pod_uid: m.uid.clone(), claim: name, claim_uid: uid });
    }
    let Some(results) = status["allocation"]["devices"]["results"].as_array() else {
        return Err(DraError::NotAllocated { claim: name, uid });
    };
    let drivers = results.iter().filter_map(|r| r["driver"].as_str()).map(|d| (d.to_owned(), Vec::new()));
    Ok(ClaimInfo {
        uid,
        name,
        namespace: text("namespace"),
        pods: BTreeSet::from([pod.metadata.uid.clone()]),
        drivers: drivers.collect(),
    })
}

/// Checks whether the device belongs to `request` or one of its subrequests. An empty `request` matches every device.
fn matches_request(device: &Device, request: &str) -> bool {
    let of = |name: &String| name == request || name.split_once('/').is_some_and(|(parent, _)| parent == request);
    request.is_empty() || device.request_names.is_empty() || device.request_names.iter().any(of)
}

/// A claim with the (driver, device) pairs that a container gets from it.
pub type ClaimDevices<'a> = (&'a ClaimInfo, Vec<(&'a str, &'a Device)>);

/// Returns the container's devices by claim. All its claims must be prepared.
pub fn container_devices<'a>(
    pod: &Pod,
    container: &Container,
    claims: &'a BTreeMap<(String, String), ClaimInfo>,
) -> Result<Vec<ClaimDevices<'a>>, DraError> {
    container.resources.claims.iter().filter_map(|part| part_devices(pod, part, claims).transpose()).collect()
}

/// Returns the devices for one entry of a container's `resources.claims`, or `None` if the claim is not needed.
pub fn part_devices<'a>(
    pod: &Pod,
    part: &ContainerClaim,
    claims: &'a BTreeMap<(String, String), ClaimInfo>,
) -> Result<Option<ClaimDevices<'a>>, DraError> {
    let Some((_, name)) = names(pod)?.into_iter().find(|(own, _)| *own == part.name) else { return Ok(None) };
    let key = (pod.metadata.namespace.clone(), name);
    let claim = claims.get(&key).ok_or(DraError::UnknownClaim { claim: key.1, namespace: key.0 })?;
    let devices = claim.drivers.iter().flat_map(|(driver, d)| d.iter().map(move |d| (driver.as_str(), d)));
    Ok(Some((claim, devices.filter(|(_, d)| matches_request(d, &part.request)).collect())))
}

/// Names an entry of `resources.claims` as `allocatedResourcesStatus` does.
pub fn status_name(part: &ContainerClaim) -> String {
    match part.request.as_str() {
        _ if is_extended_resource(&part.name) => part.name.clone(),
        "" => format!("claim:{}", part.name),
        request => format!("claim:{}/{request}", part.name),
    }
}

/// Returns upstream's `resourceID` of a device: its first CDI name, if it has one.
pub fn resource_id(driver: &str, device: &Device) -> String {
    device.cdi_ids.first().cloned().unwrap_or_else(|| format!("{driver}/{}/{}", device.pool_name, device.device_name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod() -> Pod {
        let spec = json!({
            "resourceClaims": [
                {"name": "own", "resourceClaimName": "shared"},
                {"name": "made", "resourceClaimTemplateName": "t"},
                {"name": "unneeded", "resourceClaimTemplateName": "t"},
            ],
            "containers": [
                {"name": "all", "resources": {"claims": [{"name": "own"}, {"name": "unneeded"}]}},
                {"name": "one", "resources": {"claims": [{"name": "own", "request": "gpu"}]}},
                {"name": "none"},
            ],
        });
        let statuses = json!([{"name": "made", "resourceClaimName": "p-made-x"}, {"name": "unneeded"}]);
        let object = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec,
            "status": {"resourceClaimStatuses": statuses}});
        Pod::from_value(&object).unwrap()
    }

    fn device(name: &str, requests: &[&str]) -> Device {
        let request_names = requests.iter().map(|r| (*r).to_owned()).collect();
        Device { device_name: name.into(), request_names, ..Device::default() }
    }

    #[test]
    fn claims_are_named_by_the_pod_or_by_its_status() {
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(names(&pod()).unwrap(), [pair("own", "shared"), pair("made", "p-made-x")]);
        let mut early = pod();
        early.status = Value::Null;
        assert_eq!(names(&early).unwrap_err().to_string(), "pod claim \"made\": ResourceClaim not created yet");
    }

    #[test]
    fn only_the_loss_of_a_generated_claim_fails_the_pod() {
        let lost = cri_api::ALLOCATION_LOST;
        for (claim, message, fails) in [("p-made-x", lost, true), ("shared", lost, false), ("p-made-x", "busy", false)]
        {
            let source = Box::new(DraError::Driver { method: "NodePrepareResources", message: message.into() });
            let error = DraError::Prepare { claim: claim.into(), source };
            assert_eq!(has_lost_own_claim(&pod(), &error), fails, "{error}");
        }
    }

    #[test]
    fn only_an_allocated_claim_that_is_reserved_for_the_pod_is_prepared() {
        let claim = |reserved: &str, status: Value| {
            let mut object = json!({"metadata": {"name": "c", "namespace": "n", "uid": "cu"}, "status": status});
            object["status"]["reservedFor"] = json!([{"resource": "pods", "name": "p", "uid": reserved}]);
            claim_info(&pod(), &object)
        };
        let results = json!([{"driver": "a"}, {"driver": "b"}, {"driver": "a"}]);
        let allocated = json!({"allocation": {"devices": {"results": results}}});
        let drivers: Vec<String> = claim("u", allocated.clone()).unwrap().drivers.into_keys().collect();
        assert_eq!(drivers, ["a", "b"]);
        assert!(claim("other", allocated).unwrap_err().to_string().contains("is not allowed to use ResourceClaim c"));
        assert!(claim("u", json!({})).unwrap_err().to_string().contains("is not allocated"));
    }

    #[test]
    fn extended_resources_come_from_the_claim_in_the_status() {
        let amounts = json!({"cpu": "1", "e.com/gpu": "1"});
        let container = |name: &str| json!({"name": name, "resources": {"requests": amounts, "limits": amounts}});
        let mappings = ["a", "b"].map(|c| json!({"containerName": c, "resourceName": "e.com/gpu", "requestName": c}));
        let pod = json!({"metadata": {"namespace": "n"}, "spec": {"containers": [container("a"), container("b")]},
            "status": {"extendedResourceClaimStatus": {"resourceClaimName": "made", "requestMappings": mappings}}});
        let pod = Pod::from_value(&pod).unwrap();
        assert_eq!(names(&pod).unwrap(), [("e.com/gpu".to_owned(), "made".to_owned())]);
        let drivers = [("d".to_owned(), vec![device("for-a", &["a"]), device("for-b", &["b"])])].into();
        let claims = BTreeMap::from([(("n".into(), "made".into()), ClaimInfo { drivers, ..ClaimInfo::default() })]);
        let second = &pod.spec.containers[1];
        assert_eq!(container_devices(&pod, second, &claims).unwrap()[0].1, [("d", &device("for-b", &["b"]))]);
        assert_eq!(status_name(&second.resources.claims[0]), "e.com/gpu");
        assert!(second.resources.requests.keys().chain(second.resources.limits.keys()).eq(["cpu", "cpu"]));
    }

    #[test]
    fn containers_get_the_devices_of_their_requests() {
        let devices = vec![device("a", &["gpu/big"]), device("b", &["nic"]), device("c", &[])];
        let claim = ClaimInfo { drivers: [("d".to_owned(), devices)].into(), ..ClaimInfo::default() };
        let claims = BTreeMap::from([(("n".to_owned(), "shared".to_owned()), claim)]);
        let pod = pod();
        let of = |index: usize| -> Vec<String> {
            let all = container_devices(&pod, &pod.spec.containers[index], &claims).unwrap();
            all.into_iter().flat_map(|(_, d)| d).map(|(_, d)| d.device_name.clone()).collect()
        };
        assert_eq!(
            (of(0), of(1), of(2)),
            (vec!["a".into(), "b".into(), "c".into()], vec!["a".into(), "c".into()], vec![])
        );
        let error = container_devices(&pod, &pod.spec.containers[0], &BTreeMap::new()).unwrap_err().to_string();
        assert_eq!(error, "unable to get claim info for claim shared in namespace n");
    }
}
