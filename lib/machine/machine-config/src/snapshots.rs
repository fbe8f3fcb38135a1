//! The section `cluster.snapshots`: scheduled snapshots of the store.

use std::net::IpAddr;

use apimachinery::cron::{self, Schedule};
use config_backup::PublicKey;
use storage_api::Bucket;

use crate::reader::{Field, Map};
use crate::settings::HostPort;
use crate::values::{self, Invalid};
use crate::volumes::Volume;

const SCHEDULE: &str = "@every 6h";
const DIRECTORY: &str = "/var/backups/store";
const RETENTION: u32 = 10;
const REGION: &str = "us-east-1";

/// A schedule with at least one destination.
#[derive(Debug, Clone, PartialEq)]
pub struct Snapshots {
    pub schedule: Schedule,
    /// The number of snapshots to keep in each destination; at least one.
    pub retention: u32,
    pub directory: Option<String>,
    pub s3: Option<Bucket>,
    /// The [`PublicKey`] to which the machines' configurations are encrypted in the bucket. It is a secret, because
    /// whoever knows it can forge such a backup.
    pub recovery_key: Option<String>,
}

impl Eq for Snapshots {}

/// Returns the settings of a configuration without the section.
fn by_default() -> Option<Snapshots> {
    let schedule = schedule(SCHEDULE).ok()?;
    let directory = Some(DIRECTORY.to_owned());
    Some(Snapshots { schedule, retention: RETENTION, directory, s3: None, recovery_key: None })
}

/// Reads the section from `cluster`. Checks the directory against the machine's `volumes`, if they are given.
pub(crate) fn read(cluster: &Map<'_>, volumes: Option<&[Volume]>, is_control_plane: bool) -> Option<Snapshots> {
    let Some(field) = cluster.optional("snapshots") else { return by_default() };
    let map = field.map();
    let default = by_default()?;
    let is_disabled = map.optional("disabled").and_then(|f| f.boolean()).unwrap_or(false);
    let schedule = map.optional("schedule").and_then(|f| f.parse(schedule)).unwrap_or(default.schedule);
    let retention = map.optional("retention").and_then(|f| f.number(1, 10_000)).unwrap_or(default.retention);
    let local = map.optional("directory").and_then(|f| f.parse(|text| directory(text, volumes)));
    let s3_field = map.optional("s3");
    let s3 = s3_field.as_ref().and_then(|f| bucket(f.map()));
    let recovery_key = map.optional("recoveryKey").and_then(|f| recovery_key(&f, is_control_plane, s3_field.is_some()));
    map.finish();
    let directory = local.or(default.directory.filter(|_| s3.is_none()));
    (!is_disabled).then_some(Snapshots { schedule, retention, directory, s3, recovery_key })
}

fn recovery_key(field: &Field<'_>, is_control_plane: bool, has_bucket: bool) -> Option<String> {
    field.parse_secret(|text| {
        if !is_control_plane {
            return Err("must not be set on a worker, which could forge backups with it: remove it".into());
        }
        if !has_bucket {
            return Err("needs cluster.snapshots.s3, the bucket in which the configurations are kept".into());
        }
        match text.parse::<PublicKey>() {
            Ok(key) => Ok(key.to_string()),
            Err(error) => Err(format!("{error}: use the patch from cortenctl gen recovery-file").into()),
        }
    })
}

pub(crate) fn schedule(text: &str) -> Result<Schedule, Invalid> {
    let schedule = cron::parse(text).map_err(|error| format!("is not a cron schedule: {error}"))?;
    // The five years that are searched from 1970 include a leap year.
    if schedule.next(Default::default()).is_none() { Err("never occurs".into()) } else { Ok(schedule) }
}

/// The system owns the rest of /var, and without its volume a directory in /var/mnt would be on the store's own disk.
fn directory(text: &str, volumes: Option<&[Volume]>) -> Result<String, Invalid> {
    let path = folders(text)?;
    match path.split('/').collect::<Vec<_>>()[..] {
        _ if !text.starts_with('/') => Err("is not an absolute path".into()),
        ["var", "mnt", name, ..] if volumes.is_some_and(|all| all.iter().all(|volume| volume.name != name)) => {
            Err(format!("needs a volume named {name} in machine.volumes").into())
        }
        ["var", "mnt", _, ..] | ["var", "backups", ..] => Ok(format!("/{path}")),
        _ => Err("is neither in /var/backups nor on a user volume in /var/mnt".into()),
    }
}

/// Validates a path and returns it without slashes at its ends.
fn folders(text: &str) -> Result<String, Invalid> {
    let path = text.trim_matches('/');
    let is_plain = |name: &str| {
        !matches!(name, "" | "." | "..") && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
    };
    if path.split('/').all(is_plain) {
        return Ok(path.to_owned());
    }
    Err("is not a path of names with letters, digits, dots, dashes and underscores".into())
}

pub(crate) fn bucket(map: Map<'_>) -> Option<Bucket> {
    let endpoint = map.required("endpoint").and_then(|f| f.parse_secret(endpoint));
    let region = map.optional("region").and_then(|f| f.parse(word)).unwrap_or_else(|| REGION.to_owned());
    let name = map.required("bucket").and_then(|f| f.parse(values::dns_name));
    let prefix = map.optional("prefix").and_then(|f| f.parse(folders)).map(|path| path + "/").unwrap_or_default();
    let access_key = map.required("accessKey").and_then(|f| f.parse_secret(word));
    let secret_key = map.required("secretKey").and_then(|f| f.parse_secret(|text| Ok(text.to_owned())));
    let ca = map.optional("ca").and_then(|f| f.parse_secret(values::certificate));
    let path_style = map.optional("pathStyle").and_then(|f| f.boolean());
    map.finish();
    let (uses_tls, authority, host) = endpoint?;
    let path_style = path_style.unwrap_or_else(|| host.parse::<IpAddr>().is_ok());
    let name = name?;
    let access_key = access_key?;
    let secret_key = secret_key?;
    Some(Bucket { uses_tls, authority, region, name, prefix, access_key, secret_key, ca, path_style })
}

/// Returns true for HTTPS, the authority, and the host alone.
fn endpoint(url: &str) -> Result<(bool, String, String), Invalid> {
    let form = "is not of the form https://host[:port] or http://host[:port]";
    let (scheme, rest) = url.split_once("://").filter(|(scheme, _)| ["https", "http"].contains(scheme)).ok_or(form)?;
    let authority = rest.trim_end_matches('/');
    let server = HostPort::parse(authority, Some(443)).ok_or(form)?;
    Ok((scheme == "https", authority.to_owned(), server.host))
}

/// Validates a part of the credential scope in the `Authorization` header.
fn word(text: &str) -> Result<String, Invalid> {
    let is_valid = text.bytes().all(|b| b.is_ascii_graphic() && b != b',');
    if is_valid { Ok(text.to_owned()) } else { Err("must be printable ASCII without spaces or commas".into()) }
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use crate::tests::documents;

    fn with(section: &str) -> Document {
        let patch = format!("cluster: {{snapshots: {{{section}}}}}");
        Document::read("c", &documents().controlplane).unwrap().patch("p", &patch).unwrap()
    }

    #[test]
    fn snapshots_are_taken_unless_they_are_disabled() {
        let of = |text: &str| crate::parse("c", text).unwrap().cluster.snapshots;
        let absent = of(&documents().controlplane).unwrap();
        assert_eq!(absent.directory.as_deref(), Some("/var/backups/store"));
        assert_eq!(of(with("retention: 10").text()), Some(absent));
        assert_eq!(of(with("disabled: true").text()), None);
    }

    #[test]
    fn mistakes_are_named() {
        for (section, reason) in [
            ("schedule: '0 0 30 2 *', directory: /var/backups", "never occurs"),
            ("schedule: daily, directory: /var/backups", "expected exactly 5 fields"),
            ("schedule: '@daily', directory: /var/backups, retention: 0", "from 1 to"),
            ("schedule: '@daily', directory: /var/lib/store", "neither in /var/backups"),
            ("schedule: '@daily', directory: /var/backups/../lib", "is not a path"),
            ("schedule: '@daily', directory: /var/mnt/safe/store", "needs a volume named safe"),
            ("schedule: '@daily', s3: {endpoint: 'https://s3.example/bucket'}", "is not of the form"),
        ] {
            let problems = with(section).check().unwrap_err().to_string();
            assert!(problems.contains(reason), "{section}: {problems}");
        }
    }

    #[test]
    fn the_recovery_key_is_a_secret_of_control_planes_with_a_bucket() {
        let private = config_backup::PrivateKey::generate();
        let (key, private) = (private.public_key().to_string(), private.expose());
        let s3 = "s3: {endpoint: 'https://s3.example', bucket: b, accessKey: a, secretKey: s}";
        let valid = with(&format!("recoveryKey: {key}, {s3}"));
        assert_eq!(
            crate::parse("c", valid.text()).unwrap().cluster.snapshots.unwrap().recovery_key.as_ref(),
            Some(&key)
        );
        assert!(!valid.redacted().text.contains(&key));
        assert!(crate::is_for_control_planes("cluster.snapshots.recoveryKey"));

        let patch = format!("cluster: {{snapshots: {{recoveryKey: {key}, {s3}}}}}");
        let worker = Document::read("w", &documents().worker).unwrap().patch("p", &patch).unwrap();
        for (document, reason) in [
            (worker, "must not be set on a worker"),
            (with(&format!("recoveryKey: {key}")), "needs cluster.snapshots.s3"),
            (with(&format!("recoveryKey: {private}, {s3}")), "begins with age1"),
        ] {
            let problems = crate::parse("c", document.text()).unwrap_err().to_string();
            assert!(
                problems.contains(reason) && !problems.contains(&key) && !problems.contains(&private),
                "{problems}"
            );
        }
    }

    #[test]
    fn a_bucket_has_defaults_and_secret_credentials() {
        for (endpoint, path_style) in [("https://s3.example/", false), ("http://192.0.2.9:9000", true)] {
            let s3 = format!("endpoint: '{endpoint}', bucket: b, prefix: /a/b, accessKey: id-73, secretKey: key-73");
            let document = with(&format!("schedule: '@every 1h', s3: {{{s3}}}"));
            let bucket = crate::parse("c", document.text()).unwrap().cluster.snapshots.unwrap().s3.unwrap();
            assert_eq!((&*bucket.region, &*bucket.prefix, bucket.path_style), ("us-east-1", "a/b/", path_style));
            let redacted = document.redacted().text;
            assert!(!redacted.contains("id-73") && !redacted.contains("key-73"), "{redacted}");
        }
    }
}
