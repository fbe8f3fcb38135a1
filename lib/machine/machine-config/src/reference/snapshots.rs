//! The rows of `cluster.snapshots`.

use super::{PEM, Row, row};

pub(super) const ABOUT: &str = "\
This section schedules [snapshots of the store](../backup/etcd-snapshots.md), Corten's etcd-compatible datastore. Only
control plane nodes use it. The defaults apply even if you omit the section.";

pub(super) const ROWS: &[Row] = &[
    row("cluster.snapshots.disabled", "boolean", Some("`false`"), "Disables scheduled snapshots.", "false"),
    row(
        "cluster.snapshots.schedule",
        "cron schedule",
        Some("`@every 6h`"),
        "When snapshots are taken. Use five fields as in a CronJob, or a form such as `@daily` or `@every 6h`.\n\
         Times are in UTC, unless the schedule begins with a time zone such as `TZ=Europe/Berlin`.",
        "'0 */6 * * *'",
    ),
    row(
        "cluster.snapshots.retention",
        "number",
        Some("`10`"),
        "The number of snapshots to keep in each destination.",
        "28",
    ),
    row(
        "cluster.snapshots.directory",
        "path",
        Some("`/var/backups/store`, or none with `s3`"),
        "The directory for snapshots on each control plane node. It must be on a user volume, or under\n\
         `/var/backups`, which is on the same disk as the store.",
        "/var/mnt/data/snapshots",
    ),
    row(
        "cluster.snapshots.recoveryKey",
        "age public key",
        Some("none"),
        "Also saves the configurations of all machines in the bucket, encrypted to this key.\n\
         `cortenctl gen recovery-file` creates the key. This field requires `s3`. Keep the key secret. Worker nodes\n\
         reject this field.",
        "age12rv93cyctmx87czp32hse3dttpl59sjhp2yyp9dfarx2e58k2sgst5uy6t",
    ),
    row(
        "cluster.snapshots.s3.endpoint",
        "`https://host[:port]` or `http://host[:port]`",
        None,
        "The URL of the S3-compatible object storage server, without the bucket name.",
        "https://s3.eu-central-1.amazonaws.com",
    ),
    row("cluster.snapshots.s3.region", "name", Some("`us-east-1`"), "The region of the bucket.", "eu-central-1"),
    row(
        "cluster.snapshots.s3.bucket",
        "name",
        None,
        "The name of the bucket, which must already exist.",
        "example-backups",
    ),
    row(
        "cluster.snapshots.s3.prefix",
        "path",
        Some("none"),
        "The key prefix (folder) to use in the bucket.",
        "clusters/production",
    ),
    row("cluster.snapshots.s3.accessKey", "string", None, "The access key ID for the bucket.", "example-id"),
    row("cluster.snapshots.s3.secretKey", "string", None, "The secret access key for the bucket.", "example-secret"),
    row(
        "cluster.snapshots.s3.ca",
        "PEM in base64",
        Some("the public CAs and `machine.trustedRoots`"),
        "The CA certificates that verify the S3 server's certificate.",
        PEM,
    ),
    row(
        "cluster.snapshots.s3.pathStyle",
        "boolean",
        Some("`true` if the endpoint is an IP address, otherwise `false`"),
        "Uses path-style URLs, which have the bucket name in the path instead of the hostname. Most self-hosted\n\
         servers require this.",
        "false",
    ),
];
