//! Flags of kube-controller-manager.
//!
//! Each group starts with how Corten treats the group's settings, and a reason or advice for the user:
//!
//! - `Works`: The component acts on the setting.
//! - `Managed`: Corten sets the value itself, so the machine configuration must not.
//! - `NoMeaning`: The setting is ignored silently, because Corten lacks the mechanism that it tunes.
//! - `NotFollowed`: The setting is ignored with a warning.
//! - `Refused`: The setting is an error.
//!
//! `unless` lists the values that match what Corten does anyway, and so cause neither a warning nor an error.
//! `REMOVED` refuses flags that upstream has removed.

use super::common::REMOVED;
use crate::kind::Kind::{Bool, Duration, Float, Int, List, Text};
use crate::setting::Support::{Managed, NoMeaning, NotFollowed, Refused, Works};
use crate::setting::{Group, flag};

pub(crate) const SETTINGS: &[Group] = &[
    (
        Works,
        &[
            flag("allocate-node-cidrs", Bool),
            flag("cluster-signing-duration", Duration),
            flag("cluster-signing-kube-apiserver-client-cert-file", Text),
            flag("cluster-signing-kube-apiserver-client-key-file", Text),
            flag("cluster-signing-kubelet-client-cert-file", Text),
            flag("cluster-signing-kubelet-client-key-file", Text),
            flag("cluster-signing-kubelet-serving-cert-file", Text),
            flag("cluster-signing-kubelet-serving-key-file", Text),
            flag("cluster-signing-legacy-unknown-cert-file", Text),
            flag("cluster-signing-legacy-unknown-key-file", Text),
            flag("concurrent-cron-job-syncs", Int),
            flag("concurrent-daemonset-syncs", Int),
            flag("concurrent-deployment-syncs", Int),
            flag("concurrent-device-taint-eviction-syncs", Int),
            flag("concurrent-disruption-syncs", Int),
            flag("concurrent-endpoint-syncs", Int),
            flag("concurrent-ephemeralvolume-syncs", Int),
            flag("concurrent-gc-syncs", Int),
            flag("concurrent-horizontal-pod-autoscaler-syncs", Int),
            flag("concurrent-job-syncs", Int),
            flag("concurrent-namespace-syncs", Int),
            flag("concurrent-rc-syncs", Int),
            flag("concurrent-replicaset-syncs", Int),
            flag("concurrent-resource-quota-syncs", Int),
            flag("concurrent-service-endpoint-syncs", Int),
            flag("concurrent-serviceaccount-token-syncs", Int),
            flag("concurrent-statefulset-syncs", Int),
            flag("concurrent-ttl-after-finished-syncs", Int),
            flag("concurrent-validating-admission-policy-status-syncs", Int),
            flag("controllers", List),
            flag("horizontal-pod-autoscaler-cpu-initialization-period", Duration),
            flag("horizontal-pod-autoscaler-downscale-stabilization", Duration),
            flag("horizontal-pod-autoscaler-initial-readiness-delay", Duration),
            flag("horizontal-pod-autoscaler-sync-period", Duration),
            flag("horizontal-pod-autoscaler-tolerance", Float),
            flag("legacy-service-account-token-clean-up-period", Duration),
            flag("mirroring-concurrent-service-endpoint-syncs", Int),
            flag("node-cidr-mask-size", Int),
            flag("node-cidr-mask-size-ipv4", Int),
            flag("node-cidr-mask-size-ipv6", Int),
            flag("node-monitor-grace-period", Duration),
            flag("terminated-pod-gc-threshold", Int),
        ],
    ),
    (Managed("set cluster.network"), &[flag("cluster-cidr", Text), flag("service-cluster-ip-range", Text)]),
    (
        Managed("set cluster.ca"),
        &[
            flag("cluster-signing-cert-file", Text),
            flag("cluster-signing-key-file", Text),
            flag("root-ca-file", Text).unless(&["/etc/kubernetes/pki/ca.crt"]),
        ],
    ),
    (
        Managed("set cluster.serviceAccount.key"),
        &[flag("service-account-private-key-file", Text).unless(&["/etc/kubernetes/pki/sa.key"])],
    ),
    (
        Managed("each controller has its own service account"),
        &[flag("use-service-account-credentials", Bool).unless(&["true"])],
    ),
    (
        NoMeaning("controllers act on events and deadlines instead of polling"),
        &[
            flag("attach-detach-reconcile-sync-period", Duration),
            flag("controller-start-interval", Duration),
            flag("disable-attach-detach-reconcile-sync", Bool),
            flag("min-resync-period", Duration),
            flag("namespace-sync-period", Duration),
            flag("node-monitor-period", Duration),
            flag("pvclaimbinder-sync-period", Duration),
            flag("resource-quota-sync-period", Duration),
        ],
    ),
    (
        NoMeaning("the controller manager has no code for clouds"),
        &[
            flag("cloud-config", Text),
            flag("cluster-name", Text),
            flag("configure-cloud-routes", Bool),
            flag("enable-leader-migration", Bool),
            flag("external-cloud-volume-plugin", Text),
            flag("leader-migration-config", Text),
            flag("route-reconciliation-period", Duration),
        ],
    ),
    (
        NoMeaning("there are no FlexVolume drivers and no recycler pods"),
        &[
            flag("flex-volume-plugin-dir", Text),
            flag("pv-recycler-increment-timeout-nfs", Int),
            flag("pv-recycler-minimum-timeout-hostpath", Int),
            flag("pv-recycler-minimum-timeout-nfs", Int),
            flag("pv-recycler-pod-template-filepath-hostpath", Text),
            flag("pv-recycler-pod-template-filepath-nfs", Text),
            flag("pv-recycler-timeout-increment-hostpath", Int),
        ],
    ),
    (
        NoMeaning("controllers keep no state that a shutdown could lose"),
        &[flag("controller-shutdown-timeout", Duration)],
    ),
    (NotFollowed("one worker makes and deletes all ResourceClaims"), &[flag("concurrent-resourceclaim-syncs", Int)]),
    (
        NotFollowed("each change of endpoints is written at once"),
        &[
            flag("endpoint-updates-batch-period", Duration).unless(&["0s"]),
            flag("endpointslice-updates-batch-period", Duration).unless(&["0s"]),
            flag("mirroring-endpointslice-updates-batch-period", Duration).unless(&["0s"]),
        ],
    ),
    (
        NotFollowed("upstream's default applies"),
        &[
            flag("large-cluster-size-threshold", Int).unless(&["50"]),
            flag("max-endpoints-per-slice", Int).unless(&["100"]),
            flag("mirroring-max-endpoints-per-subset", Int).unless(&["1000"]),
            flag("node-eviction-rate", Float).unless(&["0.1"]),
            flag("node-startup-grace-period", Duration).unless(&["1m"]),
            flag("secondary-node-eviction-rate", Float).unless(&["0.01"]),
            flag("unhealthy-zone-threshold", Float).unless(&["0.55"]),
        ],
    ),
    (
        NotFollowed("upstream has removed it; set the API server's default-unreachable-toleration-seconds"),
        &[flag("pod-eviction-timeout", Duration)],
    ),
    (
        Refused("run the cloud's own controller manager as a Deployment"),
        &[
            flag("cidr-allocator-type", Text).unless(&["RangeAllocator"]),
            flag("cloud-provider", Text).unless(&["external"]),
        ],
    ),
    (
        Refused("volumes of a lost node are detached after six minutes; have the storage fence the node"),
        &[flag("disable-force-detach-on-timeout", Bool).unless(&["false"])],
    ),
    (
        Refused("use StorageClasses with the provisioner kubernetes.io/no-provisioner"),
        &[flag("enable-dynamic-provisioning", Bool).unless(&["true"])],
    ),
    (
        Refused("use controllers=*,-garbage-collector-controller"),
        &[flag("enable-garbage-collector", Bool).unless(&["true"])],
    ),
    (REMOVED, &[flag("concurrent-service-syncs", Int)]),
    (Refused("install local-path-provisioner"), &[flag("enable-hostpath-provisioner", Bool).unless(&["false"])]),
];
