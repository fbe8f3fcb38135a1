//! Generates the objects that the load test creates. The mix of Deployments, StatefulSets and Jobs follows upstream's
//! ClusterLoader2 load test, and the pod specs are as large as those of real applications. This module does no I/O.

use client::Resource;
use client::resource::{CONFIGMAPS, DEPLOYMENTS, SECRETS, SERVICES};
use serde_json::{Value, json};

pub const DAEMONSETS: Resource = Resource::new("apps", "v1", "daemonsets", "DaemonSet", true);
pub const DAEMON_SET: &str = "agent";
pub const FIRST_NAMESPACE: &str = "load-0";
const NODES_PER_NAMESPACE: usize = 100;

/// A kind of workload.
#[derive(Clone, Copy, PartialEq)]
pub struct Kind {
    pub resource: Resource<'static>,
    /// The field of the spec with the number of pods.
    pub size: &'static str,
    /// The field of the status with the number of ready pods.
    pub ready: &'static str,
}

const DEPLOYMENT: Kind = Kind { resource: DEPLOYMENTS, size: "replicas", ready: "availableReplicas" };
const STATEFUL_SET: Kind =
    Kind { resource: Resource::new("apps", "v1", "statefulsets", "StatefulSet", true), ..DEPLOYMENT };
const JOB: Kind =
    Kind { resource: Resource::new("batch", "v1", "jobs", "Job", true), size: "parallelism", ready: "ready" };
pub const KINDS: [Kind; 3] = [DEPLOYMENT, STATEFUL_SET, JOB];

/// The workloads of a namespace for 100 nodes: the kind, the pods per workload, and the number of workloads.
const MIX: [(Kind, usize, usize); 8] = [
    (DEPLOYMENT, 250, 2),
    (DEPLOYMENT, 30, 23),
    (DEPLOYMENT, 5, 298),
    (STATEFUL_SET, 30, 1),
    (STATEFUL_SET, 5, 1),
    (JOB, 250, 1),
    (JOB, 30, 1),
    (JOB, 5, 1),
];

pub struct Workload {
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
    pub pods: usize,
    /// The number of pods after the rescale phase, between 50 % and 150 % of `pods`.
    pub rescaled: usize,
    has_service: bool,
}

/// Returns the workloads for a cluster of this size, in order of creation. As in upstream's test, each kind and size is
/// spread evenly over the run and over the namespaces. There is one namespace per 100 nodes; if fewer nodes remain for
/// the last one, it gets proportionally fewer workloads.
pub fn mix(nodes: usize) -> Vec<Workload> {
    let namespace_count = nodes.div_ceil(NODES_PER_NAMESPACE);
    let mut all = Vec::new();
    for (kind, pods, count) in MIX {
        for number in 0..count {
            // The last namespace may stand for fewer than 100 nodes. With 40 nodes, for example, it gets only the first
            // 40 % of the `count` workloads. The comparison is cross-multiplied to avoid fractions, and is always true
            // for a full namespace.
            let has_enough_nodes = |namespace_index: &usize| {
                let remaining_nodes = nodes - namespace_index * NODES_PER_NAMESPACE;
                (number + 1) * NODES_PER_NAMESPACE <= count * remaining_nodes
            };
            for namespace_index in (0..namespace_count).filter(has_enough_nodes) {
                // Stepping by 37 modulo the prime 101 yields every percentage from 50 to 150 in a scattered order.
                let percent = 50 + all.len() * 37 % 101;
                let workload = Workload {
                    kind,
                    namespace: format!("load-{namespace_index}"),
                    name: format!("{}-of-{pods}-{number}", kind.resource.kind.to_lowercase()),
                    pods,
                    // Adding 50 rounds to the nearest integer.
                    rescaled: (pods * percent + 50) / 100,
                    has_service: kind == STATEFUL_SET || (kind == DEPLOYMENT && number % 2 == 0),
                };
                // The point in the run, from 0 to 1, at which the workload is created.
                let position =
                    ((number * namespace_count + namespace_index) as f64 + 0.5) / (count * namespace_count) as f64;
                all.push((position, workload));
            }
        }
    }
    all.sort_by(|(left, _), (right, _)| left.total_cmp(right));
    all.into_iter().map(|(_, workload)| workload).collect()
}

pub fn namespaces(nodes: usize) -> impl Iterator<Item = Value> {
    (0..nodes.div_ceil(NODES_PER_NAMESPACE)).map(|n| json!({"metadata": {"name": format!("load-{n}")}}))
}

pub fn daemon_set(nodes: usize, version: usize) -> Value {
    // Update 5 % of the nodes at a time, but at least ten.
    let strategy = json!({"rollingUpdate": {"maxUnavailable": (nodes / 20).max(10)}});
    let spec = json!({"selector": {"matchLabels": {"name": DAEMON_SET}}, "updateStrategy": strategy,
        "template": template(DAEMON_SET, version)});
    json!({"metadata": {"name": DAEMON_SET}, "spec": spec})
}

impl Workload {
    /// A Deployment with one pod.
    pub fn single(name: &str) -> Workload {
        let (namespace, name) = (FIRST_NAMESPACE.to_owned(), name.to_owned());
        Workload { kind: DEPLOYMENT, namespace, name, pods: 1, rescaled: 1, has_service: false }
    }

    /// Returns the objects to create, all with the workload's name: first any Service, ConfigMap and Secret, and then
    /// the workload itself.
    pub fn objects(&self) -> Vec<(Resource<'static>, Value)> {
        let name = &self.name;
        let metadata = json!({"name": name, "labels": {"group": "load"}});
        let mut objects = Vec::new();
        if self.has_service {
            let mut spec = json!({"selector": {"name": name}, "ports": [{"port": 80, "targetPort": "http"}]});
            if self.kind == STATEFUL_SET {
                spec["clusterIP"] = "None".into();
            }
            objects.push((SERVICES, json!({"metadata": metadata, "spec": spec})));
        }
        let mut spec = json!({self.kind.size: self.pods, "template": template(name, 1)});
        if self.kind == JOB {
            spec["template"]["spec"]["restartPolicy"] = "Never".into();
        } else {
            spec["selector"] = json!({"matchLabels": {"name": name}});
        }
        if self.kind == STATEFUL_SET {
            spec["serviceName"] = name.as_str().into();
            spec["podManagementPolicy"] = "Parallel".into();
        }
        if self.kind == DEPLOYMENT {
            objects.push((CONFIGMAPS, json!({"metadata": metadata, "data": {"app.yaml": "key: value\n".repeat(20)}})));
            objects.push((SECRETS, json!({"metadata": metadata, "stringData": {"password": "x".repeat(32)}})));
            let pod = &mut spec["template"]["spec"];
            pod["volumes"] = json!([{"name": "settings", "configMap": {"name": name}},
                {"name": "secret", "secret": {"secretName": name}}]);
            pod["containers"][0]["volumeMounts"] = json!([{"name": "settings", "mountPath": "/etc/app"},
                {"name": "secret", "mountPath": "/run/secrets/app"}]);
        }
        objects.push((self.kind.resource, json!({"metadata": metadata, "spec": spec})));
        objects
    }
}

fn template(name: &str, version: usize) -> Value {
    let container = |name: &str, port_name: &str, port: u16| {
        let mut env: Vec<_> =
            (0..6).map(|n| json!({"name": format!("SETTING_{n}"), "value": "a typical value"})).collect();
        env.push(json!({"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}));
        json!({"name": name, "image": format!("registry.example.com/team/{name}:1.{version}.0"), "env": env,
            "args": ["--log-level=info", format!("--listen=:{port}")],
            "ports": [{"name": port_name, "containerPort": port}],
            "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"memory": "128Mi"}},
            "livenessProbe": {"httpGet": {"path": "/livez", "port": port_name}},
            "readinessProbe": {"httpGet": {"path": "/readyz", "port": port_name}}})
    };
    json!({"metadata": {"labels": {"group": "load", "name": name}, "annotations": {"example.com/team": "load"}},
        "spec": {"containers": [container("app", "http", 8080), container("proxy", "metrics", 9090)]}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mix_at_5000_nodes_is_upstreams() {
        let all = mix(5000);
        let count = |resource| all.iter().filter(|workload| workload.kind.resource == resource).count();
        // The 50 namespaces each have 323 Deployments, 2 StatefulSets and 3 Jobs.
        assert_eq!(KINDS.map(|kind| count(kind.resource)), [16_150, 100, 150]);
        // Each namespace has Services for 162 of its Deployments and for both StatefulSets.
        assert_eq!(all.iter().filter(|workload| workload.has_service).count(), 8200);
        assert_eq!(all.iter().map(|workload| workload.pods).sum::<usize>(), 150_000);
        assert!(
            all.iter().all(|workload| (workload.pods / 2..=workload.pods * 3 / 2 + 1).contains(&workload.rescaled))
        );
        // The second namespace has only 50 nodes, so it gets half of each row of `MIX`, rounded down.
        assert_eq!(mix(150).iter().filter(|workload| workload.namespace == "load-1").count(), 1 + 11 + 149);
        // Each tenth of the run creates about a tenth of the pods.
        let pods = |tenth: &[Workload]| tenth.iter().map(|workload| workload.pods).sum::<usize>();
        assert!(all.chunks(all.len() / 10).all(|tenth| (14_500..15_500).contains(&pods(tenth))));
    }
}
