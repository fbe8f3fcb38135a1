//! The rows of `cluster.snapshots`.

use super::{PEM, Row, row};

pub(super) const ABOUT: &str =
    "Only control-plane machines use this section. Its defaults also hold without it. See [Backups](../backup/etcd-snapshots.md).";

pub(super) const ROWS: &[Row] = &[
    row("cluster.snapshots.disabled", "boolean", Some("`false`"), "Whether to take no snapshots.", "false"),
    row(
        "cluster.snapshots.schedule",
        "cron schedule",
        Some("`@every 6h`"),
        "Five fields as for a CronJob, `@daily` or `@every 6h`. In UTC, unless it begins like `TZ=Europe/Berlin`.",
        "'0 */6 * * *'",
    ),
    row("cluster.snapshots.retention", "number", Some("`10`"), "Snapshots to keep in each destination.", "28"),
    row(
        "cluster.snapshots.directory",
        "path",
        Some("`/var/backups/store`, or none with `s3`"),
        "A directory on each control-plane machine: on a user volume, or in `/var/backups` on the store's own disk.",
        "/var/mnt/data/snapshots",
    ),
    row(
        "cluster.snapshots.recoveryKey",
        "public key of age",
        Some("none"),
        "Also keeps the configurations of all machines in the bucket, encrypted to this key from\n\
         `cortenctl gen recovery-file`. It needs `s3`. Keep it secret; workers refuse it.",
        "age12rv93cyctmx87czp32hse3dttpl59sjhp2yyp9dfarx2e58k2sgst5uy6t",
    ),
    row(
        "cluster.snapshots.s3.endpoint",
        "`https://host[:port]` or `http://host[:port]`",
        None,
        "The S3 server, without the bucket's name.",
        "https://s3.eu-central-1.amazonaws.com",
    ),
    row("cluster.snapshots.s3.region", "name", Some("`us-east-1`"), "The bucket's region.", "eu-central-1"),
    row("cluster.snapshots.s3.bucket", "name", None, "A bucket that exists.", "example-backups"),
    row("cluster.snapshots.s3.prefix", "path", Some("none"), "A folder in the bucket.", "clusters/production"),
    row("cluster.snapshots.s3.accessKey", "string", None, "The access key ID.", "example-id"),
    row("cluster.snapshots.s3.secretKey", "string", None, "The secret access key.", "example-secret"),
    row(
        "cluster.snapshots.s3.ca",
        "PEM in base64",
        Some("the public CAs and `machine.trustedRoots`"),
        "Certificate authorities of the server.",
        PEM,
    ),
    row(
        "cluster.snapshots.s3.pathStyle",
        "boolean",
        Some("`true` if the endpoint is an IP address, else `false`"),
        "Whether to name the bucket in the path instead of the host name. Most self-hosted servers need it.",
        "false",
    ),
];
