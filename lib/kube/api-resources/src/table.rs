//! The built-in resources, one entry per served version.
//!
//! An entry holds everything that routing, discovery, OpenAPI and storage need to know, including the PUT and DELETE
//! semantics. Rules about an object's fields are in the strategy that the entry names. The first version listed for a
//! group is the preferred one.

use std::sync::Arc;

use crate::apiextensions::CUSTOM_RESOURCE_DEFINITION;
use crate::resource::Verb::{Create, Delete, Get, List, Patch, Update, Watch};
use crate::resource::{Backend, Resource, Subresource, Verb};
use crate::strategy::{
    Strategy, autoscaling, batch, certificate, config, csi, device, endpoints, event, extension, flow, migration, misc,
    namespace, network, node, pod, pod_certificate, policy, quota, rbac, service, serviceaccount, trust_bundle, volume,
    workload,
};

const NO_COLLECTION_DELETE: &[Verb] = &[Create, Delete, Get, List, Patch, Update, Watch];
const CREATE: &[Verb] = &[Create];
const GET: &[Verb] = &[Get];
const CONNECT: &[Verb] = &[Create, Get];
const READ: &[Verb] = &[Get, List];
const PROXY: &[Verb] = &[Create, Delete, Get, Patch, Update];

const CORE: Gv = Gv("", "v1");
const ADMISSION: Gv = Gv("admissionregistration.k8s.io", "v1");
const ADMISSION_BETA: Gv = Gv("admissionregistration.k8s.io", "v1beta1");
const AGGREGATION: Gv = Gv("apiregistration.k8s.io", "v1");
const APPS: Gv = Gv("apps", "v1");
const AUTHN: Gv = Gv("authentication.k8s.io", "v1");
const AUTHZ: Gv = Gv("authorization.k8s.io", "v1");
const AUTOSCALING: Gv = Gv("autoscaling", "v2");
const AUTOSCALING_V1: Gv = Gv("autoscaling", "v1");
const BATCH: Gv = Gv("batch", "v1");
const CERTS: Gv = Gv("certificates.k8s.io", "v1");
const COORD: Gv = Gv("coordination.k8s.io", "v1");
const DISCOVERY: Gv = Gv("discovery.k8s.io", "v1");
const EVENTS: Gv = Gv("events.k8s.io", "v1");
const EXTENSIONS: Gv = Gv("apiextensions.k8s.io", "v1");
const FLOW: Gv = Gv("flowcontrol.apiserver.k8s.io", "v1");
const MIGRATION: Gv = Gv("storagemigration.k8s.io", "v1");
const MIGRATION_BETA: Gv = Gv("storagemigration.k8s.io", "v1beta1");
const NET: Gv = Gv("networking.k8s.io", "v1");
const NODE: Gv = Gv("node.k8s.io", "v1");
const POLICY: Gv = Gv("policy", "v1");
const RBAC: Gv = Gv("rbac.authorization.k8s.io", "v1");
const RESOURCE: Gv = Gv("resource.k8s.io", "v1");
const SCHED: Gv = Gv("scheduling.k8s.io", "v1");
const STORAGE: Gv = Gv("storage.k8s.io", "v1");

/// The versions in which upstream writes the newest kinds. Most lag one release behind, so that it can be downgraded.
const STORAGE_VERSIONS: &[(&str, &str)] = &[
    ("clustertrustbundles", "v1beta1"),
    ("devicetaintrules", "v1beta2"),
    ("mutatingadmissionpolicies", "v1"),
    ("mutatingadmissionpolicybindings", "v1"),
    ("podcertificaterequests", "v1beta1"),
    ("storageversionmigrations", "v1beta1"),
];

pub(crate) const STATUS: Subresource = Subresource::part("status");
/// Accepts no legacy versions: upstream rejects a Scale of `apps/v1beta1`, `apps/v1beta2` or `extensions/v1beta1`.
pub(crate) const SCALE: Subresource = AUTOSCALING_V1.handler("scale", "Scale", &[Get, Patch, Update]);
const NAMESPACE_SUBS: &[Subresource] = &[Subresource::handler("finalize", &[Update]), STATUS];
const NODE_SUBS: &[Subresource] = &[CORE.handler("proxy", "NodeProxyOptions", PROXY), STATUS];
const SERVICE_ACCOUNT_SUBS: &[Subresource] = &[AUTHN.handler("token", "TokenRequest", CREATE)];
const SERVICE_SUBS: &[Subresource] = &[CORE.handler("proxy", "ServiceProxyOptions", PROXY), STATUS];
const CSR_SUBS: &[Subresource] = &[Subresource::part("approval"), STATUS];
const POD_SUBS: &[Subresource] = &[
    CORE.handler("attach", "PodAttachOptions", CONNECT),
    CORE.handler("binding", "Binding", CREATE),
    Subresource::part("ephemeralcontainers"),
    Subresource { legacy_versions: &["policy/v1beta1"], ..POLICY.handler("eviction", "Eviction", CREATE) },
    CORE.handler("exec", "PodExecOptions", CONNECT),
    Subresource::handler("log", GET),
    CORE.handler("portforward", "PodPortForwardOptions", CONNECT),
    CORE.handler("proxy", "PodProxyOptions", PROXY),
    Subresource::part("resize"),
    STATUS,
];

pub(crate) fn builtin() -> Vec<Arc<Resource>> {
    let sections = [
        core(),
        extensions(),
        mutations_and_migrations(&ADMISSION, &MIGRATION),
        apps(),
        reviews(),
        autoscaling_and_batch(),
        control_plane(),
        networking(),
        policies(),
        devices(),
        storage(),
    ];
    sections.into_iter().flatten().map(Arc::new).collect()
}

/// Returns the resources that are served only if flags ask for them.
pub(crate) fn beta() -> Vec<Resource> {
    mutations_and_migrations(&ADMISSION_BETA, &MIGRATION_BETA)
}

fn mutations_and_migrations(admission: &Gv, migrations: &Gv) -> Vec<Resource> {
    vec![
        admission
            .resource("mutatingadmissionpolicies", "MutatingAdmissionPolicy", &policy::MUTATING_POLICY)
            .cluster_scoped()
            .category("api-extensions")
            .require_resource_version(),
        admission
            .resource("mutatingadmissionpolicybindings", "MutatingAdmissionPolicyBinding", &policy::MUTATING_BINDING)
            .cluster_scoped()
            .category("api-extensions")
            .require_resource_version(),
        migrations
            .resource("storageversionmigrations", "StorageVersionMigration", &migration::STORAGE_VERSION_MIGRATION)
            .cluster_scoped()
            .subresources(&[STATUS])
            .require_resource_version(),
    ]
}

fn core() -> Vec<Resource> {
    vec![
        CORE.resource("bindings", "Binding", &Strategy::BASE).verbs(CREATE).backend(Backend::Binding),
        CORE.resource("componentstatuses", "ComponentStatus", &misc::COMPONENT_STATUS)
            .cluster_scoped()
            .short_names(&["cs"])
            .verbs(READ)
            .backend(Backend::ComponentStatus),
        CORE.resource("configmaps", "ConfigMap", &config::CONFIG_MAP).short_names(&["cm"]),
        CORE.resource("endpoints", "Endpoints", &endpoints::ENDPOINTS)
            .short_names(&["ep"])
            .storage("services/endpoints")
            .allow_create_on_update(),
        CORE.resource("events", "Event", &event::EVENT).short_names(&["ev"]).allow_create_on_update().with_ttl(),
        CORE.resource("limitranges", "LimitRange", &quota::LIMIT_RANGE)
            .short_names(&["limits"])
            .allow_create_on_update(),
        CORE.resource("namespaces", "Namespace", &namespace::NAMESPACE)
            .cluster_scoped()
            .short_names(&["ns"])
            .verbs(NO_COLLECTION_DELETE)
            .subresources(NAMESPACE_SUBS),
        CORE.resource("nodes", "Node", &node::NODE)
            .cluster_scoped()
            .short_names(&["no"])
            .storage("minions")
            .subresources(NODE_SUBS),
        CORE.resource("persistentvolumeclaims", "PersistentVolumeClaim", &volume::PERSISTENT_VOLUME_CLAIM)
            .short_names(&["pvc"])
            .subresources(&[STATUS])
            .return_deleted_object(),
        CORE.resource("persistentvolumes", "PersistentVolume", &volume::PERSISTENT_VOLUME)
            .cluster_scoped()
            .short_names(&["pv"])
            .subresources(&[STATUS])
            .return_deleted_object(),
        CORE.resource("pods", "Pod", &pod::POD)
            .short_names(&["po"])
            .category("all")
            .subresources(POD_SUBS)
            .return_deleted_object(),
        CORE.resource("podtemplates", "PodTemplate", &workload::POD_TEMPLATE).return_deleted_object(),
        CORE.resource("replicationcontrollers", "ReplicationController", &workload::REPLICATION_CONTROLLER)
            .short_names(&["rc"])
            .category("all")
            .storage("controllers")
            .subresources(&[SCALE, STATUS]),
        CORE.resource("resourcequotas", "ResourceQuota", &quota::RESOURCE_QUOTA)
            .short_names(&["quota"])
            .subresources(&[STATUS])
            .return_deleted_object(),
        CORE.resource("secrets", "Secret", &config::SECRET),
        CORE.resource("serviceaccounts", "ServiceAccount", &serviceaccount::SERVICE_ACCOUNT)
            .short_names(&["sa"])
            .subresources(SERVICE_ACCOUNT_SUBS)
            .return_deleted_object(),
        CORE.resource("services", "Service", &service::SERVICE)
            .short_names(&["svc"])
            .category("all")
            .storage("services/specs")
            .subresources(SERVICE_SUBS)
            .allow_create_on_update()
            .return_deleted_object()
            .allocates_addresses(),
    ]
}

fn extensions() -> Vec<Resource> {
    vec![
        ADMISSION
            .resource("mutatingwebhookconfigurations", "MutatingWebhookConfiguration", &extension::MUTATING_WEBHOOKS)
            .cluster_scoped()
            .category("api-extensions")
            .require_resource_version(),
        ADMISSION
            .resource("validatingadmissionpolicies", "ValidatingAdmissionPolicy", &policy::VALIDATING_POLICY)
            .cluster_scoped()
            .category("api-extensions")
            .subresources(&[STATUS])
            .require_resource_version(),
        ADMISSION
            .resource(
                "validatingadmissionpolicybindings",
                "ValidatingAdmissionPolicyBinding",
                &policy::VALIDATING_BINDING,
            )
            .cluster_scoped()
            .category("api-extensions")
            .require_resource_version(),
        ADMISSION
            .resource(
                "validatingwebhookconfigurations",
                "ValidatingWebhookConfiguration",
                &extension::VALIDATING_WEBHOOKS,
            )
            .cluster_scoped()
            .category("api-extensions")
            .require_resource_version(),
        EXTENSIONS
            .resource("customresourcedefinitions", "CustomResourceDefinition", &CUSTOM_RESOURCE_DEFINITION)
            .cluster_scoped()
            .category("api-extensions")
            .short_names(&["crd", "crds"])
            .storage("apiextensions.k8s.io/customresourcedefinitions")
            .subresources(&[STATUS])
            .require_resource_version(),
        AGGREGATION
            .resource("apiservices", "APIService", &extension::API_SERVICE)
            .cluster_scoped()
            .category("api-extensions")
            .storage("apiregistration.k8s.io/apiservices")
            .subresources(&[STATUS])
            .require_resource_version(),
    ]
}

fn apps() -> Vec<Resource> {
    vec![
        APPS.resource("controllerrevisions", "ControllerRevision", &workload::CONTROLLER_REVISION),
        APPS.resource("daemonsets", "DaemonSet", &workload::DAEMON_SET)
            .short_names(&["ds"])
            .category("all")
            .subresources(&[STATUS]),
        APPS.resource("deployments", "Deployment", &workload::DEPLOYMENT)
            .short_names(&["deploy"])
            .category("all")
            .subresources(&[SCALE, STATUS]),
        APPS.resource("replicasets", "ReplicaSet", &workload::REPLICA_SET)
            .short_names(&["rs"])
            .category("all")
            .subresources(&[SCALE, STATUS]),
        APPS.resource("statefulsets", "StatefulSet", &workload::STATEFUL_SET)
            .short_names(&["sts"])
            .category("all")
            .subresources(&[SCALE, STATUS]),
    ]
}

fn reviews() -> Vec<Resource> {
    vec![
        AUTHN.review("selfsubjectreviews", "SelfSubjectReview").cluster_scoped(),
        AUTHN.review("tokenreviews", "TokenReview").cluster_scoped(),
        AUTHZ.review("localsubjectaccessreviews", "LocalSubjectAccessReview"),
        AUTHZ.review("selfsubjectaccessreviews", "SelfSubjectAccessReview").cluster_scoped(),
        AUTHZ.review("selfsubjectrulesreviews", "SelfSubjectRulesReview").cluster_scoped(),
        AUTHZ.review("subjectaccessreviews", "SubjectAccessReview").cluster_scoped(),
    ]
}

fn autoscaling_and_batch() -> Vec<Resource> {
    vec![
        AUTOSCALING
            .resource("horizontalpodautoscalers", "HorizontalPodAutoscaler", &autoscaling::AUTOSCALER_V2)
            .short_names(&["hpa"])
            .category("all")
            .subresources(&[STATUS]),
        AUTOSCALING_V1
            .resource("horizontalpodautoscalers", "HorizontalPodAutoscaler", &autoscaling::AUTOSCALER_V1)
            .short_names(&["hpa"])
            .category("all")
            .subresources(&[STATUS]),
        BATCH
            .resource("cronjobs", "CronJob", &batch::CRON_JOB)
            .short_names(&["cj"])
            .category("all")
            .subresources(&[STATUS]),
        BATCH.resource("jobs", "Job", &batch::JOB).category("all").subresources(&[STATUS]),
    ]
}

fn control_plane() -> Vec<Resource> {
    vec![
        CERTS
            .resource(
                "certificatesigningrequests",
                "CertificateSigningRequest",
                &certificate::CERTIFICATE_SIGNING_REQUEST,
            )
            .cluster_scoped()
            .short_names(&["csr"])
            .subresources(CSR_SUBS),
        CERTS
            .resource("clustertrustbundles", "ClusterTrustBundle", &trust_bundle::CLUSTER_TRUST_BUNDLE)
            .cluster_scoped()
            .require_resource_version(),
        CERTS
            .resource("podcertificaterequests", "PodCertificateRequest", &pod_certificate::POD_CERTIFICATE_REQUEST)
            .subresources(&[STATUS])
            .require_resource_version(),
        EVENTS
            .resource("events", "Event", &event::EVENT_V1)
            .short_names(&["ev"])
            .allow_create_on_update()
            .with_ttl()
            .storage_group(""),
        COORD.resource("leases", "Lease", &misc::LEASE).allow_create_on_update().require_resource_version(),
        DISCOVERY.resource("endpointslices", "EndpointSlice", &endpoints::ENDPOINT_SLICE),
        FLOW.resource("flowschemas", "FlowSchema", &flow::FLOW_SCHEMA).cluster_scoped().subresources(&[STATUS]),
        FLOW.resource("prioritylevelconfigurations", "PriorityLevelConfiguration", &flow::PRIORITY_LEVEL)
            .cluster_scoped()
            .subresources(&[STATUS]),
    ]
}

fn networking() -> Vec<Resource> {
    vec![
        NET.resource("ingressclasses", "IngressClass", &network::INGRESS_CLASS).cluster_scoped(),
        NET.resource("ingresses", "Ingress", &network::INGRESS)
            .short_names(&["ing"])
            .storage("ingress")
            .subresources(&[STATUS]),
        NET.resource("ipaddresses", "IPAddress", &network::IP_ADDRESS).cluster_scoped().short_names(&["ip"]),
        NET.resource("networkpolicies", "NetworkPolicy", &network::NETWORK_POLICY).short_names(&["netpol"]),
        NET.resource("servicecidrs", "ServiceCIDR", &network::SERVICE_CIDR).cluster_scoped().subresources(&[STATUS]),
    ]
}

fn policies() -> Vec<Resource> {
    vec![
        NODE.resource("runtimeclasses", "RuntimeClass", &misc::RUNTIME_CLASS)
            .cluster_scoped()
            .allow_create_on_update()
            .require_resource_version(),
        POLICY
            .resource("poddisruptionbudgets", "PodDisruptionBudget", &misc::POD_DISRUPTION_BUDGET)
            .short_names(&["pdb"])
            .subresources(&[STATUS])
            .require_resource_version(),
        RBAC.resource("clusterrolebindings", "ClusterRoleBinding", &rbac::CLUSTER_ROLE_BINDING)
            .cluster_scoped()
            .allow_create_on_update(),
        RBAC.resource("clusterroles", "ClusterRole", &rbac::CLUSTER_ROLE).cluster_scoped().allow_create_on_update(),
        RBAC.resource("rolebindings", "RoleBinding", &rbac::ROLE_BINDING).allow_create_on_update(),
        RBAC.resource("roles", "Role", &rbac::ROLE).allow_create_on_update(),
        SCHED.resource("priorityclasses", "PriorityClass", &misc::PRIORITY_CLASS).cluster_scoped().short_names(&["pc"]),
    ]
}

fn devices() -> Vec<Resource> {
    vec![
        RESOURCE
            .resource("deviceclasses", "DeviceClass", &device::DEVICE_CLASS)
            .cluster_scoped()
            .return_deleted_object(),
        RESOURCE
            .resource("devicetaintrules", "DeviceTaintRule", &device::DEVICE_TAINT_RULE)
            .cluster_scoped()
            .subresources(&[STATUS])
            .return_deleted_object(),
        RESOURCE
            .resource("resourceclaims", "ResourceClaim", &device::RESOURCE_CLAIM)
            .subresources(&[STATUS])
            .return_deleted_object(),
        RESOURCE
            .resource("resourceclaimtemplates", "ResourceClaimTemplate", &device::RESOURCE_CLAIM_TEMPLATE)
            .return_deleted_object(),
        RESOURCE
            .resource("resourceslices", "ResourceSlice", &device::RESOURCE_SLICE)
            .cluster_scoped()
            .return_deleted_object(),
    ]
}

fn storage() -> Vec<Resource> {
    vec![
        STORAGE
            .resource("csidrivers", "CSIDriver", &csi::CSI_DRIVER)
            .cluster_scoped()
            .require_resource_version()
            .return_deleted_object(),
        STORAGE
            .resource("csinodes", "CSINode", &csi::CSI_NODE)
            .cluster_scoped()
            .require_resource_version()
            .return_deleted_object(),
        STORAGE
            .resource("csistoragecapacities", "CSIStorageCapacity", &csi::CSI_STORAGE_CAPACITY)
            .require_resource_version(),
        STORAGE
            .resource("storageclasses", "StorageClass", &volume::STORAGE_CLASS)
            .cluster_scoped()
            .short_names(&["sc"])
            .return_deleted_object(),
        STORAGE
            .resource("volumeattachments", "VolumeAttachment", &csi::VOLUME_ATTACHMENT)
            .cluster_scoped()
            .subresources(&[STATUS])
            .require_resource_version()
            .return_deleted_object(),
        STORAGE
            .resource("volumeattributesclasses", "VolumeAttributesClass", &csi::VOLUME_ATTRIBUTES_CLASS)
            .cluster_scoped()
            .short_names(&["vac"])
            .return_deleted_object(),
    ]
}

/// An API group and version.
struct Gv(&'static str, &'static str);

impl Gv {
    fn resource(&self, plural: &'static str, kind: &'static str, strategy: &'static Strategy) -> Resource {
        let stored_as = STORAGE_VERSIONS.iter().find(|(name, _)| *name == plural).map(|(_, version)| *version);
        Resource { stored_as, ..Resource::new(self.0, self.1, plural, kind, strategy) }
    }

    fn review(&self, plural: &'static str, kind: &'static str) -> Resource {
        self.resource(plural, kind, &Strategy::BASE).verbs(CREATE).backend(Backend::Review)
    }

    /// Describes a subresource with a dedicated handler, whose body is a kind of this group and version.
    const fn handler(&self, name: &'static str, kind: &'static str, verbs: &'static [Verb]) -> Subresource {
        Subresource::handler(name, verbs).with_body(self.0, self.1, kind)
    }
}

impl Resource {
    fn cluster_scoped(self) -> Self {
        Self { namespaced: false, ..self }
    }

    fn short_names(self, names: &[&str]) -> Self {
        Self { short_names: names.iter().map(ToString::to_string).collect(), ..self }
    }

    fn category(self, name: &str) -> Self {
        Self { categories: vec![name.to_owned()], ..self }
    }

    fn subresources(self, subresources: &'static [Subresource]) -> Self {
        Self { subresources, ..self }
    }

    fn verbs(self, verbs: &'static [Verb]) -> Self {
        Self { verbs, ..self }
    }

    fn backend(self, backend: Backend) -> Self {
        Self { backend, ..self }
    }

    fn storage(self, prefix: &'static str) -> Self {
        Self { storage: prefix.into(), ..self }
    }

    fn storage_group(self, group: &'static str) -> Self {
        Self { storage_group: group.into(), ..self }
    }

    fn with_ttl(self) -> Self {
        Self { has_ttl: true, ..self }
    }

    fn allow_create_on_update(self) -> Self {
        Self { allow_create_on_update: true, ..self }
    }

    fn require_resource_version(self) -> Self {
        Self { allow_unconditional_update: false, ..self }
    }

    fn return_deleted_object(self) -> Self {
        Self { return_deleted_object: true, ..self }
    }

    fn allocates_addresses(self) -> Self {
        Self { allocates_addresses: true, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn rows_do_not_collide() {
        let mut paths = BTreeSet::new();
        let mut places = BTreeSet::new();
        let resources = builtin();
        for r in &resources {
            assert!(paths.insert((r.group(), r.version(), r.plural())), "{r:?} twice");
            // Events are one set of objects under two groups, autoscalers under two versions.
            let shared = r.group() == "events.k8s.io" || (r.group(), r.version()) == ("autoscaling", "v1");
            assert!(r.is_virtual() || places.insert(&r.storage) || shared, "{r:?} shares its place");
            assert_eq!(r.is_virtual(), r.verbs == CREATE || r.verbs == READ, "{r:?}");
        }
    }

    #[test]
    fn a_mutating_policy_has_no_status_and_no_delete_and_needs_a_reinvocation_policy() {
        let policies = builtin().into_iter().find(|r| r.kind() == "MutatingAdmissionPolicy").expect("served");
        assert!(policies.subresource("status").is_none());
        let rule = serde_json::json!({"operations": ["DELETE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        let mut policy = serde_json::json!({"spec": {"matchConstraints": {"resourceRules": [rule]}}});
        policies.set_defaults(&mut policy);
        let errors: Vec<_> = policies.strategy.validate_create(&policy).iter().map(ToString::to_string).collect();
        for want in ["operations: Unsupported value: \"DELETE\"", "spec.reinvocationPolicy: Required value"] {
            assert!(errors.iter().any(|error| error.contains(want)), "{errors:?}");
        }
    }

    #[test]
    fn four_of_the_six_new_kinds_are_stored_as_beta() {
        let mut written = Vec::new();
        for r in builtin().iter().filter(|r| r.stored_as.is_some()) {
            let served = serde_json::json!({"apiVersion": r.api_version(), "kind": r.kind()});
            let mut stored = r.stored_form(&served).unwrap_or_else(|| served.clone());
            written.push(apimachinery::meta::api_version(&stored).to_owned());
            assert!(!r.read_stored(&mut stored), "{r:?} is stale as it was written");
            assert_eq!(stored, served);
        }
        written.sort_unstable();
        let [admission, certificates] = ["admissionregistration.k8s.io/v1", "certificates.k8s.io/v1beta1"];
        let [devices, migrations] = ["resource.k8s.io/v1beta2", "storagemigration.k8s.io/v1beta1"];
        assert_eq!(written, [admission, admission, certificates, certificates, devices, migrations]);
    }

    #[test]
    fn short_names_are_unique() {
        let mut names = BTreeSet::new();
        let resources = builtin();
        for r in &resources {
            let again = r.group() == "events.k8s.io" || (r.group(), r.version()) == ("autoscaling", "v1");
            for n in r.short_names.iter().filter(|_| !again) {
                assert!(names.insert(n), "{n} is ambiguous");
            }
        }
    }

    /// Renders the table in the format of surface.tsv.
    fn ours() -> Vec<String> {
        let letters = |verbs: &[Verb]| {
            let mut list: Vec<char> = verbs
                .iter()
                .map(|v| match v {
                    Verb::DeleteCollection => 'D',
                    other => other.name().chars().next().unwrap_or_default(),
                })
                .collect();
            list.sort_unstable();
            list.into_iter().collect::<String>()
        };
        let rows = builtin().into_iter().map(|r| {
            let mut fields: Vec<&str> =
                (r.strategy.selectable_fields)(&serde_json::Value::Null).into_iter().map(|(name, _)| name).collect();
            fields.sort_unstable();
            let kind = |s: &Subresource| match s.gvk(&r) {
                (group, version, kind) if (group, version) == (r.group(), r.version()) => kind.to_owned(),
                (group, version, kind) => format!("{group}/{version}.{kind}"),
            };
            let mut subs: Vec<String> =
                r.subresources.iter().map(|s| format!("{}:{}:{}", s.name, kind(s), letters(s.verbs))).collect();
            subs.sort_unstable();
            let scope = if r.namespaced { "namespaced" } else { "cluster" };
            assert_eq!(r.singular, r.kind().to_lowercase());
            [
                r.api_version(),
                r.plural().into(),
                r.kind().into(),
                scope.into(),
                letters(r.verbs),
                r.short_names.join(","),
                r.categories.join(","),
                fields.join(","),
                subs.join(","),
            ]
            .join("\t")
        });
        rows.collect()
    }

    /// Compares resources, verbs, subresources and selectable fields with upstream's.
    #[test]
    fn api_surface_matches_upstream() {
        let expected: BTreeSet<&str> =
            include_str!("../tests/surface.tsv").lines().filter(|l| !l.starts_with('#')).collect();
        let ours = ours();
        let ours: BTreeSet<&str> = ours.iter().map(String::as_str).collect();
        let missing: Vec<_> = expected.difference(&ours).collect();
        let surplus: Vec<_> = ours.difference(&expected).collect();
        assert!(missing.is_empty() && surplus.is_empty(), "missing: {missing:#?}\nsurplus: {surplus:#?}");
    }

    #[test]
    fn every_kind_has_a_type() {
        let schemas = apimachinery::schema::builtin();
        let resources = builtin();
        for r in &resources {
            assert!(schemas.kind(r.group(), r.version(), r.kind()).is_some(), "{r:?}");
        }
    }
}
