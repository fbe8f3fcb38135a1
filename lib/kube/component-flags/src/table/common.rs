//! The rows of the flag table that several Kubernetes components share.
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

use apimachinery::level;

use crate::kind::Kind::{Bool, Duration, FeatureGates, Float, Int, Ints, Ip, List, OneOf, Repeated, Text};
use crate::setting::Support::{Managed, NoMeaning, NotFollowed, Refused, Works};
use crate::setting::{Group, Support, flag};

pub(super) const TLS_VERSIONS: &[&str] = &["VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13"];
pub(super) const REMOVED: Support = Refused("Kubernetes has removed it; delete it");

/// Flags of the API server, the controller manager, the scheduler, the kubelet and the proxy.
pub(crate) const KUBERNETES: &[Group] = &[
    (Works, &[flag("feature-gates", FeatureGates)]),
    (
        NoMeaning("logs are written line by line to one stream"),
        &[
            flag("log-flush-frequency", Duration),
            flag("log-json-info-buffer-size", Text),
            flag("log-json-split-stream", Bool),
            flag("log-text-info-buffer-size", Text),
            flag("log-text-split-stream", Bool),
        ],
    ),
    (
        NotFollowed("logs are plain text at one level, about that of v=2"),
        &[
            flag("logging-format", Text).unless(&["text"]),
            flag("v", Int).unless(&["0", "1", "2"]),
            flag("vmodule", Text),
        ],
    ),
    (Refused("use `cortenctl version`"), &[flag("version", Text).unless(&["false"])]),
];

/// Flags of the API server, the controller manager and the scheduler.
pub(crate) const SERVING: &[Group] = &[
    (
        Works,
        &[
            flag("bind-address", Ip),
            flag("secure-port", Int),
            flag("tls-cert-file", Text),
            flag("tls-cipher-suites", List),
            flag("tls-curve-preferences", Ints),
            flag("tls-min-version", OneOf(TLS_VERSIONS)),
            flag("tls-private-key-file", Text),
        ],
    ),
    (NoMeaning("there is no Go profiler"), &[flag("contention-profiling", Bool), flag("profiling", Bool)]),
    (NoMeaning("no generated certificate is stored"), &[flag("cert-dir", Text)]),
    (
        NoMeaning("only one process serves the port, and it can bind the port again right after a restart"),
        &[flag("permit-address-sharing", Bool), flag("permit-port-sharing", Bool)],
    ),
    (NoMeaning("no metric is hidden"), &[flag("show-hidden-metrics-for-version", Text)]),
    (
        NotFollowed("every metric is served with all its labels"),
        &[
            flag("allow-metric-labels", List),
            flag("allow-metric-labels-manifest", Text),
            flag("disabled-metrics", List),
        ],
    ),
    (
        NotFollowed("HTTP/2 is served with a fixed limit of streams"),
        &[
            flag("disable-http2-serving", Bool).unless(&["false"]),
            flag("http2-max-streams-per-connection", Int).unless(&["0"]),
        ],
    ),
    (Refused("add the names to machine.certSANs"), &[flag("tls-sni-cert-key", Repeated)]),
    (
        Refused(concat!("only the API of ", level!(), " is served; remove the flag")),
        &[flag("emulated-version", List).unless(&[level!(), concat!("kube=", level!())])],
    ),
    (Refused("upstream's default applies; remove the flag"), &[flag("min-compatibility-version", List)]),
];

/// Flags of the controller manager, the scheduler and the proxy.
pub(crate) const CLIENT: &[Group] = &[
    (
        NoMeaning("clients do not limit their own rate; the API server's priority and fairness does"),
        &[flag("kube-api-burst", Int), flag("kube-api-qps", Float)],
    ),
    (NoMeaning("the encoding of requests is not visible to users"), &[flag("kube-api-content-type", Text)]),
    (Managed("set cluster.endpoint"), &[flag("kubeconfig", Text)]),
    (Refused("the kubeconfig names the server; set cluster.endpoint"), &[flag("master", Text)]),
];

/// Flags of the controller manager and the scheduler.
pub(crate) const CONTROLLER: &[Group] = &[
    (
        Works,
        &[
            flag("client-ca-file", Text),
            flag("leader-elect", Bool),
            flag("leader-elect-lease-duration", Duration),
            flag("leader-elect-renew-deadline", Duration),
            flag("leader-elect-resource-name", Text),
            flag("leader-elect-resource-namespace", Text),
            flag("leader-elect-retry-period", Duration),
        ],
    ),
    (
        NoMeaning("the component uses its own kubeconfig for TokenReviews and SubjectAccessReviews"),
        &[
            flag("authentication-kubeconfig", Text),
            flag("authentication-skip-lookup", Bool),
            flag("authentication-tolerate-lookup-failure", Bool),
            flag("authorization-kubeconfig", Text),
        ],
    ),
    (
        NotFollowed("authentication and authorization results are always cached for 10s"),
        &[
            flag("authentication-token-webhook-cache-ttl", Duration).unless(&["10s"]),
            flag("authorization-webhook-cache-authorized-ttl", Duration).unless(&["10s"]),
            flag("authorization-webhook-cache-unauthorized-ttl", Duration).unless(&["10s"]),
        ],
    ),
    (
        NotFollowed("anyone may read the health checks, and /metrics always requires authorization"),
        &[flag("authorization-always-allow-paths", List).unless(&["/healthz,/readyz,/livez"])],
    ),
    (Refused("use leases"), &[flag("leader-elect-resource-lock", Text).unless(&["leases"])]),
    (
        NoMeaning("this port is not reached through an authenticating proxy"),
        &[
            flag("requestheader-allowed-names", List),
            flag("requestheader-client-ca-file", Text),
            flag("requestheader-extra-headers-prefix", List),
            flag("requestheader-group-headers", List),
            flag("requestheader-uid-headers", List),
            flag("requestheader-username-headers", List),
        ],
    ),
];
