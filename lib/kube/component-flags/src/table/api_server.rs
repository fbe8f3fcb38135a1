//! Flags of kube-apiserver.
//!
//! Each group starts with how Corten treats the group's settings, and a reason or advice for the user:
//!
//! - `Works`: The component acts on the setting.
//! - `NoMeaning`: The setting is ignored silently, because Corten lacks the mechanism that it tunes.
//! - `NotFollowed`: The setting is ignored with a warning.
//! - `Refused`: The setting is an error.
//!
//! `unless` lists the values that match what Corten does anyway, and so cause neither a warning nor an error.
//! A value that ends in `*` is a prefix.

use crate::kind::Kind::{
    Bool, DisabledPlugins, Duration, EnabledPlugins, Float, Int, Ip, List, ListOf, Map, OneOf, Repeated, RuntimeConfig,
    Text,
};
use crate::setting::Support::{NoMeaning, NotFollowed, Refused, Works};
use crate::setting::{Group, flag};

pub(crate) const SETTINGS: &[Group] = &[
    (
        Works,
        &[
            flag("admission-control-config-file", Text),
            flag("advertise-address", Ip),
            flag("anonymous-auth", Bool),
            flag("api-audiences", List),
            flag("audit-log-format", OneOf(&["json", "legacy"])),
            flag("audit-log-maxage", Int),
            flag("audit-log-maxbackup", Int),
            flag("audit-log-maxsize", Int),
            flag("audit-log-path", Text),
            flag("audit-policy-file", Text),
            flag("authentication-config", Text),
            flag("authorization-mode", ListOf(&["Node", "RBAC"])),
            flag("client-ca-file", Text),
            flag("default-not-ready-toleration-seconds", Int),
            flag("default-unreachable-toleration-seconds", Int),
            flag("disable-admission-plugins", DisabledPlugins),
            flag("enable-admission-plugins", EnabledPlugins),
            flag("enable-bootstrap-token-auth", Bool),
            flag("enable-priority-and-fairness", Bool),
            flag("encryption-provider-config", Text),
            flag("encryption-provider-config-automatic-reload", Bool),
            flag("etcd-cafile", Text),
            flag("etcd-certfile", Text),
            flag("etcd-compaction-interval", Duration),
            flag("etcd-keyfile", Text),
            flag("etcd-prefix", Text),
            flag("etcd-servers", List),
            flag("event-ttl", Duration),
            flag("kubelet-certificate-authority", Text),
            flag("kubelet-client-certificate", Text),
            flag("kubelet-client-key", Text),
            flag("max-mutating-requests-inflight", Int),
            flag("max-requests-inflight", Int),
            flag("min-request-timeout", Int),
            flag("oidc-ca-file", Text),
            flag("oidc-client-id", Text),
            flag("oidc-groups-claim", Text),
            flag("oidc-groups-prefix", Text),
            flag("oidc-issuer-url", Text),
            flag("oidc-required-claim", Map),
            flag("oidc-signing-algs", List),
            flag("oidc-username-claim", Text),
            flag("oidc-username-prefix", Text),
            flag("proxy-client-cert-file", Text),
            flag("proxy-client-key-file", Text),
            flag("request-timeout", Duration),
            flag("requestheader-allowed-names", List),
            flag("requestheader-client-ca-file", Text),
            flag("requestheader-extra-headers-prefix", List),
            flag("requestheader-group-headers", List),
            flag("requestheader-uid-headers", List),
            flag("requestheader-username-headers", List),
            flag("runtime-config", RuntimeConfig),
            flag("service-account-extend-token-expiration", Bool),
            flag("service-account-issuer", Repeated),
            flag("service-account-jwks-uri", Text),
            flag("service-account-key-file", Repeated),
            flag("service-account-max-token-expiration", Duration),
            flag("service-account-signing-key-file", Text),
            flag("service-cluster-ip-range", Text),
            flag("service-node-port-range", Text),
            flag("shutdown-delay-duration", Duration),
        ],
    ),
    (
        NoMeaning("each audit event is written at once"),
        &[
            flag("audit-log-batch-buffer-size", Int),
            flag("audit-log-batch-max-size", Int),
            flag("audit-log-batch-max-wait", Duration),
            flag("audit-log-batch-throttle-burst", Int),
            flag("audit-log-batch-throttle-enable", Bool),
            flag("audit-log-batch-throttle-qps", Float),
        ],
    ),
    (
        NoMeaning("it tunes a webhook or a feature whose own flag is refused"),
        &[
            flag("audit-webhook-batch-buffer-size", Int),
            flag("audit-webhook-batch-max-size", Int),
            flag("audit-webhook-batch-max-wait", Duration),
            flag("audit-webhook-batch-throttle-burst", Int),
            flag("audit-webhook-batch-throttle-enable", Bool),
            flag("audit-webhook-batch-throttle-qps", Float),
            flag("audit-webhook-initial-backoff", Duration),
            flag("audit-webhook-mode", Text),
            flag("audit-webhook-truncate-enabled", Bool),
            flag("audit-webhook-truncate-max-batch-size", Int),
            flag("audit-webhook-truncate-max-event-size", Int),
            flag("audit-webhook-version", Text),
            flag("authentication-token-webhook-cache-ttl", Duration),
            flag("authentication-token-webhook-version", Text),
            flag("authorization-webhook-cache-authorized-ttl", Duration),
            flag("authorization-webhook-cache-unauthorized-ttl", Duration),
            flag("authorization-webhook-version", Text),
            flag("coordinated-leadership-lease-duration", Duration),
            flag("coordinated-leadership-renew-deadline", Duration),
            flag("coordinated-leadership-retry-period", Duration),
            flag("emulation-forward-compatible", Bool),
            flag("peer-advertise-ip", Text),
            flag("peer-advertise-port", Text),
            flag("runtime-config-emulation-forward-compatible", Bool),
        ],
    ),
    (
        NoMeaning("it tunes the internals of upstream's storage layer"),
        &[
            flag("default-watch-cache-size", Int),
            flag("delete-collection-workers", Int),
            flag("etcd-count-metric-poll-period", Duration),
            flag("etcd-db-metric-poll-interval", Duration),
            flag("lease-reuse-duration-seconds", Int),
            flag("storage-backend", Text),
            flag("storage-initialization-timeout", Duration),
            flag("storage-media-type", Text),
            flag("watch-cache", Bool),
            flag("watch-cache-sizes", List),
        ],
    ),
    (NoMeaning("there is no Go profiler"), &[flag("debug-socket-path", Text)]),
    (
        NoMeaning("aggregated servers and webhooks are always reached at their endpoints"),
        &[flag("enable-aggregator-routing", Bool)],
    ),
    (NoMeaning("the API server has no code for clouds"), &[flag("cloud-config", Text), flag("cloud-provider", Text)]),
    (
        NotFollowed("audit events are written whole and are not compressed"),
        &[
            flag("audit-log-compress", Bool).unless(&["false"]),
            flag("audit-log-truncate-enabled", Bool).unless(&["false"]),
            flag("audit-log-truncate-max-batch-size", Int),
            flag("audit-log-truncate-max-event-size", Int),
        ],
    ),
    (
        NotFollowed("the server sends no CORS or HSTS headers"),
        &[flag("cors-allowed-origins", List), flag("strict-transport-security-directives", List)],
    ),
    (
        NotFollowed("the timeout is fixed"),
        &[
            flag("etcd-healthcheck-timeout", Duration),
            flag("etcd-readycheck-timeout", Duration),
            flag("kubelet-timeout", Duration),
            flag("livez-grace-period", Duration).unless(&["0s"]),
        ],
    ),
    (
        NotFollowed("connections are neither rebalanced nor throttled"),
        &[flag("goaway-chance", Float).unless(&["0"]), flag("max-connection-bytes-per-sec", Int).unless(&["0"])],
    ),
    (
        NotFollowed("only shutdown-delay-duration affects the shutdown"),
        &[
            flag("shutdown-send-retry-after", Bool).unless(&["false"]),
            flag("shutdown-watch-termination-grace-period", Duration).unless(&["0s"]),
        ],
    ),
    (
        NotFollowed("kubelets are reached at their InternalIP, else at their ExternalIP"),
        &[flag("kubelet-preferred-address-types", List).unless(&["InternalIP*"])],
    ),
    (
        NotFollowed("the kubernetes Service has a cluster IP, and each running server as an endpoint"),
        &[
            flag("apiserver-count", Int),
            flag("endpoint-reconciler-type", Text).unless(&["lease"]),
            flag("kubernetes-service-node-port", Int).unless(&["0"]),
        ],
    ),
    (NotFollowed("use service-account-jwks-uri and machine.certSANs"), &[flag("external-hostname", Text)]),
    (
        NotFollowed("a token always becomes invalid when its service account is deleted"),
        &[flag("service-account-lookup", Bool).unless(&["true"])],
    ),
    (
        NotFollowed("redirects of aggregated servers are always rejected"),
        &[flag("aggregator-reject-forwarding-redirect", Bool).unless(&["true"])],
    ),
    (NotFollowed("use `cortenctl logs`"), &[flag("enable-logs-handler", Bool).unless(&["false"])]),
    (NotFollowed("no traces are sent"), &[flag("tracing-config-file", Text)]),
    (Refused("API servers do not proxy requests to each other; leave it out"), &[flag("peer-ca-file", Text)]),
    (Refused("use enable-admission-plugins"), &[flag("admission-control", List)]),
    (
        Refused("use Pod Security admission to forbid privileged containers"),
        &[flag("allow-privileged", Bool).unless(&["true"])],
    ),
    (
        Refused("a request is served even if its audit event cannot be written; use blocking"),
        &[flag("audit-log-mode", Text).unless(&["blocking", "batch"])],
    ),
    (Refused("use audit.k8s.io/v1"), &[flag("audit-log-version", Text).unless(&["audit.k8s.io/v1"])]),
    (Refused("collect the file of audit-log-path"), &[flag("audit-webhook-config-file", Text)]),
    (
        Refused("use cluster.apiServer.authenticationConfig, client certificates or service accounts"),
        &[flag("authentication-token-webhook-config-file", Text), flag("token-auth-file", Text)],
    ),
    (
        Refused("use RBAC, and ValidatingAdmissionPolicies to deny writes"),
        &[
            flag("authorization-config", Text),
            flag("authorization-policy-file", Text),
            flag("authorization-webhook-config-file", Text),
        ],
    ),
    (
        Refused("the server connects directly; give the control plane routes to nodes and pods"),
        &[flag("egress-selector-config-file", Text)],
    ),
    (
        Refused("delete with --cascade=orphan to keep dependents"),
        &[flag("enable-garbage-collector", Bool).unless(&["true"])],
    ),
    (Refused("all resources share one store; lower event-ttl to relieve it"), &[flag("etcd-servers-overrides", List)]),
    (Refused("use cluster.serviceAccount.key"), &[flag("service-account-signing-endpoint", Text)]),
    (Refused("there is no port without TLS; use secure-port"), &[flag("insecure-port", Int).unless(&["0"])]),
];
