//! The rows of `cluster.storage`.

use super::{PEM, Row, row};

pub(super) const ABOUT: &str =
    "Every machine uses this section. See [storage](../storage/persistent-volumes.md) and [backups of volumes](../backup/volume-backups.md).";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.storage.disabled",
        "boolean",
        Some("`false`"),
        "Whether to switch off the built-in storage driver and remove its classes. Volumes keep their data.",
        "false",
    ),
    row(
        "cluster.storage.snapshotController",
        "boolean",
        Some("`true`"),
        "Whether to define VolumeSnapshots and bind them to their contents, for every driver.",
        "true",
    ),
    row(
        "cluster.storage.deletedVolumeRetention",
        "duration",
        Some("`24h`"),
        "How long `cortenctl volumes undelete` can bring back a deleted volume, space permitting. `0s` erases at once.",
        "72h",
    ),
    row(
        "cluster.storage.backups.schedule",
        "cron schedule",
        Some("`@daily`"),
        "When claims with the label `storage.corten.dev/backup=true` are backed up. As `cluster.snapshots.schedule`.",
        "'0 3 * * *'",
    ),
    row("cluster.storage.backups.retention", "number", Some("`7`"), "The newest backups to keep of each volume.", "14"),
    row(
        "cluster.storage.backups.keepHourly",
        "number",
        Some("`0`"),
        "Also keeps the newest backup of each of this many hours. Only hours that have a backup count.",
        "24",
    ),
    row("cluster.storage.backups.keepDaily", "number", Some("`0`"), "The same for days, in UTC.", "7"),
    row("cluster.storage.backups.keepWeekly", "number", Some("`0`"), "The same for weeks, from Monday to Sunday.", "8"),
    row(
        "cluster.storage.backups.readOnly",
        "boolean",
        Some("`false`"),
        "Whether the cluster only restores backups, and never writes to the bucket. Set it for a restore drill.",
        "false",
    ),
    row(
        "cluster.storage.backups.encryptionKey",
        "32 bytes in base64",
        None,
        "Encrypts the backups; `head -c 32 /dev/urandom | base64` makes one. Keep a copy outside the cluster: no\n\
         backup can be restored without it.",
        "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=",
    ),
    row(
        "cluster.storage.backups.previousEncryptionKeys",
        "list of keys",
        Some("none"),
        "Earlier values of `encryptionKey`. They only decrypt, so that older backups can still be restored.",
        "[ODEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=]",
    ),
    row(
        "cluster.storage.backups.s3.endpoint",
        "`https://host[:port]` or `http://host[:port]`",
        None,
        "The S3 server, without the bucket's name.",
        "https://s3.eu-central-1.amazonaws.com",
    ),
    row("cluster.storage.backups.s3.region", "name", Some("`us-east-1`"), "The bucket's region.", "eu-central-1"),
    row("cluster.storage.backups.s3.bucket", "name", None, "A bucket that exists.", "example-backups"),
    row("cluster.storage.backups.s3.prefix", "path", Some("none"), "A folder in the bucket.", "volumes/production"),
    row(
        "cluster.storage.backups.s3.accessKey",
        "string",
        None,
        "The access key ID. Each machine may have its own.",
        "example-id",
    ),
    row("cluster.storage.backups.s3.secretKey", "string", None, "The secret access key.", "example-secret"),
    row(
        "cluster.storage.backups.s3.ca",
        "PEM in base64",
        Some("the public CAs and `machine.trustedRoots`"),
        "Certificate authorities of the server.",
        PEM,
    ),
    row(
        "cluster.storage.backups.s3.pathStyle",
        "boolean",
        Some("`true` if the endpoint is an IP address, else `false`"),
        "Whether to name the bucket in the path instead of the host name. Most self-hosted servers need it.",
        "false",
    ),
];
