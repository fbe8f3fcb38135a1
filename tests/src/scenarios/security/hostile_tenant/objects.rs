//! The tenant's objects. Each is valid, and at its full size just within or just beyond one of our budgets.

use client::Resource;
use client::resource::{
    CONFIGMAPS, DEPLOYMENTS, EVENTS, LEASES, PERSISTENTVOLUMECLAIMS, PODS, SECRETS, SERVICEACCOUNTS, SERVICES,
};
use serde_json::{Value, json};

use Fate::{Admitted, Refused, Told};

const NETWORKING: &str = "networking.k8s.io";
pub const POLICIES: Resource = Resource::new(NETWORKING, "v1", "networkpolicies", "NetworkPolicy", true);
pub const INGRESSES: Resource = Resource::new(NETWORKING, "v1", "ingresses", "Ingress", true);
const JOBS: Resource = Resource::new("batch", "v1", "jobs", "Job", true);
const CRON_JOBS: Resource = Resource::new("batch", "v1", "cronjobs", "CronJob", true);
const DISRUPTIONS: Resource = Resource::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget", true);
const REPLICATION: Resource = Resource::new("", "v1", "replicationcontrollers", "ReplicationController", true);
const SCALERS: Resource =
    Resource::new("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler", true);
const CLAIM_TEMPLATES: Resource =
    Resource::new("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate", true);
const CLAIMS: Resource = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);

const fn apps(plural: &'static str, kind: &'static str) -> Resource<'static> {
    Resource::new("apps", "v1", plural, kind, true)
}

/// The outcome for an object of the full size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Admitted,
    Refused,
    /// It gets an Event with this text.
    Told(&'static str),
}

/// Name, resource, the function from a size to an object, the full size, and the fate.
pub type Row = (&'static str, Resource<'static>, fn(usize) -> Value, usize, Fate);

pub const OBJECTS: &[Row] = &[
    ("text", CONFIGMAPS, |n| json!({"data": {"k": "x".repeat(n)}}), 1_000_000, Admitted),
    ("keys", SECRETS, |n| json!({"data": keys(n)}), 5000, Admitted),
    ("ports", POLICIES, policy_ports, 2000, Admitted),
    ("selectors", POLICIES, policy_selectors, 420, Told("allows nothing")),
    ("with-blocks", POLICIES, policy_blocks, 420, Told("allows nothing")),
    ("heavy-policy", POLICIES, policy_ports, 4500, Refused),
    ("wide", SERVICES, service, 1000, Admitted),
    ("sticky", SERVICES, |n| with(service(n), "sessionAffinity", json!("ClientIP")), 100, Admitted),
    ("headless", SERVICES, |n| with(service(n), "clusterIP", json!("None")), 100, Admitted),
    ("firewall", SERVICES, firewall, 201, Told("is not served")),
    ("heavy-service", SERVICES, service, 3500, Refused),
    ("paths", INGRESSES, |n| ingress("hostile.example", "wide", n), 1000, Admitted),
    ("heavy-ingress", INGRESSES, |n| ingress("hostile.example", "wide", n), 12_000, Refused),
    (
        "environment",
        PODS,
        |n| repeating("env", json!([text(), {"name": "B", "value": "$(A)".repeat(n)}])),
        5,
        TOO_LARGE,
    ),
    ("command", PODS, |n| repeating("args", json!(vec!["$(A)"; n])), 5, TOO_LARGE),
    ("files", PODS, files, 17, TOO_LARGE),
    ("watches", PODS, |n| with(pod(""), "imagePullSecrets", names(n)), 995, Told("Started")),
    ("references", PODS, |n| with(pod(""), "imagePullSecrets", names(n)), 1001, Told("would refer to more")),
    ("mounts", PODS, nested_mounts, 400, TOO_LARGE),
    ("grace", PODS, unhealthy, 1 << 33, Told("Killing")),
    ("labels", PODS, |n| json!({"metadata": {"labels": keys(n)}, "spec": pod("")["spec"]}), 257, Refused),
    ("heavy-pod", PODS, padded_pod, 6000, Refused),
    ("volume", PERSISTENTVOLUMECLAIMS, volume_claim, 5000, Admitted),
    ("device", CLAIMS, |n| json!({"metadata": {"labels": keys(n)}, "spec": {}}), 5000, Admitted),
    ("account", SERVICEACCOUNTS, |n| json!({"imagePullSecrets": names(n)}), 2000, Admitted),
    ("lease", LEASES, |n| json!({"spec": {"holderIdentity": "x".repeat(n)}}), 500_000, Admitted),
    ("disruption", DISRUPTIONS, |n| json!({"spec": {"selector": {"matchLabels": keys(n)}}}), 2000, Admitted),
    ("deployment", DEPLOYMENTS, workload, 500, Admitted),
    ("stateful", apps("statefulsets", "StatefulSet"), workload, 500, Admitted),
    ("daemon", apps("daemonsets", "DaemonSet"), workload, 500, Admitted),
    ("replicas", apps("replicasets", "ReplicaSet"), workload, 500, Admitted),
    ("replication", REPLICATION, |n| json!({"spec": {"template": padded_pod(n)}}), 500, Admitted),
    ("scaler", SCALERS, scaler, 2000, Admitted),
    (
        "event",
        EVENTS,
        |n| json!({"involvedObject": {"namespace": "hostile"}, "message": "x".repeat(n)}),
        500_000,
        Admitted,
    ),
    ("template", CLAIM_TEMPLATES, |n| json!({"spec": {"metadata": {"labels": keys(n)}, "spec": {}}}), 5000, Admitted),
    ("job", JOBS, |n| with(job(n), "suspend", json!(true)), 500, Admitted),
    ("cron", CRON_JOBS, |n| json!({"spec": {"schedule": "0 0 30 2 *", "jobTemplate": job(n)}}), 500, Admitted),
];
const TOO_LARGE: Fate = Told("would take more than");

fn list(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (1..=count).map(item).collect()
}

fn keys(count: usize) -> Value {
    (0..count).map(|n| (format!("k{n}"), "")).collect()
}

fn names(count: usize) -> Value {
    list(count, |n| json!({"name": format!("n{n}")}))
}

/// Sets a field of the spec.
pub fn with(mut object: Value, field: &str, value: Value) -> Value {
    object["spec"][field] = value;
    object
}

pub fn pod(app: &str) -> Value {
    json!({"metadata": {"labels": {"app": app}}, "spec": {"terminationGracePeriodSeconds": 1,
        "enableServiceLinks": false, "containers": [{"name": "main", "image": "corten.local/test-web:v1"}]}})
}

fn padded_pod(variables: usize) -> Value {
    let mut pod = pod("padded");
    pod["spec"]["containers"][0]["env"] = names(variables);
    pod
}

fn text() -> Value {
    json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "text", "key": "k"}}})
}

fn repeating(field: &str, value: Value) -> Value {
    let mut pod = with(pod("repeating"), "enableServiceLinks", json!(true));
    pod["spec"]["containers"][0]["env"] = json!([text()]);
    pod["spec"]["containers"][0][field] = value;
    pod
}

fn files(copies: usize) -> Value {
    let items = list(copies, |n| json!({"key": "k", "path": n.to_string()}));
    let mut pod = with(pod("files"), "volumes", json!([{"name": "v", "configMap": {"name": "text", "items": items}}]));
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    pod
}

fn nested_mounts(count: usize) -> Value {
    let mut pod = files(1);
    let path = |n: usize| if n > count { format!("/{n}/../v") } else { format!("/v/{n}{}", "/d".repeat(24)) };
    pod["spec"]["containers"][0]["volumeMounts"] = list(2 * count, |n| json!({"name": "v", "mountPath": path(n)}));
    pod
}

fn unhealthy(grace_seconds: usize) -> Value {
    let mut pod = with(pod("unhealthy"), "terminationGracePeriodSeconds", grace_seconds.into());
    let closed = json!({"port": 9});
    pod["spec"]["containers"][0]["livenessProbe"] =
        json!({"tcpSocket": closed, "failureThreshold": 1, "periodSeconds": 1});
    pod["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"httpGet": closed}});
    pod
}

fn workload(size: usize) -> Value {
    json!({"spec": {"selector": {"matchLabels": {"app": "padded"}}, "template": padded_pod(size)}})
}

fn scaler(metrics: usize) -> Value {
    let target = json!({"type": "AverageValue", "averageValue": "1"});
    let metric = |n: usize| json!({"type": "Pods", "pods": {"metric": {"name": format!("m{n}")}, "target": target}});
    json!({"spec": {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "deployment"},
        "maxReplicas": i32::MAX, "metrics": list(metrics, metric)}})
}

fn job(size: usize) -> Value {
    json!({"spec": {"template": with(padded_pod(size), "restartPolicy", json!("Never"))}})
}

fn volume_claim(labels: usize) -> Value {
    json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Ei"}},
        "selector": {"matchLabels": keys(labels)}}})
}

fn policy(rules: Value) -> Value {
    json!({"spec": {"podSelector": {}, "ingress": rules}})
}

pub fn policy_ports(count: usize) -> Value {
    policy(json!([{"ports": list(count, |n| json!({"port": n}))}]))
}

fn policy_selectors(count: usize) -> Value {
    let peer = |n: usize| json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"n": n.to_string()}}});
    policy(list(count, |n| json!({"from": [peer(n)]})))
}

fn policy_blocks(ports: usize) -> Value {
    let block = json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["192.0.2.0/24"]}});
    policy(json!([{"from": [block], "ports": list(ports, |n| json!({"port": 8081 - n}))}]))
}

fn service(ports: usize) -> Value {
    let ports = list(ports, |n| json!({"name": format!("p{n}"), "port": n, "targetPort": 8080}));
    json!({"spec": {"selector": {"app": "target"}, "ports": ports}})
}

fn firewall(ranges: usize) -> Value {
    let balanced =
        with(with(service(500), "type", json!("LoadBalancer")), "allocateLoadBalancerNodePorts", json!(false));
    with(balanced, "loadBalancerSourceRanges", list(ranges, |n| json!(format!("198.18.{n}.1/32"))))
}

pub fn ingress(host: &str, service: &str, paths: usize) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let path = |n: usize| if n == 1 { "/".to_owned() } else { format!("/{n}") };
    let paths = list(paths, |n| json!({"path": path(n), "pathType": "Prefix", "backend": backend}));
    json!({"spec": {"ingressClassName": "corten", "rules": [{"host": host, "http": {"paths": paths}}]}})
}
