//! The changes for the controllers beyond those of nodes, pods and Services, and the objects that stand by.
//!
//! Three controllers have no row. Those of DaemonSets and autoscalers read all their pods, so the check counts what
//! they decode. The garbage collector of StorageVersions reads nothing, since our API server does not serve them.

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::Resource;
use client::resource::{
    CLUSTERROLES, ENDPOINTS, NAMESPACES, NODES, PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS, SECRETS,
    SERVICEACCOUNTS, SERVICES,
};
use serde_json::{Value, json};

use super::Change::{self, Await, Create, Delete, Patch};
use super::{AND, Row, UNBOUNDED, labels, node, pod, workload};

const fn v1(group: &'static str, plural: &'static str, kind: &'static str, namespaced: bool) -> Resource<'static> {
    Resource::new(group, "v1", plural, kind, namespaced)
}

const ADDRESSES: Resource = v1("networking.k8s.io", "ipaddresses", "IPAddress", false);
const ATTRIBUTES: Resource = v1("storage.k8s.io", "volumeattributesclasses", "VolumeAttributesClass", false);
const BUNDLES: Resource = v1("certificates.k8s.io", "clustertrustbundles", "ClusterTrustBundle", false);
const CIDRS: Resource = v1("networking.k8s.io", "servicecidrs", "ServiceCIDR", false);
const CLAIMS: Resource = v1("resource.k8s.io", "resourceclaims", "ResourceClaim", true);
const CLASSES: Resource = v1("storage.k8s.io", "storageclasses", "StorageClass", false);
const CONTROLLERS: Resource = v1("", "replicationcontrollers", "ReplicationController", true);
const CRONJOBS: Resource = v1("batch", "cronjobs", "CronJob", true);
const CSRS: Resource = v1("certificates.k8s.io", "certificatesigningrequests", "CertificateSigningRequest", false);
const DRIVERS: Resource = v1("storage.k8s.io", "csidrivers", "CSIDriver", false);
const JOBS: Resource = v1("batch", "jobs", "Job", true);
const MIGRATIONS: Resource =
    v1("storagemigration.k8s.io", "storageversionmigrations", "StorageVersionMigration", false);
const POD_REQUESTS: Resource = v1("certificates.k8s.io", "podcertificaterequests", "PodCertificateRequest", true);
const POLICIES: Resource =
    v1("admissionregistration.k8s.io", "validatingadmissionpolicies", "ValidatingAdmissionPolicy", false);
const QUOTAS: Resource = v1("", "resourcequotas", "ResourceQuota", true);
const RULES: Resource = v1("resource.k8s.io", "devicetaintrules", "DeviceTaintRule", false);
const SLICES: Resource = v1("resource.k8s.io", "resourceslices", "ResourceSlice", false);
const TEMPLATES: Resource = v1("resource.k8s.io", "resourceclaimtemplates", "ResourceClaimTemplate", true);

const DEVICE_DRIVER: &str = "dra.example.com";
const GONE: Change = Await("/metadata/uid", "null");

/// Returns the rows for the objects of one name.
type Table = fn(&str) -> Vec<Row>;

/// Returns the tables of a round, each with the name of its objects.
pub(super) fn tables(round: &str) -> Result<Vec<(String, Vec<Row>)>> {
    let all: [Table; _] = [volumes, unused_volumes, devices, generated_claims, quotas, accounts, owners, cluster];
    let names = (0..).map(|number| format!("{round}-{number}"));
    let mut tables: Vec<_> = names.zip(all).map(|(name, table)| (name.clone(), table(&name))).collect();
    tables.push((round.to_owned(), certificates(round)?));
    let stale = format!("kubernetes.io:kube-apiserver-serving:{round}");
    let bundle = trust_bundle(&stale, "kubernetes.io/kube-apiserver-serving")?;
    tables.push((stale, vec![("a stale trust bundle is removed", BUNDLES, bundle), (AND, BUNDLES, GONE)]));
    Ok(tables)
}

/// Returns one bystander of each kind. They are chosen to cause few further writes.
pub(super) fn bystanders(name: &str, number: usize) -> Result<Vec<(Resource<'static>, Change)>> {
    let parent = json!({"parentRef": {"group": "example.com", "resource": "things", "name": name}});
    Ok(vec![
        (RULES, rule(name)),
        (SLICES, slice(name)),
        (CLAIMS, with(name, device_request())),
        (PODS, pod_with(name, "", "resourceClaims", json!([{"name": "r", "resourceClaimName": name}]))),
        (PODS, status(json!({"phase": "Succeeded"}))),
        (CLASSES, class(name)),
        (PERSISTENTVOLUMES, volume(name)),
        (PERSISTENTVOLUMECLAIMS, with(name, storage_request("absent"))),
        (NAMESPACES, named(name)),
        (SECRETS, named(name)),
        (CLUSTERROLES, named(name)),
        (CSRS, signing_request(name, "kubernetes.io/kube-apiserver-client")?),
        (POD_REQUESTS, pod_request(name, "example.com/s")?),
        (BUNDLES, trust_bundle(&format!("example.com:s:{name}"), "example.com/s")?),
        (CRONJOBS, cron_job(name)),
        (ADDRESSES, with(&format!("198.18.{}.{}", number / 256, number % 256), parent)),
    ])
}

fn volumes(name: &str) -> Vec<Row> {
    let mut node = node(name);
    node["metadata"]["annotations"] = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    let mounts = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
    let larger = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    vec![
        ("a claim waits for a volume", PERSISTENTVOLUMECLAIMS, with(name, storage_request(name))),
        ("its class is created", CLASSES, class(name)),
        (AND, PERSISTENTVOLUMECLAIMS, Await("/metadata/annotations", "storage-provisioner")),
        ("a volume is bound to it", PERSISTENTVOLUMES, volume(name)),
        (AND, PERSISTENTVOLUMECLAIMS, Await("/status/phase", "Bound")),
        ("its driver is installed", DRIVERS, with(&format!("{name}.example.com"), json!({}))),
        ("it is attached for a pod", NODES, Create(node)),
        (AND, PODS, pod_with(name, name, "volumes", mounts)),
        ("it is expanded", PERSISTENTVOLUMECLAIMS, Patch(None, larger)),
    ]
}

fn unused_volumes(name: &str) -> Vec<Row> {
    let attributes = json!({"metadata": {"name": name}, "driverName": "example.com", "parameters": {"a": "b"}});
    vec![
        ("a volume is available", PERSISTENTVOLUMES, volume(name)),
        ("a claim takes it", PERSISTENTVOLUMECLAIMS, with(name, storage_request(name))),
        (AND, PERSISTENTVOLUMECLAIMS, Await("/status/phase", "Bound")),
        ("that claim is deleted", PERSISTENTVOLUMECLAIMS, Delete),
        (AND, PERSISTENTVOLUMES, Await("/status/phase", "Released")),
        ("its volume is deleted", PERSISTENTVOLUMES, Delete),
        (AND, PERSISTENTVOLUMES, GONE),
        ("a VolumeAttributesClass comes and goes", ATTRIBUTES, Create(attributes)),
        (AND, ATTRIBUTES, Await("/metadata/finalizers", "vac-protection")),
        (AND, ATTRIBUTES, Delete),
        (AND, ATTRIBUTES, GONE),
    ]
}

fn devices(name: &str) -> Vec<Row> {
    let results = json!([{"request": "r", "driver": DEVICE_DRIVER, "pool": name, "device": "d"}]);
    let tainted = json!([{"name": "d", "taints": [{"key": "broken", "effect": "NoExecute"}]}]);
    vec![
        ("a node publishes a device", NODES, Create(node(name))),
        (AND, SLICES, slice(name)),
        ("it is allocated", CLAIMS, with(name, device_request())),
        (AND, CLAIMS, status(json!({"allocation": {"devices": {"results": results}}}))),
        (
            "a pod uses it",
            PODS,
            pod_with(name, name, "resourceClaims", json!([{"name": "r", "resourceClaimName": name}])),
        ),
        (AND, CLAIMS, Await("/status/reservedFor", "pods")),
        ("a rule selects its pool", RULES, rule(name)),
        (AND, RULES, Await("/status", "1 published device selected. 1 allocated device selected")),
        ("its driver taints it", SLICES, Patch(None, json!({"spec": {"devices": tainted}}))),
        (AND, PODS, Await("/status/conditions", "DeletionByDeviceTaintManager")),
    ]
}

fn generated_claims(name: &str) -> Vec<Row> {
    let claims = json!([{"name": "r", "resourceClaimTemplateName": name}]);
    let volumes = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": storage_request(name)}}}]);
    vec![
        ("a pod waits for a claim template", PODS, pod_with(name, "", "resourceClaims", claims)),
        ("that template is created", TEMPLATES, with(name, json!({"spec": device_request()}))),
        (AND, PODS, Await("/status/resourceClaimStatuses", "resourceClaimName")),
        ("a pod has an ephemeral volume", PODS, pod_with(&format!("{name}-e"), "", "volumes", volumes)),
    ]
}

fn quotas(name: &str) -> Vec<Row> {
    // No bystander is in this scope, so both rounds expect the same usage.
    let spec = json!({"hard": {"pods": "9"}, "scopes": ["Terminating"]});
    vec![
        (UNBOUNDED, QUOTAS, with(name, spec)),
        (AND, QUOTAS, Await("/status/used/pods", "0")),
        ("a pod under a quota is created", PODS, pod_with(name, "", "activeDeadlineSeconds", json!(3600))),
        (AND, QUOTAS, Await("/status/used/pods", "1")),
        ("it releases its quota", PODS, status(json!({"phase": "Succeeded"}))),
        (AND, QUOTAS, Await("/status/used/pods", "0")),
        (AND, QUOTAS, Delete),
    ]
}

fn accounts(name: &str) -> Vec<Row> {
    let token = json!({"metadata": {"name": name, "annotations": {"kubernetes.io/service-account.name": name}},
        "type": "kubernetes.io/service-account-token"});
    let bootstrap =
        json!({"metadata": {"name": name, "namespace": "kube-system"}, "type": "bootstrap.kubernetes.io/token"});
    let whole = json!({"metadata": {"name": name},
        "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": labels(name)}]}});
    let part = json!({"metadata": {"name": format!("{name}-part"), "labels": labels(name)},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]});
    vec![
        ("a ServiceAccount gets a token", SERVICEACCOUNTS, named(name)),
        (AND, SECRETS, Create(token)),
        (AND, SECRETS, Await("/data", "\"token\"")),
        ("that account is deleted", SERVICEACCOUNTS, Delete),
        (AND, SECRETS, GONE),
        ("a bootstrap token is created", SECRETS, Create(bootstrap)),
        ("a role is aggregated", CLUSTERROLES, Create(whole)),
        (AND, CLUSTERROLES, Create(part)),
        (AND, CLUSTERROLES, Await("/rules", "pods")),
    ]
}

fn owners(name: &str) -> Vec<Row> {
    let controller = json!({"selector": labels(name), "template": workload(name)["spec"]["template"]});
    let job = json!({"completions": 0, "ttlSecondsAfterFinished": 0, "template": job_template()});
    vec![
        ("a pod has no owner", PODS, Create(pod(name, ""))),
        ("a ReplicationController adopts it", CONTROLLERS, with(name, controller)),
        (AND, PODS, Await("/metadata/ownerReferences", "ReplicationController")),
        ("that owner is deleted", CONTROLLERS, Delete),
        (AND, CONTROLLERS, GONE),
        ("a CronJob is created", CRONJOBS, cron_job(name)),
        ("a Job finishes and expires", JOBS, with(name, job)),
    ]
}

fn cluster(name: &str) -> Vec<Row> {
    let subsets = json!([{"addresses": [{"ip": "192.0.2.3"}], "ports": [{"port": 80}]}]);
    let rules = json!([{"apiGroups": ["example.com"], "apiVersions": ["v1"], "operations": ["CREATE"],
        "resources": ["things"]}]);
    let policy = json!({"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "true"}]});
    let migration = json!({"resource": {"group": "example.com", "resource": "things"}});
    vec![
        ("a namespace is created", NAMESPACES, named(name)),
        ("that namespace is deleted", NAMESPACES, Delete),
        (AND, NAMESPACES, GONE),
        ("a node comes and goes", NODES, Create(node(name))),
        (AND, NODES, Delete),
        ("Endpoints are mirrored", SERVICES, with(name, json!({"ports": [{"port": 80}]}))),
        (AND, ENDPOINTS, Create(json!({"metadata": {"name": name}, "subsets": subsets}))),
        ("a ServiceCIDR is added", CIDRS, with(name, json!({"cidrs": ["10.77.0.0/24"]}))),
        (AND, CIDRS, Await("/status/conditions", "Ready")),
        ("an admission policy is checked", POLICIES, with(name, policy)),
        ("a migration is asked for", MIGRATIONS, with(name, migration)),
    ]
}

/// The cleaners of both kinds of requests sync with each change, too.
fn certificates(name: &str) -> Result<Vec<Row>> {
    let request = signing_request(name, "kubernetes.io/kube-apiserver-client-kubelet")?;
    Ok(vec![
        ("a kubelet's certificate is approved and signed", CSRS, request),
        (AND, CSRS, Await("/status", "\"certificate\":")),
        ("a pod's certificate is issued", POD_REQUESTS, pod_request(name, "corten.dev/spiffe")?),
        (AND, POD_REQUESTS, Await("/status/conditions", "Issued")),
    ])
}

fn named(name: &str) -> Change {
    Create(json!({"metadata": {"name": name}}))
}

fn with(name: &str, spec: Value) -> Change {
    Create(json!({"metadata": {"name": name}, "spec": spec}))
}

fn status(status: Value) -> Change {
    Patch(Some("status"), json!({"status": status}))
}

fn pod_with(name: &str, node: &str, field: &str, value: Value) -> Change {
    let mut pod = pod(name, node);
    pod["spec"][field] = value;
    Create(pod)
}

fn class(name: &str) -> Change {
    Create(json!({"metadata": {"name": name}, "provisioner": "example.com/p", "allowVolumeExpansion": true}))
}

fn volume(name: &str) -> Change {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "storageClassName": name,
        "csi": {"driver": format!("{name}.example.com"), "volumeHandle": name}});
    with(name, spec)
}

fn storage_request(class: &str) -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": {"requests": {"storage": "1Gi"}}})
}

fn device_request() -> Value {
    json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}})
}

fn slice(name: &str) -> Change {
    let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
    with(name, json!({"driver": DEVICE_DRIVER, "pool": pool, "allNodes": true, "devices": [{"name": "d"}]}))
}

fn rule(name: &str) -> Change {
    with(name, json!({"deviceSelector": {"pool": name}, "taint": {"key": "broken", "effect": "None"}}))
}

fn job_template() -> Value {
    json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "example.com/c"}]}})
}

fn cron_job(name: &str) -> Change {
    with(name, json!({"schedule": "0 0 1 1 *", "suspend": true, "jobTemplate": {"spec": {"template": job_template()}}}))
}

fn signing_request(name: &str, signer: &str) -> Result<Change> {
    let (common_name, organizations) = (format!("system:node:{name}"), vec!["system:nodes".to_owned()]);
    let subject = pki::IssueRequest { common_name, organizations, ..Default::default() };
    let request = STANDARD.encode(pki::csr_for(&pki::KeyPair::generate()?, &subject)?);
    Ok(with(name, json!({"signerName": signer, "request": request, "usages": ["digital signature", "client auth"]})))
}

fn pod_request(name: &str, signer: &str) -> Result<Change> {
    let stub = STANDARD.encode(pki::PodKey::generate("ED25519")?.stub_request);
    let spec = json!({"signerName": signer, "stubPKCS10Request": stub, "podName": name, "podUID": "1",
        "serviceAccountName": "default", "serviceAccountUID": "2", "nodeName": name, "nodeUID": "3"});
    Ok(with(name, spec))
}

fn trust_bundle(name: &str, signer: &str) -> Result<Change> {
    let ca = pki::Ca::generate("anchor")?;
    Ok(with(name, json!({"signerName": signer, "trustBundle": ca.cert_pem()})))
}
