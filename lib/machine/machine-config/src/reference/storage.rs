//! The rows of `cluster.storage`.

use super::{PEM, Row, row};

pub(super) const ABOUT: &str = "\
This section configures the built-in storage for [persistent volumes](../storage/persistent-volumes.md) and
[volume backups](../backup/volume-backups.md). Every machine uses it.";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.storage.disabled",
        "boolean",
        Some("`false`"),
        "Disables the built-in storage driver and removes its StorageClasses. Existing volumes keep their data.",
        "false",
    ),
    row(
        "cluster.storage.snapshotController",
        "boolean",
        Some("`true`"),
        "Installs the VolumeSnapshot CRDs and binds VolumeSnapshots to their VolumeSnapshotContents, for every CSI\n\
         driver.",
        "true",
    ),
    row(
        "cluster.storage.deletedVolumeRetention",
        "duration",
        Some("`24h`"),
        "How long `cortenctl volumes undelete` can recover a deleted volume, as long as the disk has enough free\n\
         space. `0s` erases deleted volumes immediately.",
        "72h",
    ),
    row(
        "cluster.storage.backups.schedule",
        "cron schedule",
        Some("`@daily`"),
        "When PersistentVolumeClaims (PVCs) with the label `storage.corten.dev/backup=true` are backed up. The\n\
         syntax is the same as for `cluster.snapshots.schedule`.",
        "'0 3 * * *'",
    ),
    row(
        "cluster.storage.backups.retention",
        "number",
        Some("`7`"),
        "The number of most recent backups to keep for each volume.",
        "14",
    ),
    row(
        "cluster.storage.backups.keepHourly",
        "number",
        Some("`0`"),
        "Also keeps the newest backup of each hour, for this many hours. Only hours that have a backup count.",
        "24",
    ),
    row(
        "cluster.storage.backups.keepDaily",
        "number",
        Some("`0`"),
        "Also keeps the newest backup of each day (in UTC), for this many days. Only days that have a backup count.",
        "7",
    ),
    row(
        "cluster.storage.backups.keepWeekly",
        "number",
        Some("`0`"),
        "Also keeps the newest backup of each week (Monday to Sunday), for this many weeks. Only weeks that have a\n\
         backup count.",
        "8",
    ),
    row(
        "cluster.storage.backups.readOnly",
        "boolean",
        Some("`false`"),
        "Lets the cluster restore backups, but never write to the bucket. Set this field for a restore drill.",
        "false",
    ),
    row(
        "cluster.storage.backups.encryptionKey",
        "32 bytes in base64",
        None,
        "The key that encrypts the backups. To create one, run `head -c 32 /dev/urandom | base64`. Keep a copy\n\
         outside the cluster, because you cannot restore any backup without it.",
        "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=",
    ),
    row(
        "cluster.storage.backups.previousEncryptionKeys",
        "list of keys",
        Some("none"),
        "Previous values of `encryptionKey`. They are used only to decrypt, so that you can still restore older\n\
         backups after a key rotation.",
        "[ODEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=]",
    ),
    row(
        "cluster.storage.backups.s3.endpoint",
        "`https://host[:port]` or `http://host[:port]`",
        None,
        "The URL of the S3-compatible object storage server, without the bucket name.",
        "https://s3.eu-central-1.amazonaws.com",
    ),
    row("cluster.storage.backups.s3.region", "name", Some("`us-east-1`"), "The region of the bucket.", "eu-central-1"),
    row(
        "cluster.storage.backups.s3.bucket",
        "name",
        None,
        "The name of the bucket, which must already exist.",
        "example-backups",
    ),
    row(
        "cluster.storage.backups.s3.prefix",
        "path",
        Some("none"),
        "The key prefix (folder) to use in the bucket.",
        "volumes/production",
    ),
    row(
        "cluster.storage.backups.s3.accessKey",
        "string",
        None,
        "The access key ID for the bucket. Each machine can have its own.",
        "example-id",
    ),
    row(
        "cluster.storage.backups.s3.secretKey",
        "string",
        None,
        "The secret access key for the bucket.",
        "example-secret",
    ),
    row(
        "cluster.storage.backups.s3.ca",
        "PEM in base64",
        Some("the public CAs and `machine.trustedRoots`"),
        "The CA certificates that verify the S3 server's certificate.",
        PEM,
    ),
    row(
        "cluster.storage.backups.s3.pathStyle",
        "boolean",
        Some("`true` if the endpoint is an IP address, otherwise `false`"),
        "Uses path-style URLs, which have the bucket name in the path instead of the hostname. Most self-hosted\n\
         servers require this.",
        "false",
    ),
];
