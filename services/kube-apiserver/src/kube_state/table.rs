//! The families by resource, with the names, labels and values of kube-state-metrics 2.19.

use super::object::Value::{Condition, Generation, Other, Owners, Phase, Revision, Spec, Status, StatusTime};
use super::object::{Object, Samples, Value, amounts};
use apimachinery::tree::{bool_at, int_at, items, str_at};
use daemon::metrics::Family;
use serde_json::Value as Json;

pub struct Source {
    pub group: &'static str,
    pub version: &'static str,
    pub plural: &'static str,
    /// The label for an object's name.
    pub label: &'static str,
    pub families: &'static [(Family, Value)],
}

pub const SOURCES: &[Source] = &[
    Source {
        group: "",
        version: "v1",
        plural: "namespaces",
        label: "namespace",
        families: &[(
            Family::gauge("kube_namespace_status_phase", "1 for the namespace's current phase."),
            Phase(&["Active", "Terminating"]),
        )],
    },
    Source {
        group: "",
        version: "v1",
        plural: "nodes",
        label: "node",
        families: &[
            (
                Family::gauge("kube_node_info", "Always 1. The labels give the Node's versions and addresses."),
                Other(node_info),
            ),
            (Family::gauge("kube_node_role", "1 for each role of the Node."), Other(node_roles)),
            (Family::gauge("kube_node_spec_taint", "1 for each taint of the Node."), Other(node_taints)),
            (
                Family::gauge("kube_node_spec_unschedulable", "1 if the Node is cordoned, otherwise 0."),
                Other(node_is_cordoned),
            ),
            (
                Family::gauge("kube_node_status_allocatable", "Amount that pods can request on the Node, by resource."),
                Other(node_allocatable),
            ),
            (Family::gauge("kube_node_status_capacity", "Capacity of the Node, by resource."), Other(node_capacity)),
            (
                Family::gauge("kube_node_status_condition", "1 for the current status of each Node condition."),
                Other(node_conditions),
            ),
        ],
    },
    Source {
        group: "",
        version: "v1",
        plural: "persistentvolumeclaims",
        label: "persistentvolumeclaim",
        families: &[
            (
                Family::gauge("kube_persistentvolumeclaim_access_mode", "1 for each access mode of the PVC."),
                Other(claim_access_modes),
            ),
            (
                Family::gauge(
                    "kube_persistentvolumeclaim_labels",
                    "1 for each PVC that has the label `excluded_from_alerts`.",
                ),
                Other(claim_labels),
            ),
        ],
    },
    Source {
        group: "",
        version: "v1",
        plural: "persistentvolumes",
        label: "persistentvolume",
        families: &[(
            Family::gauge("kube_persistentvolume_status_phase", "1 for the PersistentVolume's current phase."),
            Phase(VOLUME_PHASES),
        )],
    },
    Source {
        group: "",
        version: "v1",
        plural: "pods",
        label: "pod",
        families: &[
            (
                Family::gauge("kube_pod_container_resource_limits", "Limits of the container, by resource."),
                Other(container_limits),
            ),
            (
                Family::gauge("kube_pod_container_resource_requests", "Requests of the container, by resource."),
                Other(container_requests),
            ),
            (
                Family::counter("kube_pod_container_status_restarts_total", "Restarts of the container."),
                Other(container_restarts),
            ),
            (
                Family::gauge(
                    "kube_pod_container_status_waiting_reason",
                    "1 for the reason why the container is waiting.",
                ),
                Other(container_waiting),
            ),
            (
                Family::gauge("kube_pod_info", "Always 1. The labels give the pod's Node, addresses and controller."),
                Other(pod_info),
            ),
            (Family::gauge("kube_pod_owner", "1 for each owner of the pod."), Owners),
            (Family::gauge("kube_pod_status_phase", "1 for the pod's current phase."), Phase(POD_PHASES)),
            (
                Family::gauge("kube_pod_status_ready", "1 for the current status of the pod's Ready condition."),
                Condition("Ready"),
            ),
            (
                Family::gauge("kube_pod_status_reason", "1 for the reason why the pod is held back or was terminated."),
                Other(pod_reasons),
            ),
        ],
    },
    Source {
        group: "",
        version: "v1",
        plural: "resourcequotas",
        label: "resourcequota",
        families: &[(
            Family::gauge(
                "kube_resourcequota",
                "Limit and usage of the ResourceQuota, by resource and type (hard or used).",
            ),
            Other(quota),
        )],
    },
    Source {
        group: "apps",
        version: "v1",
        plural: "daemonsets",
        label: "daemonset",
        families: &[
            (
                Family::gauge(
                    "kube_daemonset_status_current_number_scheduled",
                    "Nodes that should run the DaemonSet's pod and have one.",
                ),
                Status("currentNumberScheduled"),
            ),
            (
                Family::gauge(
                    "kube_daemonset_status_desired_number_scheduled",
                    "Nodes that should run the DaemonSet's pod.",
                ),
                Status("desiredNumberScheduled"),
            ),
            (
                Family::gauge(
                    "kube_daemonset_status_number_available",
                    "Nodes on which the DaemonSet's pod is available.",
                ),
                Status("numberAvailable"),
            ),
            (
                Family::gauge(
                    "kube_daemonset_status_number_misscheduled",
                    "Nodes that run the DaemonSet's pod but should not.",
                ),
                Status("numberMisscheduled"),
            ),
            (
                Family::gauge(
                    "kube_daemonset_status_updated_number_scheduled",
                    "Nodes that run the DaemonSet's updated pod.",
                ),
                Status("updatedNumberScheduled"),
            ),
        ],
    },
    Source {
        group: "apps",
        version: "v1",
        plural: "deployments",
        label: "deployment",
        families: &[
            (Family::gauge("kube_deployment_metadata_generation", "Generation of the Deployment's spec."), Generation),
            (Family::gauge("kube_deployment_spec_replicas", "Desired replicas of the Deployment."), Spec("replicas")),
            (
                Family::gauge(
                    "kube_deployment_status_condition",
                    "1 for the current status of each Deployment condition.",
                ),
                Other(deployment_conditions),
            ),
            (
                Family::gauge(
                    "kube_deployment_status_observed_generation",
                    "Generation of the Deployment that its controller last processed.",
                ),
                Status("observedGeneration"),
            ),
            (
                Family::gauge("kube_deployment_status_replicas_available", "Available replicas of the Deployment."),
                Status("availableReplicas"),
            ),
            (
                Family::gauge(
                    "kube_deployment_status_replicas_updated",
                    "Replicas of the Deployment that have the newest pod template.",
                ),
                Status("updatedReplicas"),
            ),
        ],
    },
    Source {
        group: "apps",
        version: "v1",
        plural: "replicasets",
        label: "replicaset",
        families: &[(Family::gauge("kube_replicaset_owner", "1 for each owner of the ReplicaSet."), Owners)],
    },
    Source {
        group: "apps",
        version: "v1",
        plural: "statefulsets",
        label: "statefulset",
        families: &[
            (
                Family::gauge("kube_statefulset_metadata_generation", "Generation of the StatefulSet's spec."),
                Generation,
            ),
            (Family::gauge("kube_statefulset_replicas", "Desired replicas of the StatefulSet."), Spec("replicas")),
            (
                Family::gauge(
                    "kube_statefulset_status_current_revision",
                    "Always 1. A label gives the StatefulSet's revision before the update.",
                ),
                Revision("currentRevision"),
            ),
            (
                Family::gauge(
                    "kube_statefulset_status_observed_generation",
                    "Generation of the StatefulSet that its controller last processed.",
                ),
                Status("observedGeneration"),
            ),
            (
                Family::gauge("kube_statefulset_status_replicas_ready", "Ready replicas of the StatefulSet."),
                Status("readyReplicas"),
            ),
            (
                Family::gauge(
                    "kube_statefulset_status_replicas_updated",
                    "Replicas of the StatefulSet that have the newest revision.",
                ),
                Status("updatedReplicas"),
            ),
            (
                Family::gauge(
                    "kube_statefulset_status_update_revision",
                    "Always 1. A label gives the StatefulSet's newest revision.",
                ),
                Revision("updateRevision"),
            ),
        ],
    },
    Source {
        group: "autoscaling",
        version: "v2",
        plural: "horizontalpodautoscalers",
        label: "horizontalpodautoscaler",
        families: &[
            (
                Family::gauge(
                    "kube_horizontalpodautoscaler_spec_max_replicas",
                    "Maximum replicas that the HorizontalPodAutoscaler allows.",
                ),
                Spec("maxReplicas"),
            ),
            (
                Family::gauge(
                    "kube_horizontalpodautoscaler_spec_min_replicas",
                    "Minimum replicas that the HorizontalPodAutoscaler allows.",
                ),
                Spec("minReplicas"),
            ),
            (
                Family::gauge(
                    "kube_horizontalpodautoscaler_status_current_replicas",
                    "Replicas that the HorizontalPodAutoscaler last observed.",
                ),
                Status("currentReplicas"),
            ),
            (
                Family::gauge(
                    "kube_horizontalpodautoscaler_status_desired_replicas",
                    "Replicas that the HorizontalPodAutoscaler last asked for.",
                ),
                Status("desiredReplicas"),
            ),
        ],
    },
    Source {
        group: "batch",
        version: "v1",
        plural: "jobs",
        label: "job_name",
        families: &[
            (
                Family::gauge("kube_job_failed", "1 for the current status of the Job's Failed condition."),
                Condition("Failed"),
            ),
            (Family::gauge("kube_job_owner", "1 for each owner of the Job."), Owners),
            (Family::gauge("kube_job_status_active", "Pods of the Job that are pending or running."), Status("active")),
            (
                Family::gauge("kube_job_status_start_time", "Unix time at which the Job started."),
                StatusTime("startTime"),
            ),
        ],
    },
    Source {
        group: "policy",
        version: "v1",
        plural: "poddisruptionbudgets",
        label: "poddisruptionbudget",
        families: &[
            (
                Family::gauge(
                    "kube_poddisruptionbudget_status_current_healthy",
                    "Healthy pods that the PodDisruptionBudget covers.",
                ),
                Status("currentHealthy"),
            ),
            (
                Family::gauge(
                    "kube_poddisruptionbudget_status_desired_healthy",
                    "Pods that the PodDisruptionBudget requires to stay healthy.",
                ),
                Status("desiredHealthy"),
            ),
        ],
    },
];

const POD_PHASES: &[&str] = &["Pending", "Succeeded", "Failed", "Unknown", "Running"];
const VOLUME_PHASES: &[&str] = &["Pending", "Available", "Bound", "Released", "Failed"];
/// Any other reason in a pod's status is `Other`.
const POD_REASONS: &[&str] = &[
    "Evicted",
    "NodeAffinity",
    "NodeLost",
    "PreemptionByScheduler",
    "SchedulingGated",
    "Shutdown",
    "TerminationByKubelet",
    "UnexpectedAdmissionError",
];
/// Any other reason of a Deployment's condition is `unknown`.
const DEPLOYMENT_REASONS: &[&str] = &[
    "",
    "DeploymentPaused",
    "DeploymentResumed",
    "FoundNewReplicaSet",
    "MinimumReplicasAvailable",
    "MinimumReplicasUnavailable",
    "NewReplicaSetAvailable",
    "NewReplicaSetCreated",
    "ProgressDeadlineExceeded",
    "ReplicaSetCreateError",
    "ReplicaSetUpdated",
];

fn node_info(Object { spec, status, .. }: &Object, out: &mut Samples<'_>) {
    let info = |field| str_at(status, &["nodeInfo", field]);
    let address = items(status, &["addresses"]).iter().rfind(|address| address["type"] == "InternalIP");
    let labels = [
        ("kernel_version", info("kernelVersion")),
        ("os_image", info("osImage")),
        ("container_runtime_version", info("containerRuntimeVersion")),
        ("kubelet_version", info("kubeletVersion")),
        ("kubeproxy_version", "deprecated"),
        ("provider_id", str_at(spec, &["providerID"])),
        ("pod_cidr", str_at(spec, &["podCIDR"])),
        ("system_uuid", info("systemUUID")),
        ("internal_ip", address.map_or("", |address| str_at(address, &["address"]))),
    ];
    out.add(&labels, 1.0);
}

fn node_roles(node: &Object, out: &mut Samples<'_>) {
    let labels = node.metadata.labels.iter().flatten();
    for role in labels.filter_map(|(label, _)| label.strip_prefix("node-role.kubernetes.io/")) {
        out.add(&[("role", role)], 1.0);
    }
}

fn node_taints(node: &Object, out: &mut Samples<'_>) {
    for taint in items(&node.spec, &["taints"]) {
        out.add(&["key", "value", "effect"].map(|field| (field, str_at(taint, &[field]))), 1.0);
    }
}

fn node_is_cordoned(node: &Object, out: &mut Samples<'_>) {
    out.add(&[], f64::from(bool_at(&node.spec, &["unschedulable"])));
}

fn node_allocatable(node: &Object, out: &mut Samples<'_>) {
    out.add_resources(&[], &node.status["allocatable"]);
}

fn node_capacity(node: &Object, out: &mut Samples<'_>) {
    out.add_resources(&[], &node.status["capacity"]);
}

fn node_conditions(node: &Object, out: &mut Samples<'_>) {
    for condition in node.conditions() {
        out.add_statuses(&[("condition", str_at(condition, &["type"]))], "status", condition);
    }
}

fn claim_access_modes(claim: &Object, out: &mut Samples<'_>) {
    for mode in items(&claim.spec, &["accessModes"]).iter().filter_map(Json::as_str) {
        out.add(&[("access_mode", mode)], 1.0);
    }
}

/// kube-state-metrics gives only the labels that it is told to. kube-prometheus's rules ask for this one.
fn claim_labels(claim: &Object, out: &mut Samples<'_>) {
    let mut labels = claim.metadata.labels.iter().flatten();
    if let Some((_, value)) = labels.find(|(label, _)| label.replace(['-', '.'], "_") == "excluded_from_alerts") {
        out.add(&[("label_excluded_from_alerts", value)], 1.0);
    }
}

fn container_limits(pod: &Object, out: &mut Samples<'_>) {
    container_resources(pod, "limits", out);
}

fn container_requests(pod: &Object, out: &mut Samples<'_>) {
    container_resources(pod, "requests", out);
}

fn container_resources(Object { spec, .. }: &Object, which: &str, out: &mut Samples<'_>) {
    for container in items(spec, &["containers"]) {
        let labels = [("container", str_at(container, &["name"])), ("node", str_at(spec, &["nodeName"]))];
        out.add_resources(&labels, &container["resources"][which]);
    }
}

fn container_statuses(pod: &Object) -> &[Json] {
    items(&pod.status, &["containerStatuses"])
}

fn container_restarts(pod: &Object, out: &mut Samples<'_>) {
    for status in container_statuses(pod) {
        out.add(&[("container", str_at(status, &["name"]))], int_at(status, &["restartCount"]).unwrap_or(0) as f64);
    }
}

fn container_waiting(pod: &Object, out: &mut Samples<'_>) {
    for status in container_statuses(pod).iter().filter(|status| status["state"]["waiting"].is_object()) {
        let reason = str_at(status, &["state", "waiting", "reason"]);
        out.add(&[("container", str_at(status, &["name"])), ("reason", reason)], 1.0);
    }
}

fn pod_info(Object { metadata, spec, status }: &Object, out: &mut Samples<'_>) {
    let controller = items(&metadata.owner_references, &[]).iter().find(|owner| owner["controller"] == true);
    let of_controller = |field| controller.map_or("", |owner| str_at(owner, &[field]));
    let labels = [
        ("host_ip", str_at(status, &["hostIP"])),
        ("pod_ip", str_at(status, &["podIP"])),
        ("node", str_at(spec, &["nodeName"])),
        ("created_by_kind", of_controller("kind")),
        ("created_by_name", of_controller("name")),
        ("priority_class", str_at(spec, &["priorityClassName"])),
        ("host_network", if bool_at(spec, &["hostNetwork"]) { "true" } else { "false" }),
    ];
    out.add(&labels, 1.0);
}

fn pod_reasons(pod: &Object, out: &mut Samples<'_>) {
    let own = str_at(&pod.status, &["reason"]);
    if !own.is_empty() {
        out.add(&[("reason", if POD_REASONS.contains(&own) { own } else { "Other" })], 1.0);
    }
    let of_conditions = pod.conditions().iter().map(|condition| str_at(condition, &["reason"]));
    let of_containers = container_statuses(pod).iter().map(|status| str_at(status, &["state", "terminated", "reason"]));
    for reason in of_conditions.chain(of_containers).filter(|reason| POD_REASONS.contains(reason)) {
        out.add(&[("reason", reason)], 1.0);
    }
}

fn quota(quota: &Object, out: &mut Samples<'_>) {
    for kind in ["hard", "used"] {
        for (resource, amount) in amounts(&quota.status[kind]) {
            out.add(&[("resource", resource), ("type", kind)], amount);
        }
    }
}

fn deployment_conditions(deployment: &Object, out: &mut Samples<'_>) {
    for condition in deployment.conditions() {
        let reason = Some(str_at(condition, &["reason"])).filter(|reason| DEPLOYMENT_REASONS.contains(reason));
        let labels = [("reason", reason.unwrap_or("unknown")), ("condition", str_at(condition, &["type"]))];
        out.add_statuses(&labels, "status", condition);
    }
}
