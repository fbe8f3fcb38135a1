//! The roles of telemetry's elected instance, of a scraper, and of the readers of metrics. Logs need no role of their
//! own: they are authorized as `pods/log` and `nodes/log`.

use node_services::PolicyRule;

use super::rules::{Role, r, role};

const CORE: &[&str] = &[""];
const TELEMETRY: &[&str] = &[telemetry_api::GROUP];
const PAGES: PolicyRule = r(&["get"], &[], &["/metrics", "/metrics/*"]);
const NODES: PolicyRule = r(&["list", "watch"], CORE, &["nodes"]);

pub const ROLES: &[Role] = &[
    // Its Lease and its ConfigMap are in a Role in kube-system.
    role(
        "system:telemetry",
        &[
            PAGES,
            NODES,
            r(&["list"], TELEMETRY, &["alerts"]),
            r(&["list"], &["storage.corten.dev"], &["localvolumes"]),
            r(&["create", "patch"], CORE, &["events"]),
            // For the UID in an Event, and for the claims that ask for backups.
            r(&["get", "list"], CORE, &["persistentvolumeclaims"]),
        ],
    )
    .bound_to_users(&["system:telemetry"]),
    // For the administrator to bind to a Prometheus.
    role("system:metrics-scraper", &[PAGES, NODES, r(&["get"], CORE, &["nodes/metrics"])]),
    // Not metrics-server's name, since its manifest must be able to create its own.
    role(
        "system:telemetry:aggregate-to-view",
        &[
            r(&["get", "list"], &["metrics.k8s.io"], &["nodes", "pods"]),
            r(&["get"], &["custom.metrics.k8s.io"], &["*"]),
            r(&["list"], TELEMETRY, &["alerts", "series"]),
        ],
    )
    .in_role("view"),
];
