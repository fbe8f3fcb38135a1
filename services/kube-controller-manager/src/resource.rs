//! Resources that only the controllers use. Those shared with other processes are in `client::resource`.

use client::Resource;

const fn core(plural: &'static str, kind: &'static str, namespaced: bool) -> Resource<'static> {
    Resource::new("", "v1", plural, kind, namespaced)
}

pub const REPLICATIONCONTROLLERS: Resource = core("replicationcontrollers", "ReplicationController", true);
pub const RESOURCEQUOTAS: Resource = core("resourcequotas", "ResourceQuota", true);
pub const STATEFULSETS: Resource = Resource::new("apps", "v1", "statefulsets", "StatefulSet", true);
pub const DAEMONSETS: Resource = Resource::new("apps", "v1", "daemonsets", "DaemonSet", true);
pub const CONTROLLERREVISIONS: Resource =
    Resource::new("apps", "v1", "controllerrevisions", "ControllerRevision", true);
pub const JOBS: Resource = Resource::new("batch", "v1", "jobs", "Job", true);
pub const CRONJOBS: Resource = Resource::new("batch", "v1", "cronjobs", "CronJob", true);
pub const PODDISRUPTIONBUDGETS: Resource =
    Resource::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget", true);
pub const HORIZONTALPODAUTOSCALERS: Resource =
    Resource::new("autoscaling", "v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler", true);
pub const CERTIFICATESIGNINGREQUESTS: Resource =
    Resource::new("certificates.k8s.io", "v1", "certificatesigningrequests", "CertificateSigningRequest", false);
pub const CLUSTERTRUSTBUNDLES: Resource =
    Resource::new("certificates.k8s.io", "v1", "clustertrustbundles", "ClusterTrustBundle", false);
pub const PODCERTIFICATEREQUESTS: Resource =
    Resource::new("certificates.k8s.io", "v1", "podcertificaterequests", "PodCertificateRequest", true);
pub const STORAGECLASSES: Resource = Resource::new("storage.k8s.io", "v1", "storageclasses", "StorageClass", false);
pub const SERVICECIDRS: Resource = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);
pub const IPADDRESSES: Resource = Resource::new("networking.k8s.io", "v1", "ipaddresses", "IPAddress", false);
pub const CSIDRIVERS: Resource = Resource::new("storage.k8s.io", "v1", "csidrivers", "CSIDriver", false);
pub const VOLUMEATTACHMENTS: Resource =
    Resource::new("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", false);
pub const VOLUMEATTRIBUTESCLASSES: Resource =
    Resource::new("storage.k8s.io", "v1", "volumeattributesclasses", "VolumeAttributesClass", false);
pub const DEVICECLASSES: Resource = Resource::new("resource.k8s.io", "v1", "deviceclasses", "DeviceClass", false);
pub const DEVICETAINTRULES: Resource =
    Resource::new("resource.k8s.io", "v1", "devicetaintrules", "DeviceTaintRule", false);
pub const RESOURCECLAIMS: Resource = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
pub const RESOURCECLAIMTEMPLATES: Resource =
    Resource::new("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate", true);
pub const RESOURCESLICES: Resource = Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false);
