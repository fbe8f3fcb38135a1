//! The rules of the default roles, as data.

use node_services::PolicyRule;

/// A ClusterRole and the subjects bound to it.
pub struct Role {
    pub name: &'static str,
    /// The role that this one is aggregated into.
    pub part_of: Option<&'static str>,
    pub rules: &'static [PolicyRule],
    /// Users bound to it.
    pub users: &'static [&'static str],
    /// Groups bound to it.
    pub groups: &'static [&'static str],
}

/// Builds a rule for all objects of the resources.
pub const fn r(
    verbs: &'static [&'static str],
    groups: &'static [&'static str],
    resources: &'static [&'static str],
) -> PolicyRule {
    PolicyRule { verbs, groups, resources, names: &[] }
}

/// Builds a rule restricted to resource names.
pub const fn named(
    verbs: &'static [&'static str],
    groups: &'static [&'static str],
    resources: &'static [&'static str],
    names: &'static [&'static str],
) -> PolicyRule {
    PolicyRule { verbs, groups, resources, names }
}

const fn paths(paths: &'static [&'static str]) -> PolicyRule {
    r(&["get"], &[], paths)
}

pub const fn role(name: &'static str, rules: &'static [PolicyRule]) -> Role {
    Role { name, part_of: None, rules, users: &[], groups: &[] }
}

impl Role {
    pub const fn bound_to_users(self, users: &'static [&'static str]) -> Self {
        Self { users, ..self }
    }

    const fn bound_to_groups(self, groups: &'static [&'static str]) -> Self {
        Self { groups, ..self }
    }

    pub const fn in_role(self, name: &'static str) -> Self {
        Self { part_of: Some(name), ..self }
    }
}

const ANY: &[&str] = &["*"];
pub const CORE: &[&str] = &[""];
const APPS: &[&str] = &["apps"];
const BATCH: &[&str] = &["batch"];
const POLICY: &[&str] = &["policy"];
pub const NET: &[&str] = &["networking.k8s.io"];
pub const GATEWAY_API: &[&str] = &["gateway.networking.k8s.io"];
pub const SLICES: &[&str] = &["discovery.k8s.io"];
pub const LEASES: &[&str] = &["coordination.k8s.io"];
pub const STORAGE: &[&str] = &["storage.k8s.io"];
const AUTHN: &[&str] = &["authentication.k8s.io"];
const AUTHZ: &[&str] = &["authorization.k8s.io"];
const RBAC: &[&str] = &["rbac.authorization.k8s.io"];
const CERTS: &[&str] = &["certificates.k8s.io"];
pub const RESOURCE: &[&str] = &["resource.k8s.io"];
const INTERNAL: &[&str] = &["internal.apiserver.k8s.io"];
const ADMISSION: &[&str] = &["admissionregistration.k8s.io"];
const SCALING: &[&str] = &["autoscaling"];

const READ: &[&str] = &["get", "list", "watch"];
pub const LIST_WATCH: &[&str] = &["list", "watch"];
const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
const READ_WRITE: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
pub const CREATE: &[&str] = &["create"];
const APPROVE: &[&str] = &["approve"];
const CHANGE: &[&str] = &["patch", "update"];

pub const EVENTS: PolicyRule = r(&["create", "patch", "update"], &["", "events.k8s.io"], &["events"]);
const TOKEN_REVIEW: PolicyRule = r(CREATE, AUTHN, &["tokenreviews"]);
const ACCESS_REVIEW: PolicyRule = r(CREATE, AUTHZ, &["subjectaccessreviews"]);

/// Paths that `system:public-info-viewer` grants to everyone.
pub const HEALTH: &[&str] = &["/healthz", "/livez", "/readyz", "/version", "/version/"];

/// Roles for users and for components other than controllers.
pub const ROLES: &[Role] = &[
    role("cluster-admin", &[r(ANY, ANY, ANY), r(ANY, &[], ANY)]).bound_to_groups(&["system:masters"]),
    role(
        "system:discovery",
        &[paths(&[
            "/api",
            "/api/*",
            "/apis",
            "/apis/*",
            "/healthz",
            "/livez",
            "/openapi",
            "/openapi/*",
            "/readyz",
            "/version",
            "/version/",
        ])],
    )
    .bound_to_groups(&["system:authenticated"]),
    role(
        "system:basic-user",
        &[
            r(CREATE, AUTHZ, &["selfsubjectaccessreviews", "selfsubjectrulesreviews"]),
            r(CREATE, AUTHN, &["selfsubjectreviews"]),
        ],
    )
    .bound_to_groups(&["system:authenticated"]),
    role("system:public-info-viewer", &[paths(HEALTH)])
        .bound_to_groups(&["system:authenticated", "system:unauthenticated"]),
    role(
        "system:monitoring",
        &[paths(&[
            "/flagz",
            "/healthz",
            "/healthz/*",
            "/livez",
            "/livez/*",
            "/metrics",
            "/metrics/slis",
            "/readyz",
            "/readyz/*",
            "/statusz",
        ])],
    )
    .bound_to_groups(&["system:monitoring"]),
    role(
        "system:service-account-issuer-discovery",
        &[paths(&[
            "/.well-known/openid-configuration",
            "/.well-known/openid-configuration/",
            "/openid/v1/jwks",
            "/openid/v1/jwks/",
        ])],
    )
    .bound_to_groups(&["system:serviceaccounts"]),
    role("system:cluster-trust-bundle-discovery", &[r(READ, CERTS, &["clustertrustbundles"])])
        .bound_to_groups(&["system:serviceaccounts"]),
    role("system:auth-delegator", &[TOKEN_REVIEW, ACCESS_REVIEW]),
    role(
        "system:kubelet-api-admin",
        &[
            r(READ, CORE, &["nodes"]),
            r(&["proxy"], CORE, &["nodes"]),
            r(
                ANY,
                CORE,
                &[
                    "nodes/configz",
                    "nodes/healthz",
                    "nodes/log",
                    "nodes/metrics",
                    "nodes/pods",
                    "nodes/proxy",
                    "nodes/stats",
                    "nodes/statusz",
                ],
            ),
        ],
    )
    // The identity that this server presents to kubelets.
    .bound_to_users(&["kube-apiserver-kubelet-client"]),
    role("system:node-bootstrapper", &[r(&["create", "get", "list", "watch"], CERTS, &["certificatesigningrequests"])]),
    // Unbound by default, since the Node authorizer handles nodes.
    role("system:node", NODE),
    role("system:node-proxier", PROXY).bound_to_users(&["system:kube-proxy"]),
    role("system:kube-scheduler", SCHEDULER).bound_to_users(&["system:kube-scheduler"]),
    role(
        "system:volume-scheduler",
        &[
            r(&["get", "list", "patch", "update", "watch"], CORE, &["persistentvolumes"]),
            r(READ, STORAGE, &["storageclasses"]),
            r(&["get", "list", "patch", "update", "watch"], CORE, &["persistentvolumeclaims"]),
        ],
    )
    .bound_to_users(&["system:kube-scheduler"]),
    role("system:kube-controller-manager", MANAGER).bound_to_users(&["system:kube-controller-manager"]),
    role("system:kube-aggregator", &[r(READ, CORE, &["endpoints", "services"])]),
    role("system:kube-dns", &[r(LIST_WATCH, CORE, &["endpoints", "services"])]),
    role(
        "system:node-problem-detector",
        &[r(&["get"], CORE, &["nodes"]), r(&["patch"], CORE, &["nodes/status"]), EVENTS],
    ),
    role(
        "system:persistent-volume-provisioner",
        &[
            r(&["create", "delete", "get", "list", "watch"], CORE, &["persistentvolumes"]),
            r(&["get", "list", "update", "watch"], CORE, &["persistentvolumeclaims"]),
            r(READ, STORAGE, &["storageclasses"]),
            r(&["watch"], CORE, &["events"]),
            EVENTS,
        ],
    ),
    role(
        "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        &[r(CREATE, CERTS, &["certificatesigningrequests/nodeclient"])],
    ),
    role(
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        &[r(CREATE, CERTS, &["certificatesigningrequests/selfnodeclient"])],
    ),
    role(
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        &[named(APPROVE, CERTS, &["signers"], &["kubernetes.io/kube-apiserver-client"])],
    ),
    role(
        "system:certificates.k8s.io:kube-apiserver-client-kubelet-approver",
        &[named(APPROVE, CERTS, &["signers"], &["kubernetes.io/kube-apiserver-client-kubelet"])],
    ),
    role(
        "system:certificates.k8s.io:kubelet-serving-approver",
        &[named(APPROVE, CERTS, &["signers"], &["kubernetes.io/kubelet-serving"])],
    ),
    role(
        "system:certificates.k8s.io:legacy-unknown-approver",
        &[named(APPROVE, CERTS, &["signers"], &["kubernetes.io/legacy-unknown"])],
    ),
    role("system:aggregate-to-admin", ADMIN).in_role("admin"),
    role("system:aggregate-to-edit", EDIT).in_role("edit"),
    role("system:aggregate-to-view", VIEW).in_role("view"),
];

const NODE: &[PolicyRule] = &[
    TOKEN_REVIEW,
    r(CREATE, AUTHZ, &["localsubjectaccessreviews", "subjectaccessreviews"]),
    r(READ, CORE, &["services"]),
    r(&["create", "get", "list", "watch"], CORE, &["nodes"]),
    r(CHANGE, CORE, &["nodes", "nodes/status"]),
    EVENTS,
    r(READ, CORE, &["pods"]),
    r(&["create", "delete"], CORE, &["pods"]),
    r(CHANGE, CORE, &["pods/status"]),
    r(CREATE, CORE, &["pods/eviction"]),
    r(READ, CORE, &["configmaps", "secrets"]),
    r(&["get"], CORE, &["persistentvolumeclaims", "persistentvolumes"]),
    r(&["get"], CORE, &["endpoints"]),
    r(&["create", "get", "list", "watch"], CERTS, &["certificatesigningrequests", "podcertificaterequests"]),
    r(READ, CERTS, &["clustertrustbundles"]),
    r(&["create", "delete", "get", "patch", "update"], LEASES, &["leases"]),
    r(&["get"], STORAGE, &["volumeattachments"]),
    r(CREATE, CORE, &["serviceaccounts/token"]),
    r(READ, STORAGE, &["csidrivers"]),
    r(&["create", "delete", "get", "patch", "update"], STORAGE, &["csinodes"]),
    r(READ, &["node.k8s.io"], &["runtimeclasses"]),
];

const PROXY: &[PolicyRule] = &[
    r(LIST_WATCH, CORE, &["endpoints", "services"]),
    r(READ, CORE, &["nodes"]),
    EVENTS,
    r(LIST_WATCH, SLICES, &["endpointslices"]),
    r(LIST_WATCH, NET, &["servicecidrs"]),
];

const SCHEDULER: &[PolicyRule] = &[
    EVENTS,
    r(CREATE, LEASES, &["leases"]),
    named(&["get", "list", "update", "watch"], LEASES, &["leases"], &["kube-scheduler"]),
    r(READ, CORE, &["nodes"]),
    r(&["delete", "get", "list", "watch"], CORE, &["pods"]),
    r(CREATE, CORE, &["bindings", "pods/binding"]),
    r(CHANGE, CORE, &["pods/status"]),
    r(READ, CORE, &["namespaces", "replicationcontrollers", "services"]),
    r(READ, APPS, &["replicasets", "statefulsets"]),
    r(READ, POLICY, &["poddisruptionbudgets"]),
    r(READ, CORE, &["persistentvolumeclaims", "persistentvolumes"]),
    TOKEN_REVIEW,
    ACCESS_REVIEW,
    r(READ, STORAGE, &["csidrivers", "csinodes", "csistoragecapacities", "storageclasses", "volumeattachments"]),
    r(READ, RESOURCE, &["deviceclasses", "devicetaintrules", "resourceclaims", "resourceslices"]),
    r(CHANGE, RESOURCE, &["resourceclaims", "resourceclaims/binding", "resourceclaims/status"]),
    r(&["create", "delete"], RESOURCE, &["resourceclaims"]),
];

const MANAGER: &[PolicyRule] = &[
    EVENTS,
    r(CREATE, LEASES, &["leases"]),
    named(&["get", "update"], LEASES, &["leases"], &["kube-controller-manager"]),
    r(CREATE, CORE, &["secrets", "serviceaccounts", "serviceaccounts/token"]),
    r(&["delete"], CORE, &["secrets"]),
    r(&["get"], CORE, &["configmaps", "namespaces", "secrets", "serviceaccounts"]),
    r(&["update"], CORE, &["secrets", "serviceaccounts"]),
    TOKEN_REVIEW,
    ACCESS_REVIEW,
    r(LIST_WATCH, ANY, ANY),
];

const ADMIN: &[PolicyRule] =
    &[r(CREATE, AUTHZ, &["localsubjectaccessreviews"]), r(READ_WRITE, RBAC, &["rolebindings", "roles"])];

const EDIT: &[PolicyRule] = &[
    r(READ, CORE, &["pods/attach", "pods/exec", "pods/portforward", "pods/proxy", "secrets", "services/proxy"]),
    r(&["impersonate"], CORE, &["serviceaccounts"]),
    r(WRITE, CORE, &["pods", "pods/attach", "pods/exec", "pods/portforward", "pods/proxy"]),
    r(CREATE, CORE, &["pods/eviction", "serviceaccounts/token"]),
    r(
        WRITE,
        CORE,
        &[
            "configmaps",
            "events",
            "persistentvolumeclaims",
            "replicationcontrollers",
            "replicationcontrollers/scale",
            "secrets",
            "serviceaccounts",
            "services",
            "services/proxy",
        ],
    ),
    r(
        WRITE,
        APPS,
        &[
            "daemonsets",
            "deployments",
            "deployments/rollback",
            "deployments/scale",
            "replicasets",
            "replicasets/scale",
            "statefulsets",
            "statefulsets/scale",
        ],
    ),
    r(WRITE, SCALING, &["horizontalpodautoscalers"]),
    r(WRITE, BATCH, &["cronjobs", "jobs"]),
    r(WRITE, POLICY, &["poddisruptionbudgets"]),
    r(WRITE, NET, &["ingresses", "networkpolicies"]),
    r(READ_WRITE, LEASES, &["leases"]),
    r(WRITE, RESOURCE, &["resourceclaims", "resourceclaimtemplates"]),
];

const VIEW: &[PolicyRule] = &[
    r(
        READ,
        CORE,
        &[
            "configmaps",
            "endpoints",
            "persistentvolumeclaims",
            "persistentvolumeclaims/status",
            "pods",
            "replicationcontrollers",
            "replicationcontrollers/scale",
            "serviceaccounts",
            "services",
            "services/status",
        ],
    ),
    r(
        READ,
        CORE,
        &[
            "bindings",
            "events",
            "limitranges",
            "namespaces/status",
            "pods/log",
            "pods/status",
            "replicationcontrollers/status",
            "resourcequotas",
            "resourcequotas/status",
        ],
    ),
    r(READ, CORE, &["namespaces"]),
    r(READ, SLICES, &["endpointslices"]),
    r(
        READ,
        APPS,
        &[
            "controllerrevisions",
            "daemonsets",
            "daemonsets/status",
            "deployments",
            "deployments/scale",
            "deployments/status",
            "replicasets",
            "replicasets/scale",
            "replicasets/status",
            "statefulsets",
            "statefulsets/scale",
            "statefulsets/status",
        ],
    ),
    r(READ, SCALING, &["horizontalpodautoscalers", "horizontalpodautoscalers/status"]),
    r(READ, BATCH, &["cronjobs", "cronjobs/status", "jobs", "jobs/status"]),
    r(READ, POLICY, &["poddisruptionbudgets", "poddisruptionbudgets/status"]),
    r(READ, NET, &["ingresses", "ingresses/status", "networkpolicies"]),
    r(READ, RESOURCE, &["resourceclaims", "resourceclaims/status", "resourceclaimtemplates"]),
];

/// Rules of the roles `system:controller:<name>`, each bound to the service account `<name>` in kube-system that the
/// controller runs as. Includes upstream's default roles for controllers that Corten does not run.
pub const CONTROLLERS: &[(&str, &[PolicyRule])] = &[
    (
        "namespace-controller",
        &[
            r(&["delete", "get", "list", "watch"], CORE, &["namespaces"]),
            r(&["update"], CORE, &["namespaces/finalize", "namespaces/status"]),
            r(&["delete", "deletecollection", "get", "list"], ANY, ANY),
        ],
    ),
    ("service-account-controller", &[r(CREATE, CORE, &["serviceaccounts"]), EVENTS]),
    ("root-ca-cert-publisher", &[r(&["create", "update"], CORE, &["configmaps"]), EVENTS]),
    ("generic-garbage-collector", &[r(&["delete", "get", "list", "patch", "update", "watch"], ANY, ANY), EVENTS]),
    (
        "replicaset-controller",
        &[
            r(&["get", "list", "update", "watch"], APPS, &["replicasets"]),
            r(&["update"], APPS, &["replicasets/finalizers", "replicasets/status"]),
            r(&["create", "delete", "list", "patch", "watch"], CORE, &["pods"]),
            EVENTS,
        ],
    ),
    (
        "replication-controller",
        &[
            r(&["get", "list", "update", "watch"], CORE, &["replicationcontrollers"]),
            r(&["update"], CORE, &["replicationcontrollers/finalizers", "replicationcontrollers/status"]),
            r(&["create", "delete", "list", "patch", "watch"], CORE, &["pods"]),
            EVENTS,
        ],
    ),
    (
        "deployment-controller",
        &[
            r(&["get", "list", "update", "watch"], APPS, &["deployments"]),
            r(&["update"], APPS, &["deployments/finalizers", "deployments/status"]),
            r(&["create", "delete", "get", "list", "patch", "update", "watch"], APPS, &["replicasets"]),
            r(&["get", "list", "update", "watch"], CORE, &["pods"]),
            EVENTS,
        ],
    ),
    (
        "endpoint-controller",
        &[
            r(READ, CORE, &["pods", "services"]),
            r(&["create", "delete", "get", "list", "update"], CORE, &["endpoints"]),
            r(CREATE, CORE, &["endpoints/restricted"]),
            EVENTS,
        ],
    ),
    (
        "endpointslice-controller",
        &[
            r(READ, CORE, &["nodes", "pods", "services"]),
            r(&["update"], CORE, &["services/finalizers"]),
            r(&["create", "delete", "get", "list", "update"], SLICES, &["endpointslices"]),
            EVENTS,
        ],
    ),
    (
        "endpointslicemirroring-controller",
        &[
            r(READ, CORE, &["endpoints", "services"]),
            r(&["update"], CORE, &["endpoints/finalizers", "services/finalizers"]),
            r(&["create", "delete", "get", "list", "update"], SLICES, &["endpointslices"]),
            EVENTS,
        ],
    ),
    (
        "node-controller",
        &[
            r(&["delete", "get", "list", "patch", "update", "watch"], CORE, &["nodes"]),
            r(CHANGE, CORE, &["nodes/status"]),
            r(CHANGE, CORE, &["pods/status"]),
            r(&["delete", "get", "list", "watch"], CORE, &["pods"]),
            r(READ, LEASES, &["leases"]),
            EVENTS,
        ],
    ),
    (
        "pod-garbage-collector",
        &[
            r(&["delete", "list", "watch"], CORE, &["pods"]),
            r(&["get", "list"], CORE, &["nodes"]),
            r(CHANGE, CORE, &["pods/status"]),
        ],
    ),
    (
        "daemon-set-controller",
        &[
            r(READ, APPS, &["daemonsets"]),
            r(&["update"], APPS, &["daemonsets/finalizers", "daemonsets/status"]),
            r(LIST_WATCH, CORE, &["nodes"]),
            r(&["create", "delete", "list", "patch", "watch"], CORE, &["pods"]),
            r(CREATE, CORE, &["pods/binding"]),
            r(&["create", "delete", "get", "list", "patch", "update", "watch"], APPS, &["controllerrevisions"]),
            EVENTS,
        ],
    ),
    (
        "statefulset-controller",
        &[
            r(LIST_WATCH, CORE, &["pods"]),
            r(READ, APPS, &["statefulsets"]),
            r(&["update"], APPS, &["statefulsets/finalizers", "statefulsets/status"]),
            r(&["create", "delete", "get", "patch", "update"], CORE, &["pods"]),
            r(&["create", "delete", "get", "list", "patch", "update", "watch"], APPS, &["controllerrevisions"]),
            r(&["create", "delete", "get", "list", "update", "watch"], CORE, &["persistentvolumeclaims"]),
            EVENTS,
        ],
    ),
    (
        "job-controller",
        &[
            r(&["get", "list", "patch", "update", "watch"], BATCH, &["jobs"]),
            r(&["update"], BATCH, &["jobs/finalizers", "jobs/status"]),
            r(&["create", "delete", "list", "patch", "watch"], CORE, &["pods"]),
            EVENTS,
        ],
    ),
    (
        "cronjob-controller",
        &[
            r(&["get", "list", "update", "watch"], BATCH, &["cronjobs"]),
            r(&["create", "delete", "get", "list", "patch", "update", "watch"], BATCH, &["jobs"]),
            r(&["update"], BATCH, &["cronjobs/finalizers", "cronjobs/status"]),
            r(&["delete", "list", "watch"], CORE, &["pods"]),
            EVENTS,
        ],
    ),
    (
        "disruption-controller",
        &[
            r(READ, APPS, &["deployments", "replicasets", "statefulsets"]),
            r(READ, CORE, &["replicationcontrollers"]),
            r(READ, POLICY, &["poddisruptionbudgets"]),
            r(&["update"], POLICY, &["poddisruptionbudgets/status"]),
            r(CHANGE, CORE, &["pods/status"]),
            r(&["get"], ANY, &["*/scale"]),
            EVENTS,
        ],
    ),
    (
        "resourcequota-controller",
        &[r(&["list", "watch"], ANY, ANY), r(&["update"], CORE, &["resourcequotas/status"]), EVENTS],
    ),
    ("ttl-after-finished-controller", &[r(&["delete", "get", "list", "watch"], BATCH, &["jobs"]), EVENTS]),
    (
        "certificate-controller",
        &[
            r(&["delete", "get", "list", "watch"], CERTS, &["certificatesigningrequests"]),
            r(&["update"], CERTS, &["certificatesigningrequests/approval", "certificatesigningrequests/status"]),
            named(&["approve"], CERTS, &["signers"], &["kubernetes.io/kube-apiserver-client-kubelet"]),
            named(
                &["sign"],
                CERTS,
                &["signers"],
                &[
                    "kubernetes.io/kube-apiserver-client",
                    "kubernetes.io/kube-apiserver-client-kubelet",
                    "kubernetes.io/kubelet-serving",
                    "kubernetes.io/legacy-unknown",
                ],
            ),
            ACCESS_REVIEW,
            EVENTS,
        ],
    ),
    (
        "persistent-volume-binder",
        &[
            r(&["create", "delete", "get", "list", "update", "watch"], CORE, &["persistentvolumes"]),
            r(&["update"], CORE, &["persistentvolumes/status"]),
            r(&["get", "list", "update", "watch"], CORE, &["persistentvolumeclaims"]),
            r(&["update"], CORE, &["persistentvolumeclaims/status"]),
            r(READ, CORE, &["nodes", "pods"]),
            r(READ, STORAGE, &["storageclasses"]),
            EVENTS,
        ],
    ),
    (
        "expand-controller",
        &[
            r(&["get", "list", "patch", "update", "watch"], CORE, &["persistentvolumes"]),
            r(CHANGE, CORE, &["persistentvolumeclaims/status"]),
            r(READ, CORE, &["persistentvolumeclaims"]),
            EVENTS,
        ],
    ),
    (
        "ephemeral-volume-controller",
        &[
            r(READ, CORE, &["pods"]),
            r(&["update"], CORE, &["pods/finalizers"]),
            r(&["create", "get", "list", "watch"], CORE, &["persistentvolumeclaims"]),
            EVENTS,
        ],
    ),
    (
        "horizontal-pod-autoscaler",
        &[
            r(READ, SCALING, &["horizontalpodautoscalers"]),
            r(&["update"], SCALING, &["horizontalpodautoscalers/status"]),
            r(&["get", "update"], ANY, &["*/scale"]),
            r(&["list"], CORE, &["pods"]),
            r(&["list"], &["metrics.k8s.io"], &["pods"]),
            r(&["get", "list"], &["custom.metrics.k8s.io", "external.metrics.k8s.io"], ANY),
            EVENTS,
        ],
    ),
    ("token-cleaner", &[r(&["delete", "get", "list", "watch"], CORE, &["secrets"]), EVENTS]),
    (
        "bootstrap-signer",
        &[r(READ, CORE, &["secrets"]), r(&["get", "list", "patch", "update", "watch"], CORE, &["configmaps"]), EVENTS],
    ),
    (
        "service-cidrs-controller",
        &[
            r(&["get", "list", "patch", "update", "watch"], NET, &["servicecidrs"]),
            r(CHANGE, NET, &["servicecidrs/finalizers", "servicecidrs/status"]),
            r(READ, NET, &["ipaddresses"]),
            EVENTS,
        ],
    ),
    (
        "pvc-protection-controller",
        &[
            r(&["get", "list", "patch", "update", "watch"], CORE, &["persistentvolumeclaims"]),
            r(&["update"], CORE, &["persistentvolumeclaims/status"]),
            r(READ, CORE, &["pods"]),
            EVENTS,
        ],
    ),
    (
        "pv-protection-controller",
        &[r(&["get", "list", "patch", "update", "watch"], CORE, &["persistentvolumes"]), EVENTS],
    ),
    (
        "attachdetach-controller",
        &[
            r(LIST_WATCH, CORE, &["persistentvolumeclaims", "persistentvolumes"]),
            r(READ, CORE, &["nodes"]),
            r(&["patch", "update"], CORE, &["nodes/status"]),
            r(LIST_WATCH, CORE, &["pods"]),
            r(&["create", "delete", "get", "list", "watch"], STORAGE, &["volumeattachments"]),
            r(READ, STORAGE, &["csidrivers"]),
            r(READ, STORAGE, &["csinodes"]),
            EVENTS,
        ],
    ),
    (
        "volumeattributesclass-protection-controller",
        &[
            r(READ, CORE, &["persistentvolumeclaims", "persistentvolumes"]),
            r(&["get", "list", "patch", "update", "watch"], STORAGE, &["volumeattributesclasses"]),
            EVENTS,
        ],
    ),
    (
        "resource-claim-controller",
        &[
            r(READ, CORE, &["pods"]),
            r(&["update"], CORE, &["pods/finalizers"]),
            r(&["create", "delete", "get", "list", "patch", "update", "watch"], RESOURCE, &["resourceclaims"]),
            r(READ, RESOURCE, &["resourceclaimtemplates"]),
            r(CHANGE, RESOURCE, &["resourceclaims/binding", "resourceclaims/status"]),
            r(CHANGE, CORE, &["pods/status"]),
            EVENTS,
        ],
    ),
    (
        "device-taint-eviction-controller",
        &[
            r(&["delete", "get", "list", "watch"], CORE, &["pods"]),
            r(CHANGE, CORE, &["pods/status"]),
            r(READ, RESOURCE, &["deviceclasses", "devicetaintrules", "resourceclaims", "resourceslices"]),
            r(CHANGE, RESOURCE, &["devicetaintrules/status"]),
            EVENTS,
        ],
    ),
    (
        "storage-version-garbage-collector",
        &[
            r(READ, LEASES, &["leases"]),
            r(&["delete", "get", "list", "watch"], INTERNAL, &["storageversions"]),
            r(&["get", "update"], INTERNAL, &["storageversions/status"]),
        ],
    ),
    (
        "validatingadmissionpolicy-status-controller",
        &[
            r(READ, ADMISSION, &["validatingadmissionpolicies"]),
            r(&["get", "patch", "update"], ADMISSION, &["validatingadmissionpolicies/status"]),
            EVENTS,
        ],
    ),
    ("ttl-controller", &[r(&["list", "patch", "update", "watch"], CORE, &["nodes"]), EVENTS]),
    ("route-controller", &[r(LIST_WATCH, CORE, &["nodes"]), r(&["patch"], CORE, &["nodes/status"]), EVENTS]),
    (
        "service-controller",
        &[r(READ, CORE, &["services"]), r(CHANGE, CORE, &["services/status"]), r(LIST_WATCH, CORE, &["nodes"]), EVENTS],
    ),
    (
        "legacy-service-account-token-cleaner",
        &[
            named(&["get"], CORE, &["configmaps"], &["kube-apiserver-legacy-service-account-token-tracking"]),
            r(&["list"], CORE, &["pods"]),
            r(&["delete", "patch"], CORE, &["secrets"]),
        ],
    ),
    (
        "selinux-warning-controller",
        &[
            r(READ, CORE, &["persistentvolumeclaims", "persistentvolumes", "pods"]),
            r(READ, STORAGE, &["csidrivers"]),
            EVENTS,
        ],
    ),
    (
        "clusterrole-aggregation-controller",
        &[r(&["escalate", "get", "list", "patch", "update", "watch"], RBAC, &["clusterroles"])],
    ),
    (
        "storage-version-migrator-controller",
        &[
            r(&["list", "patch"], ANY, ANY),
            r(&["update"], &["storagemigration.k8s.io"], &["storageversionmigrations/status"]),
            r(&["get"], &["apiextensions.k8s.io"], &["customresourcedefinitions"]),
        ],
    ),
];
