//! Flags of the store, Corten's replacement for etcd: the flags of etcd 3.4 to 3.6, plus two that only the store has.
//! Each flag may also have the prefix `experimental-`.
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

use crate::kind::Kind::{Bool, Duration, Int, List, OneOf, Text};
use crate::setting::Support::{Managed, NoMeaning, NotFollowed, Refused, Works};
use crate::setting::{Group, flag};

pub(crate) const SETTINGS: &[Group] = &[
    (
        Works,
        &[
            flag("auto-compaction-mode", OneOf(&["periodic", "revision"])),
            flag("auto-compaction-retention", Text),
            flag("cipher-suites", List),
            flag("corrupt-check-time", Duration),
            flag("election-timeout", Int),
            flag("heartbeat-interval", Int),
            flag("initial-cluster-token", Text),
            flag("listen-metrics-urls", List),
            flag("max-concurrent-streams", Int),
            flag("max-learners", Int),
            flag("max-request-bytes", Int),
            flag("max-txn-ops", Int),
            flag("max-watchers-per-stream", Int),
            flag("quota-backend-bytes", Int),
            flag("snapshot-count", Int),
            flag("strict-reconfig-check", Bool),
            flag("tls-min-version", OneOf(&["TLS1.2", "TLS1.3"])),
            flag("watch-progress-notify-interval", Duration),
        ],
    ),
    (
        Managed("a member has the machine's host name and node IP, and finds the others itself"),
        &[
            flag("advertise-client-urls", List),
            flag("data-dir", Text),
            flag("initial-advertise-peer-urls", List),
            flag("initial-cluster", List),
            flag("initial-cluster-state", Text),
            flag("join-file", Text),
            flag("listen-client-urls", List),
            flag("listen-peer-urls", List),
            flag("name", Text),
        ],
    ),
    (
        Managed("members and clients need certificates from cluster.etcd.ca"),
        &[
            flag("cert-file", Text),
            flag("client-cert-auth", Bool).unless(&["true"]),
            flag("key-file", Text),
            flag("peer-cert-file", Text),
            flag("peer-client-cert-auth", Bool).unless(&["true"]),
            flag("peer-key-file", Text),
            flag("peer-trusted-ca-file", Text),
            flag("trusted-ca-file", Text),
        ],
    ),
    (
        NoMeaning("it tunes bbolt or etcd's log files, and the store uses RocksDB"),
        &[
            flag("backend-batch-interval", Duration),
            flag("backend-batch-limit", Int),
            flag("backend-bbolt-freelist-type", Text),
            flag("bootstrap-defrag-threshold-megabytes", Int),
            flag("compaction-batch-limit", Int),
            flag("compaction-sleep-interval", Duration),
            flag("max-snapshots", Int),
            flag("max-wals", Int),
            flag("memory-mlock", Bool),
            flag("stop-grpc-service-on-defrag", Bool),
            flag("txn-mode-write-with-shared-buffer", Bool),
        ],
    ),
    (
        NoMeaning("it tunes the internals of etcd's consensus and transport"),
        &[
            flag("downgrade-check-time", Duration),
            flag("initial-election-tick-advance", Bool),
            flag("next-cluster-version-compatible", Bool),
            flag("pre-vote", Bool),
            flag("raft-read-timeout", Duration),
            flag("raft-write-timeout", Duration),
            flag("snapshot-catchup-entries", Int),
            flag("socket-reuse-address", Bool),
            flag("socket-reuse-port", Bool),
        ],
    ),
    (
        NoMeaning("it tunes a feature whose own flag is refused"),
        &[
            flag("discovery-cacert", Text),
            flag("discovery-cert", Text),
            flag("discovery-dial-timeout", Duration),
            flag("discovery-fallback", Text),
            flag("discovery-insecure-skip-tls-verify", Bool),
            flag("discovery-insecure-transport", Bool),
            flag("discovery-keepalive-time", Duration),
            flag("discovery-keepalive-timeout", Duration),
            flag("discovery-key", Text),
            flag("discovery-password", Text),
            flag("discovery-proxy", Text),
            flag("discovery-request-timeout", Duration),
            flag("discovery-srv-name", Text),
            flag("discovery-user", Text),
            flag("proxy-dial-timeout", Int),
            flag("proxy-failure-wait", Int),
            flag("proxy-read-timeout", Int),
            flag("proxy-refresh-interval", Int),
            flag("proxy-write-timeout", Int),
            flag("self-signed-cert-validity", Int),
            flag("v2-deprecation", Text),
        ],
    ),
    (NoMeaning("there is no Go profiler"), &[flag("enable-pprof", Bool)]),
    (
        NoMeaning("init collects and rotates the log"),
        &[
            flag("enable-log-rotation", Bool),
            flag("log-outputs", List),
            flag("log-rotation-config-json", Text),
            flag("logger", Text),
        ],
    ),
    (
        NotFollowed("logs are plain text at the level info"),
        &[
            flag("debug", Bool).unless(&["false"]),
            flag("log-format", Text).unless(&["console"]),
            flag("log-level", Text).unless(&["info"]),
            flag("log-package-levels", Text),
            flag("warning-apply-duration", Duration),
            flag("warning-unary-request-duration", Duration),
        ],
    ),
    (NotFollowed("there are no histograms of gRPC calls"), &[flag("metrics", Text).unless(&["basic"])]),
    (
        NotFollowed("members compare their data every corrupt-check-time, by default each hour"),
        &[
            flag("compact-hash-check-enabled", Bool).unless(&["false"]),
            flag("compact-hash-check-time", Duration),
            flag("initial-corrupt-check", Bool).unless(&["false"]),
        ],
    ),
    (
        NotFollowed("the store has no switches for etcd's optional features"),
        &[
            flag("enable-lease-checkpoint", Bool),
            flag("enable-lease-checkpoint-persist", Bool),
            flag("feature-gates", List),
            flag("peer-skip-client-san-verification", Bool).unless(&["false"]),
            flag("set-member-localaddr", Bool).unless(&["false"]),
        ],
    ),
    (
        NotFollowed("connections are probed every 30 seconds"),
        &[
            flag("grpc-keepalive-interval", Duration).unless(&["30s"]),
            flag("grpc-keepalive-min-time", Duration),
            flag("grpc-keepalive-timeout", Duration).unless(&["20s"]),
        ],
    ),
    (
        NotFollowed("keys are served by gRPC only; use listen-metrics-urls for health and metrics"),
        &[
            flag("cors", List),
            flag("enable-grpc-gateway", Bool).unless(&["false"]),
            flag("host-whitelist", List),
            flag("listen-client-http-urls", List),
        ],
    ),
    (
        NotFollowed("no traces are sent"),
        &[
            flag("distributed-tracing-address", Text),
            flag("distributed-tracing-instance-id", Text),
            flag("distributed-tracing-sampling-rate", Int),
            flag("distributed-tracing-service-name", Text),
            flag("enable-distributed-tracing", Bool).unless(&["false"]),
        ],
    ),
    (
        NotFollowed("the log is in the data directory, and is always synced"),
        &[flag("unsafe-no-fsync", Bool).unless(&["false"]), flag("wal-dir", Text)],
    ),
    (NotFollowed("TLS 1.3 is always offered"), &[flag("tls-max-version", Text).unless(&["TLS1.3"])]),
    (
        Refused("authenticate clients by certificates from cluster.etcd.ca"),
        &[
            flag("auth-token", Text).unless(&["simple"]),
            flag("auth-token-ttl", Int).unless(&["300"]),
            flag("auto-tls", Bool).unless(&["false"]),
            flag("bcrypt-cost", Int).unless(&["10"]),
            flag("client-cert-file", Text),
            flag("client-key-file", Text),
            flag("peer-auto-tls", Bool).unless(&["false"]),
            flag("peer-client-cert-file", Text),
            flag("peer-client-key-file", Text),
        ],
    ),
    (
        Refused("every certificate from cluster.etcd.ca is accepted; revoke them with `cortenctl rotate-ca`"),
        &[
            flag("client-cert-allowed-hostname", List),
            flag("client-crl-file", Text),
            flag("peer-cert-allowed-cn", List),
            flag("peer-cert-allowed-hostname", List),
            flag("peer-crl-file", Text),
        ],
    ),
    (
        Refused("members find each other through cluster.endpoint"),
        &[
            flag("discovery", Text),
            flag("discovery-endpoints", List),
            flag("discovery-srv", Text),
            flag("discovery-token", Text),
        ],
    ),
    (
        Refused("use the v3 API"),
        &[flag("enable-v2", Bool).unless(&["false"]), flag("enable-v2v3", Text), flag("proxy", Text).unless(&["off"])],
    ),
    (Refused("use cluster.etcd.extraArgs"), &[flag("config-file", Text)]),
    (
        Refused("restore a snapshot, as docs/backup/etcd-snapshots.md describes"),
        &[flag("force-new-cluster", Bool).unless(&["false"])],
    ),
];
