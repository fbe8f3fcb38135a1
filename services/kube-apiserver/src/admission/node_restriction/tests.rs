use serde_json::{Value, json};

use super::super::{AdmissionRequest, Operation};
use super::{check_addresses, check_annotation, check_request, forbidden_labels, pods, token};
use crate::proxy::machine::Machine;
use crate::testing::lookup;

/// Resource with subresource, name, operation, new object, old object and expected rejection.
type Row = (&'static str, &'static str, Operation, Value, Value, &'static str);

fn node_rows() -> Vec<Row> {
    use Operation::{Create, Update};
    let tainted = json!({"metadata": {"name": "n1"}, "spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}});
    let owned = json!({"metadata": {"name": "n1", "ownerReferences": [{"kind": "Namespace", "name": "default"}]}});
    let routed = json!({"metadata": {"name": "n1"}, "spec": {"podCIDR": "10.244.0.0/24"}});
    let configured = json!({"metadata": {"name": "n1"}, "spec": {"configSource": {"configMap": {}}}});
    let labelled = |key: &str| json!({"metadata": {"name": "n1", "labels": {key: "v"}}});
    vec![
        ("/nodes", "n1", Create, labelled("kubernetes.io/os"), Value::Null, ""),
        (
            "/nodes",
            "n1",
            Create,
            labelled("kubernetes.io/foo"),
            Value::Null,
            "node \"n1\" is not allowed to set the following labels: kubernetes.io/foo",
        ),
        ("/nodes/status", "n2", Update, json!({}), json!({}), "node \"n1\" is not allowed to modify node \"n2\""),
        ("/nodes", "n1", Update, tainted, json!({}), "node \"n1\" is not allowed to modify taints"),
        ("/nodes", "n1", Create, owned.clone(), Value::Null, "node \"n1\" is not allowed to modify ownerReferences"),
        (
            "/nodes/status",
            "n1",
            Update,
            owned.clone(),
            json!({}),
            "node \"n1\" is not allowed to modify ownerReferences",
        ),
        ("/nodes", "n1", Update, json!({}), owned, "node \"n1\" is not allowed to modify ownerReferences"),
        ("/nodes", "n1", Create, routed.clone(), Value::Null, "node \"n1\" is not allowed to modify podCIDRs"),
        ("/nodes", "n1", Update, routed.clone(), json!({}), "node \"n1\" is not allowed to modify podCIDRs"),
        ("/nodes", "n1", Update, routed.clone(), routed, ""),
        (
            "/nodes",
            "n1",
            Create,
            configured.clone(),
            Value::Null,
            "node \"n1\" is not allowed to create pods with a non-nil configSource",
        ),
        (
            "/nodes",
            "n1",
            Update,
            configured.clone(),
            json!({}),
            "node \"n1\" is not allowed to update configSource to a new non-nil configSource",
        ),
        ("/nodes", "n1", Update, json!({}), configured, ""),
        (
            "/nodes",
            "n1",
            Update,
            json!({}),
            labelled("node-role.kubernetes.io/edge"),
            "is not allowed to modify labels: node-role.kubernetes.io/edge",
        ),
    ]
}

fn pod_rows() -> Vec<Row> {
    use Operation::{Delete, Update};
    let on = |node: &str| json!({"metadata": {"name": "p"}, "spec": {"nodeName": node}});
    let mut waiting = on("n1");
    waiting["status"] = json!({"resourceClaimStatuses": [{"name": "c", "resourceClaimName": "other"}]});
    vec![
        ("/pods/status", "p", Update, on("n1"), on("n1"), ""),
        (
            "/pods/status",
            "p",
            Update,
            on("n1"),
            on("n2"),
            "node \"n1\" can only update pod status for pods with spec.nodeName set to itself",
        ),
        ("/pods/status", "p", Update, waiting, on("n1"), "node \"n1\" cannot update resource claim statues"),
        ("/pods", "p", Delete, Value::Null, on("n1"), ""),
        (
            "/pods",
            "p",
            Delete,
            Value::Null,
            on("n2"),
            "node \"n1\" can only delete pods with spec.nodeName set to itself",
        ),
        (
            "/pods",
            "p",
            Update,
            on("n1"),
            on("n1"),
            "unexpected operation \"UPDATE\", node \"n1\" can only create and delete mirror pods",
        ),
        (
            "/pods/ephemeralcontainers",
            "p",
            Update,
            on("n1"),
            on("n1"),
            "unexpected pod subresource \"ephemeralcontainers\", only 'status' and 'eviction' are allowed",
        ),
    ]
}

fn other_rows() -> Vec<Row> {
    use Operation::{Create, Update};
    let on = |node: &str| json!({"metadata": {"name": "p"}, "spec": {"nodeName": node}});
    let size =
        |size: &str, volume: &str| json!({"spec": {"volumeName": volume}, "status": {"capacity": {"storage": size}}});
    let lease = "can only access node lease with the same name as the requesting node";
    vec![
        ("/persistentvolumeclaims/status", "c", Update, size("2Gi", "v"), size("1Gi", "v"), ""),
        (
            "/persistentvolumeclaims/status",
            "c",
            Update,
            size("2Gi", "w"),
            size("1Gi", "v"),
            "node \"n1\" is not allowed to update fields other than status.quantity and status.conditions",
        ),
        ("/persistentvolumeclaims", "c", Update, json!({}), json!({}), "may only update PVC status"),
        ("coordination.k8s.io/leases", "n1", Update, json!({}), json!({}), ""),
        ("coordination.k8s.io/leases", "n2", Update, json!({}), json!({}), lease),
        ("storage.k8s.io/csinodes", "n1", Create, json!({}), Value::Null, ""),
        (
            "storage.k8s.io/csinodes",
            "n2",
            Create,
            json!({}),
            Value::Null,
            "can only access CSINode with the same name as the requesting node",
        ),
        (
            "certificates.k8s.io/certificatesigningrequests",
            "r",
            Create,
            json!({"spec": {"signerName": "kubernetes.io/kubelet-serving", "request": ""}}),
            Value::Null,
            "can only create a node CSR with CN=system:node:n1",
        ),
        (
            "certificates.k8s.io/certificatesigningrequests",
            "r",
            Create,
            json!({"spec": {"signerName": "example.com/s", "request": ""}}),
            Value::Null,
            "",
        ),
        (
            "resource.k8s.io/resourceslices",
            "s",
            Create,
            on("n2"),
            Value::Null,
            "can only create ResourceSlice with the same NodeName as the requesting node",
        ),
    ]
}

#[test]
fn nodes_modify_only_their_own_objects() {
    for (case, name, operation, mut object, old, want) in [node_rows(), pod_rows(), other_rows()].concat() {
        let mut parts = case.split('/');
        let group = parts.next().unwrap_or_default();
        let plural = parts.next().unwrap_or_default();
        let request = AdmissionRequest {
            subresource: parts.next(),
            old: Some(&old),
            ..AdmissionRequest::new(
                operation,
                lookup(group, "v1", plural).expect("in the table"),
                if plural == "leases" { "kube-node-lease" } else { "d" },
                name,
                &mut object,
            )
        };
        assert_eq!(check_request("n1", &request).unwrap_or_default(), want, "{case} {name}");
    }
}

#[tokio::test]
async fn a_node_does_not_claim_the_api_servers_addresses() {
    let machine = async || Machine { name: "cp".into(), addresses: vec![[192, 0, 2, 1].into()], ..Machine::default() };
    let at = |ip: &str| json!({"status": {"addresses": [{"type": "Hostname", "address": "n1"}, {"type": "InternalIP", "address": ip}]}});
    let table = [
        ("n1", "192.0.2.2", Value::Null, ""),
        ("n1", "192.0.2.1", Value::Null, "node \"n1\" is not allowed to have the address 192.0.2.1"),
        ("n1", "127.0.0.1", at("192.0.2.2"), "node \"n1\" is not allowed to have the address 127.0.0.1"),
        // An unchanged address does not block other status updates.
        ("n1", "127.0.0.1", at("127.0.0.1"), ""),
        ("cp", "192.0.2.1", Value::Null, ""),
    ];
    for (node, ip, old, want) in table {
        let nodes = lookup("", "v1", "nodes").expect("in the table");
        let mut object = at(ip);
        let request = AdmissionRequest {
            subresource: Some("status"),
            old: Some(&old),
            ..AdmissionRequest::new(Operation::Update, nodes, "", node, &mut object)
        };
        assert_eq!(check_addresses(node, &request, machine()).await.unwrap_or_default(), want, "{node} at {ip}");
    }
}

#[test]
fn a_service_changes_only_its_annotation() {
    let old = json!({"metadata": {"name": "n1", "resourceVersion": "1"}, "spec": {"podCIDR": "10.244.0.0/24"}});
    let table = [
        ("n1", Operation::Update, json!({"metadata": {"annotations": {"ours": "v"}, "resourceVersion": "2"}}), true),
        ("n1", Operation::Update, json!({"metadata": {"annotations": {"ours": "v", "other": "v"}}}), false),
        ("n1", Operation::Update, json!({"metadata": {"labels": {"a": "b"}}}), false),
        ("n1", Operation::Update, json!({"spec": {"providerID": "x"}}), false),
        ("n1", Operation::Update, json!({"status": {"addresses": [{"address": "192.0.2.9"}]}}), false),
        ("n1", Operation::Create, json!({"metadata": {"annotations": {"ours": "v"}}}), false),
        ("n2", Operation::Update, json!({"metadata": {"annotations": {"ours": "v"}}}), false),
    ];
    for (node, operation, patch, is_allowed) in table {
        let nodes = lookup("", "v1", "nodes").expect("in the table");
        let mut object = apimachinery::patch::merge(old.clone(), &patch).expect("a merge patch");
        let request =
            AdmissionRequest { old: Some(&old), ..AdmissionRequest::new(operation, nodes, "", "n1", &mut object) };
        assert_eq!(check_annotation(node, "ours", &request).is_none(), is_allowed, "{node}: {patch}");
    }
}

#[test]
fn nodes_cannot_set_restricted_labels() {
    let node = |labels: Value| json!({"metadata": {"labels": labels}});
    let old = node(json!({"node-restriction.kubernetes.io/a": "1", "example.com/b": "1", "kubernetes.io/os": "linux"}));
    let table = [
        (json!({"node-restriction.kubernetes.io/a": "1"}), None),
        (json!({"node-restriction.kubernetes.io/a": "2"}), Some("node-restriction.kubernetes.io/a")),
        (
            json!({"x.k8s.io/z": "", "k8s.io/y": "", "team.node-restriction.kubernetes.io/q": ""}),
            Some("k8s.io/y, node-restriction.kubernetes.io/a, team.node-restriction.kubernetes.io/q, x.k8s.io/z"),
        ),
        (
            json!({"node-restriction.kubernetes.io/a": "1", "node.kubernetes.io/x": "", "my.kubelet.kubernetes.io/y": "", "plain": ""}),
            None,
        ),
        (
            json!({"node-restriction.kubernetes.io/a": "1", "notkubernetes.io/x": "", "topology.kubernetes.io/zone": "z"}),
            None,
        ),
    ];
    for (labels, want) in table {
        assert_eq!(forbidden_labels(&node(labels.clone()), &old).as_deref(), want, "{labels}");
    }
}

#[test]
fn mirror_pods_need_own_node_and_no_references() {
    let pod = |owner: Value, spec: Value| {
        let mut pod = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": owner}, "spec": spec});
        pod["spec"]["nodeName"] = json!("n1");
        pod
    };
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "u", "controller": true});
    let with = |field: &str, value: Value| {
        let mut owner = owner.clone();
        owner[field] = value;
        json!([owner])
    };
    let refused = "node \"n1\" can only create pods with ";
    let owners = [
        (json!([owner]), ""),
        (json!([]), "an owner reference set to itself"),
        (json!([owner, owner]), "a single owner reference set to itself"),
        (with("name", json!("n2")), "an owner reference set to itself"),
        (with("kind", json!("Pod")), "an owner reference set to itself"),
        (with("controller", Value::Null), "a controller owner reference set to itself"),
    ];
    for (owner, want) in owners {
        let message = pods::check_mirror("n1", &pod(owner.clone(), json!({}))).unwrap_or_default();
        assert_eq!(message.strip_prefix(refused).unwrap_or(&message), want, "{owner}");
    }
    let blocking = pods::check_mirror("n1", &pod(with("blockOwnerDeletion", json!(true)), json!({})));
    assert_eq!(blocking.as_deref(), Some("node \"n1\" must not set blockOwnerDeletion on an owner reference"));
    let plain = json!({"metadata": {}, "spec": {"nodeName": "n1"}});
    assert!(pods::check_mirror("n1", &plain).is_some_and(|reason| reason.ends_with("can only create mirror pods")));

    let refused = "node \"n1\" can not create pods that reference ";
    let specs = [
        (json!({"volumes": [{"hostPath": {"path": "/"}}], "containers": [{"env": [{"name": "A", "value": "b"}]}]}), ""),
        (json!({"serviceAccountName": "default"}), "a service account"),
        (json!({"imagePullSecrets": [{"name": "s"}]}), "secrets"),
        (json!({"initContainers": [{"envFrom": [{"secretRef": {"name": "s"}}]}]}), "secrets"),
        (json!({"volumes": [{"azureFile": {"secretName": "s"}}]}), "secrets"),
        (json!({"containers": [{"env": [{"valueFrom": {"configMapKeyRef": {"name": "c"}}}]}]}), "configmaps"),
        (
            json!({"volumes": [{"projected": {"sources": [{"clusterTrustBundle": {"name": "t"}}]}}]}),
            "clustertrustbundles",
        ),
        (json!({"volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]}), "persistentvolumeclaims"),
        (json!({"resourceClaims": [{"name": "r"}]}), "resourceclaims"),
    ];
    for (spec, want) in specs {
        let message = pods::check_references("n1", &pod(json!([]), spec.clone())).unwrap_or_default();
        assert_eq!(message.strip_prefix(refused).unwrap_or(&message), want, "{spec}");
    }
}

#[test]
fn token_audiences_must_match_pod_spec() {
    let pod = json!({"spec": {"volumes": [{"emptyDir": {}}, {"projected": {"sources": [
        {"configMap": {"name": "c"}}, {"serviceAccountToken": {"path": "t"}}, {"serviceAccountToken": {"audience": "vault"}}]}}]}});
    let without = json!({"spec": {"volumes": [{"projected": {"sources": [{"configMap": {"name": "c"}}]}}]}});
    for (pod, audience, want) in
        [(&pod, "", true), (&pod, "vault", true), (&pod, "other", false), (&without, "", false)]
    {
        assert_eq!(token::projects_audience(pod, audience), want, "{audience:?}");
    }
}
