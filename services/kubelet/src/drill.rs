//! The rules of a restore drill, which is a copy of a cluster that runs beside the original. Pure.
//!
//! The restored pods have production's credentials, so each is *held* until the administrator lists its namespace. A
//! held pod is neither admitted nor rejected: a rejected one would fail, and its controller would replace it forever.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;

use crate::pod::{Pod, RestartPolicy};
use crate::status::compute::{self, Waiting};
use crate::volumes::error::{MountError, VolumeError};

/// The reason of a held pod's Event and of its waiting containers.
pub const HELD: &str = "HeldForDrill";
/// The types of volumes whose data is on a server, where production is still using it.
const REMOTE_TYPES: [&str; 2] = ["nfs", "iscsi"];

#[derive(Debug)]
pub struct Drill {
    namespaces: Vec<String>,
}

impl Drill {
    /// `namespaces` are those whose pods may start, with `*` for all.
    pub fn new(namespaces: Vec<String>) -> Self {
        Drill { namespaces }
    }

    pub fn holds(&self, pod: &Pod) -> bool {
        let is_listed = self.namespaces.iter().any(|name| name == "*" || *name == pod.metadata.namespace);
        !is_listed && !compute::is_terminal(&pod.status)
    }
}

/// Tells the user how to start a held pod.
pub fn message(pod: &Pod) -> String {
    format!(
        "This cluster is a restore drill. To start the pod, add {} to cluster.drill.namespaces in the configuration \
         of every machine.",
        pod.metadata.namespace
    )
}

/// Computes the status of a held pod, from whatever status it had in production.
pub fn held_status(input: &compute::Input<'_>) -> Value {
    let pod = without_history(input.pod);
    let held = Waiting { reason: HELD.to_owned(), message: message(&pod) };
    let waiting = pod.all_containers().map(|container| (container.name.clone(), held.clone())).collect();
    let mut status = compute::status(&compute::Input { pod: &pod, waiting: &waiting, ..*input });
    status["phase"] = "Pending".into();
    // A pod with a start time counts against the node's resources, and its `activeDeadlineSeconds` run out.
    status["startTime"] = Value::Null;
    status
}

/// Removes the addresses and containers that the pod had in production. A container that may never restart keeps its
/// terminated state, since the API server refuses any other.
fn without_history(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    let restarts = pod.spec.restart_policy == RestartPolicy::Always;
    let Some(status) = pod.status.as_object_mut() else { return pod };
    status.retain(|field, _| field != "podIP" && field != "podIPs");
    for list in ["initContainerStatuses", "containerStatuses"] {
        if let Some(Value::Array(containers)) = status.get_mut(list) {
            containers.retain(|container| !restarts && container["state"]["terminated"].is_object());
        }
    }
    pod
}

/// Fails if the pod has a volume on one of production's servers. `claims` has the PersistentVolumes by volume name.
pub fn check_volumes(pod: &Pod, claims: &HashMap<String, Arc<Value>>) -> Result<(), MountError> {
    for volume in &pod.spec.volumes {
        for volume_type in REMOTE_TYPES {
            let source = match claims.get(&volume.name) {
                Some(pv) => pv["spec"].get(volume_type),
                None => volume.other.get(volume_type),
            };
            if source.is_some() {
                return Err(MountError::set_up(volume, VolumeError::RefusedInDrill { volume_type }));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::observed::RuntimePod;
    use crate::probe_results::ProbeResults;
    use crate::resources::CpuQuotaPolicy;
    use crate::status::patch;
    use crate::status::resize::Resize;

    fn pod(spec: &Value, status: &Value) -> Pod {
        Pod::from_value(&json!({"metadata": {"namespace": "shop"}, "spec": spec, "status": status})).unwrap()
    }

    fn status_of(pod: &Pod) -> Value {
        held_status(&compute::Input {
            pod,
            observed: &RuntimePod::default(),
            probe_results: &ProbeResults::default(),
            waiting: &HashMap::new(),
            messages: &HashMap::new(),
            terminal: false,
            failure: None,
            host_ips: &[],
            resize: &Resize::default(),
            quota_policy: CpuQuotaPolicy::of(&Default::default()),
            recursive_read_only: false,
            now: "2027-01-02T00:00:00Z",
        })
    }

    #[test]
    fn unfinished_pods_of_other_namespaces_are_held() {
        for (listed, phase, expected) in [
            ("kube-system", "Running", true),
            ("kube-system", "Pending", true),
            ("kube-system", "Succeeded", false),
            ("kube-system", "Failed", false),
            ("shop", "Running", false),
            ("*", "Running", false),
        ] {
            let pod = pod(&json!({}), &json!({"phase": phase}));
            assert_eq!(Drill::new(vec![listed.to_owned()]).holds(&pod), expected, "{listed} {phase}");
        }
    }

    #[test]
    fn a_pod_that_ran_in_production_is_pending() {
        let restored = json!({
            "phase": "Running", "podIP": "10.244.0.5", "startTime": "2027-01-01T00:00:00Z",
            "conditions": [{"type": "Ready", "status": "True"}],
            "initContainerStatuses": [{"name": "i", "containerID": "c://1", "state": {"terminated": {"exitCode": 0}}}],
            "containerStatuses": [{"name": "a", "containerID": "c://2", "ready": true, "state": {"running": {}}}],
        });
        for (policy, init_state) in [("Always", "waiting"), ("OnFailure", "terminated"), ("Never", "terminated")] {
            let spec =
                json!({"restartPolicy": policy, "initContainers": [{"name": "i"}], "containers": [{"name": "a"}]});
            let status = status_of(&pod(&spec, &restored));
            assert_eq!(status["phase"], "Pending");
            assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["reason"], HELD);
            assert!(status["initContainerStatuses"][0]["state"][init_state].is_object(), "{policy}");
            let ready = status["conditions"].as_array().unwrap().iter().find(|c| c["type"] == "Ready").unwrap();
            assert_eq!(ready["status"], "False");
            let patch = patch::build(&restored, &status, "u").unwrap();
            assert_eq!([patch["status"].get("podIP"), patch["status"].get("startTime")], [Some(&Value::Null); 2]);
            assert_eq!(status_of(&pod(&spec, &status)), status, "the next sync changes nothing");
        }
    }

    #[test]
    fn volumes_on_servers_are_refused() {
        for (source, is_refused) in [("nfs", true), ("iscsi", true), ("csi", false), ("hostPath", false)] {
            let inline = pod(&json!({"volumes": [{"name": "v", source: {}}]}), &Value::Null);
            assert_eq!(check_volumes(&inline, &HashMap::new()).is_err(), is_refused, "{source}");
            let claimed = pod(&json!({"volumes": [{"name": "v", "persistentVolumeClaim": {}}]}), &Value::Null);
            let claims = HashMap::from([("v".to_owned(), Arc::new(json!({"spec": {source: {}}})))]);
            assert_eq!(check_volumes(&claimed, &claims).is_err(), is_refused, "{source}");
        }
    }
}
