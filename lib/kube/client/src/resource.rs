//! The resources that Corten's own processes use, by name.

pub use api_types::Resource;

/// Returns a resource of the core API group. Here and in `Resource::new`, the last argument is true if the resource is
/// namespaced.
const fn core(plural: &'static str, kind: &'static str, namespaced: bool) -> Resource<'static> {
    Resource::new("", "v1", plural, kind, namespaced)
}

pub const NAMESPACES: Resource = core("namespaces", "Namespace", false);
pub const NODES: Resource = core("nodes", "Node", false);
pub const PODS: Resource = core("pods", "Pod", true);
pub const SERVICES: Resource = core("services", "Service", true);
pub const ENDPOINTS: Resource = core("endpoints", "Endpoints", true);
pub const CONFIGMAPS: Resource = core("configmaps", "ConfigMap", true);
pub const SECRETS: Resource = core("secrets", "Secret", true);
pub const SERVICEACCOUNTS: Resource = core("serviceaccounts", "ServiceAccount", true);
pub const EVENTS: Resource = core("events", "Event", true);
pub const PERSISTENTVOLUMES: Resource = core("persistentvolumes", "PersistentVolume", false);
pub const PERSISTENTVOLUMECLAIMS: Resource = core("persistentvolumeclaims", "PersistentVolumeClaim", true);
pub const ENDPOINTSLICES: Resource = Resource::new("discovery.k8s.io", "v1", "endpointslices", "EndpointSlice", true);
pub const LEASES: Resource = Resource::new("coordination.k8s.io", "v1", "leases", "Lease", true);
pub const DEPLOYMENTS: Resource = Resource::new("apps", "v1", "deployments", "Deployment", true);
pub const REPLICASETS: Resource = Resource::new("apps", "v1", "replicasets", "ReplicaSet", true);
pub const CLUSTERROLES: Resource =
    Resource::new("rbac.authorization.k8s.io", "v1", "clusterroles", "ClusterRole", false);
pub const CUSTOMRESOURCEDEFINITIONS: Resource =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);
pub const SUBJECTACCESSREVIEWS: Resource =
    Resource::new("authorization.k8s.io", "v1", "subjectaccessreviews", "SubjectAccessReview", false);
pub const TOKENREVIEWS: Resource = Resource::new("authentication.k8s.io", "v1", "tokenreviews", "TokenReview", false);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_follow_the_api_conventions() {
        assert_eq!(PODS.path(Some("a"), Some("p"), Some("log")), "/api/v1/namespaces/a/pods/p/log");
        assert_eq!(PODS.path(None, None, None), "/api/v1/pods");
        assert_eq!(NODES.path(Some("ignored"), Some("n"), None), "/api/v1/nodes/n");
        assert_eq!(DEPLOYMENTS.path(Some("a"), None, None), "/apis/apps/v1/namespaces/a/deployments");
        assert_eq!(DEPLOYMENTS.api_version(), "apps/v1");
    }
}
