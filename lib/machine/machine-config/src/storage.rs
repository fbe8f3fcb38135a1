//! The section `cluster.storage`: the built-in storage driver and the backups of its volumes.

use std::time::Duration;

use storage_api::{Backups, Retention};

use crate::reader::Map;
use crate::values::{self, Invalid};
use crate::{settings, snapshots};

const SCHEDULE: &str = "@daily";
const RETENTION: u32 = 7;
const DAY_SECONDS: u64 = 24 * 3600;
const DELETED_VOLUME_RETENTION: Duration = Duration::from_secs(DAY_SECONDS);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Storage {
    pub enabled: bool,
    pub snapshot_controller: bool,
    pub deleted_volume_retention: Duration,
    pub backups: Option<Backups>,
}

impl Default for Storage {
    fn default() -> Self {
        Storage {
            enabled: true,
            snapshot_controller: true,
            deleted_volume_retention: DELETED_VOLUME_RETENTION,
            backups: None,
        }
    }
}

pub(crate) fn read(map: Map<'_>) -> Storage {
    let enabled = !map.optional("disabled").and_then(|f| f.boolean()).unwrap_or(false);
    let snapshot_controller = map.optional("snapshotController").and_then(|f| f.boolean()).unwrap_or(true);
    let retention = map.optional("deletedVolumeRetention").and_then(|f| settings::duration(&f, 0..=365 * DAY_SECONDS));
    let deleted_volume_retention = retention.unwrap_or(DELETED_VOLUME_RETENTION);
    let backups = map.optional("backups").and_then(|f| backups(f.map()));
    map.finish();
    Storage { enabled, snapshot_controller, deleted_volume_retention, backups }
}

fn backups(map: Map<'_>) -> Option<Backups> {
    let checked = |text: &str| snapshots::schedule(text).map(|_| text.to_owned());
    let schedule = map.optional("schedule").and_then(|f| f.parse(checked)).unwrap_or_else(|| SCHEDULE.to_owned());
    let periods = |name| map.optional(name).and_then(|f| f.number(0, 10_000)).unwrap_or(0);
    let retention = Retention {
        last: map.optional("retention").and_then(|f| f.number(1, 10_000)).unwrap_or(RETENTION),
        hourly: periods("keepHourly"),
        daily: periods("keepDaily"),
        weekly: periods("keepWeekly"),
    };
    let read_only = map.optional("readOnly").and_then(|f| f.boolean()).unwrap_or(false);
    let previous_encryption_keys =
        map.items("previousEncryptionKeys").iter().filter_map(|f| f.parse_secret(encryption_key)).collect();
    let encryption_key = map.required("encryptionKey").and_then(|f| f.parse_secret(encryption_key));
    let s3 = map.required("s3").and_then(|f| snapshots::bucket(f.map()));
    map.finish();
    Some(Backups { schedule, retention, read_only, encryption_key: encryption_key?, previous_encryption_keys, s3: s3? })
}

fn encryption_key(text: &str) -> Result<[u8; 32], Invalid> {
    let key = values::base64(text).ok().and_then(|bytes| bytes.try_into().ok());
    key.ok_or_else(|| "must be 32 random bytes in base64, as from `head -c 32 /dev/urandom | base64`".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Document;
    use crate::tests::documents;

    const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

    fn with(section: &str) -> Document {
        let patch = format!("cluster: {{storage: {{{section}}}}}");
        Document::read("c", &documents().worker).unwrap().patch("p", &patch).unwrap()
    }

    fn backups_with(key: &str, account: &str) -> Document {
        let s3 = format!("endpoint: 'https://s3.example', bucket: b, accessKey: id-{account}, secretKey: s-{account}");
        with(&format!("backups: {{encryptionKey: '{key}', s3: {{{s3}}}}}"))
    }

    #[test]
    fn storage_is_on_and_backups_have_defaults() {
        let of = |document: Document| crate::parse("c", document.text()).unwrap().cluster.storage;
        assert_eq!(of(with("")), Storage::default());
        let off = Storage {
            enabled: false,
            snapshot_controller: false,
            deleted_volume_retention: Duration::ZERO,
            backups: None,
        };
        assert_eq!(of(with("disabled: true, snapshotController: false, deletedVolumeRetention: 0s")), off);
        let backups = of(backups_with(KEY, "73")).backups.unwrap();
        assert_eq!((&*backups.schedule, backups.retention), ("@daily", Retention::last(7)));
        assert!(!backups.read_only && backups.previous_encryption_keys.is_empty());
        assert_eq!(&backups.encryption_key, b"0123456789abcdef0123456789abcdef");
    }

    #[test]
    fn periods_and_previous_keys_are_read_and_the_keys_are_secret() {
        const OLD: &str = "ODEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
        let fields = "retention: 1, keepHourly: 2, keepDaily: 3, keepWeekly: 4, readOnly: true";
        let patch = format!("cluster: {{storage: {{backups: {{{fields}, previousEncryptionKeys: ['{OLD}']}}}}}}");
        let document = backups_with(KEY, "73").patch("p", &patch).unwrap();
        let backups = crate::parse("c", document.text()).unwrap().cluster.storage.backups.unwrap();
        assert_eq!(backups.retention, Retention { last: 1, hourly: 2, daily: 3, weekly: 4 });
        assert!(backups.read_only && backups.previous_encryption_keys == [*b"8123456789abcdef0123456789abcdef"]);
        assert!(!document.redacted().text.contains(OLD));
        // Machines must agree on these keys too.
        assert!(document.cluster_settings()["cluster.storage.backups.previousEncryptionKeys"].contains(OLD));
    }

    #[test]
    fn mistakes_are_named_without_the_key() {
        for (backups, reason) in [
            ("encryptionKey: c2hvcnQ=", "head -c 32 /dev/urandom"),
            ("encryptionKey: c2hvcnQ=!", "head -c 32 /dev/urandom"),
            ("previousEncryptionKeys: [c2hvcnQ=]", "previousEncryptionKeys[0]: must be 32 random bytes"),
            ("keepDaily: -1", "keepDaily: -1 is not a whole number"),
            ("schedule: daily", "is not a cron schedule"),
            ("retention: 0", "from 1 to"),
            ("retention: 1", "cluster.storage.backups.s3: is required"),
        ] {
            let problems = with(&format!("backups: {{{backups}}}")).check().unwrap_err().to_string();
            assert!(problems.contains(reason) && !problems.contains("c2hvcnQ"), "{backups}: {problems}");
        }
    }

    #[test]
    fn keys_are_secret_and_only_the_access_keys_may_differ() {
        let redacted = backups_with(KEY, "73").redacted().text;
        assert!([KEY, "id-73", "s-73"].iter().all(|secret| !redacted.contains(secret)), "{redacted}");
        let of = |key, account| {
            backups_with(key, account)
                .cluster_settings()
                .into_iter()
                .filter(|(path, _)| path.starts_with("cluster.storage"))
                .collect::<Vec<_>>()
        };
        assert_eq!(of(KEY, "1"), of(KEY, "2"));
        assert_ne!(of(KEY, "1"), of("ODEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=", "1"));
    }
}
