//! Records which images were pulled with which secrets. A pod without the secret must pull again, and with pull policy
//! `Never` it cannot tell that the image is present. The files are compatible with upstream's:
//!
//! ```text
//! image_manager/pulling/sha256-<name digest>   ImagePullIntent
//! image_manager/pulled/sha256-<ID digest>      ImagePulledRecord
//! ```
//!
//! The synchronous methods wait for the disk, or for a lock that is held meanwhile. Call them on a blocking thread.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cri_api::v1;
use daemon::fs::{WriteOptions, remove_if_exists, write_atomic};
use daemon::task;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::Digest as _;
use tokio::sync::OnceCell;

use super::access::{Access, PulledRecord, Secret, VerificationPolicy};
use crate::runtime::{self, Cri};

const PREFIX: &str = "sha256-";
/// Limit on the secrets added to a record by pods that did not pull the image.
const SECRETS_MAX: usize = 100;

/// A failure to find out whether an image is present and who pulled it.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    #[error(transparent)]
    PulledRecord(#[from] io::Error),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Object<T> {
    kind: String,
    api_version: String,
    #[serde(flatten)]
    content: T,
}

#[derive(Serialize, Deserialize)]
struct Intent {
    image: String,
}

#[derive(Debug)]
pub struct PullRecords {
    pulling: PathBuf,
    pulled: PathBuf,
    policy: VerificationPolicy,
    /// In-flight pull counts by image. The lock also guards the files.
    pulls: Mutex<HashMap<String, usize>>,
    adopted: OnceCell<()>,
}

/// An in-flight pull. Dropping it without calling `done` counts as failure.
#[derive(Debug)]
pub struct Pull {
    records: Arc<PullRecords>,
    image: String,
    /// Set while the image is on the node without a record, so that the intent file is kept.
    unrecorded: bool,
    /// Set if an earlier pull has left its intent behind, so that an image that is present may stem from that pull.
    inherited: bool,
}

impl PullRecords {
    pub fn new(root: &Path, policy: VerificationPolicy) -> Self {
        let dir = root.join("image_manager");
        PullRecords {
            pulling: dir.join("pulling"),
            pulled: dir.join("pulled"),
            policy,
            pulls: Mutex::default(),
            adopted: OnceCell::new(),
        }
    }

    /// Converts leftover pull intents whose image did arrive into records that grant no access. Runs once.
    pub async fn recover_intents(self: &Arc<Self>, cri: &Cri) -> Result<(), InspectError> {
        let all = async {
            let pulling = self.pulling.clone();
            for intent in task::blocking(move || list::<Intent>(&pulling)).await {
                let Some(found) = cri.image(&intent.image).await? else { continue };
                let records = Arc::clone(self);
                task::blocking(move || records.replace_intent(&intent.image, found.id)).await?;
            }
            Ok(())
        };
        self.adopted.get_or_try_init(|| all).await.copied()
    }

    /// Replaces the intent to pull `image` with an empty record for its ID, unless that has a record already.
    fn replace_intent(&self, image: &str, id: String) -> io::Result<()> {
        let _guard = self.pulls.lock();
        self.ensure_record(id)?;
        remove(&self.pulling, image)
    }

    /// Writes a record that grants no access, unless the image has a record already. The caller holds the lock.
    fn ensure_record(&self, id: String) -> io::Result<()> {
        let has_record = read::<PulledRecord>(&self.pulled, &id).is_ok_and(|record| record.is_some());
        if has_record { Ok(()) } else { self.save(PulledRecord { image_ref: id, ..PulledRecord::default() }) }
    }

    /// Returns true if the policy opens the image to all pods when an administrator has put it on the node.
    pub fn is_open_if_preloaded(&self, image: &str) -> bool {
        !self.policy.requires_verification(image, false)
    }

    /// Checks whether a pod with these secrets may use the image without contacting the registry.
    pub fn may_use(&self, image: &str, id: &str, secrets: &[Secret]) -> bool {
        let pulls = self.pulls.lock();
        let record = match read::<PulledRecord>(&self.pulled, id) {
            Ok(record) => record.filter(|r| r.image_ref == id),
            Err(error) => {
                tracing::warn!(image, %error, "failed to read the image pull record");
                return !self.policy.requires_verification(image, true);
            }
        };
        let name = tagged(image);
        let begun = || pulls.contains_key(&name) || file(&self.pulling, &name).exists();
        if !self.policy.requires_verification(image, record.is_some() || begun()) {
            return true;
        }
        let Some(mut record) = record else { return false };
        match record.entry(image, secrets) {
            Access::MustPull => false,
            Access::Public => true,
            Access::ViaSecret(secret) => {
                let known: usize = record.credential_mapping.values().map(|c| c.kubernetes_secrets.len()).sum();
                if known < SECRETS_MAX
                    && record.note(image, Some(secret))
                    && let Err(error) = self.save(record)
                {
                    tracing::warn!(image, %error, "failed to write the image pull record");
                }
                true
            }
        }
    }

    /// Writes the pull intent.
    ///
    /// # Errors
    /// The pull must not proceed: without an intent the image would look preloaded and be open to all pods.
    pub fn begin(self: &Arc<Self>, image: &str) -> io::Result<Pull> {
        let image = tagged(image);
        let mut pulls = self.pulls.lock();
        let inherited = !pulls.contains_key(&image) && file(&self.pulling, &image).exists();
        write(&self.pulling, &image, "ImagePullIntent", Intent { image: image.clone() })?;
        *pulls.entry(image.clone()).or_default() += 1;
        Ok(Pull { records: Arc::clone(self), image, unrecorded: false, inherited })
    }

    /// Removes the records of deleted images, except those updated since `start`.
    pub fn prune(&self, present: &BTreeSet<String>, start: jiff::Timestamp) {
        let _guard = self.pulls.lock();
        let old = |r: &PulledRecord| r.last_updated_time.parse::<jiff::Timestamp>().is_ok_and(|t| t < start);
        for record in list::<PulledRecord>(&self.pulled).iter().filter(|r| !present.contains(&r.image_ref) && old(r)) {
            if let Err(error) = remove(&self.pulled, &record.image_ref) {
                tracing::warn!(image = record.image_ref, %error, "failed to prune the image pull record");
            }
        }
    }

    fn save(&self, mut record: PulledRecord) -> io::Result<()> {
        record.last_updated_time = apimachinery::time::now_rfc3339();
        let id = record.image_ref.clone();
        write(&self.pulled, &id, "ImagePulledRecord", record)
    }
}

impl Pull {
    /// Notes that the image is on the node. From now on the intent stays until [`Pull::done`] has written the record.
    pub fn arrived(&mut self) {
        self.unrecorded = true;
    }

    /// Returns true if this pull or an earlier one is known to have left the image on the node without a record.
    pub fn may_be_unrecorded(&self) -> bool {
        self.unrecorded || self.inherited
    }

    /// Ends a pull that has failed or was cancelled. `before` and `after` are the images that the name had at its start
    /// and has now. If the pull has stored an image all the same, that image gets a record that grants no access.
    pub fn failed(mut self, before: Option<&v1::Image>, after: Option<v1::Image>) {
        let is_preloaded = |after: &v1::Image| match before.filter(|_| !self.inherited) {
            Some(before) => before.id == after.id,
            // A pull pins no new name, so an administrator has imported this image meanwhile.
            None => after.pinned,
        };
        let pulled = after.filter(|after| !is_preloaded(after));
        let _guard = self.records.pulls.lock();
        let saved = pulled.map_or(Ok(()), |image| self.records.ensure_record(image.id));
        if let Err(error) = &saved {
            tracing::error!(image = self.image, %error, "failed to write the image pull record");
        }
        self.unrecorded = saved.is_err();
    }

    /// Records a successful pull and the secret it used, if any.
    pub fn done(mut self, id: &str, secret: Option<&Secret>) {
        self.unrecorded = false;
        let _guard = self.records.pulls.lock();
        let known = read::<PulledRecord>(&self.records.pulled, id).ok().flatten().filter(|r| r.image_ref == id);
        let mut record = known.unwrap_or_else(|| PulledRecord { image_ref: id.to_owned(), ..PulledRecord::default() });
        if record.note(&self.image, secret)
            && let Err(error) = self.records.save(record)
        {
            tracing::error!(image = self.image, %error, "failed to write the image pull record");
            self.unrecorded = true;
        }
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        let records = Arc::clone(&self.records);
        let image = std::mem::take(&mut self.image);
        let unrecorded = self.unrecorded;
        let end_pull = move || {
            let mut pulls = records.pulls.lock();
            let left = pulls.get(&image).map_or(0, |count| count.saturating_sub(1));
            if left > 0 {
                pulls.insert(image, left);
                return;
            }
            pulls.remove(&image);
            if !unrecorded && let Err(error) = remove(&records.pulling, &image) {
                tracing::warn!(image, %error, "failed to remove the image pull intent");
            }
        };
        // A failed or cancelled pull is dropped on an async worker, which must not wait for the lock.
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(end_pull)),
            Err(_) => end_pull(),
        }
    }
}

/// Appends `:latest` if there is no tag or digest.
fn tagged(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or_default();
    if last.contains([':', '@']) { image.to_owned() } else { format!("{image}:latest") }
}

fn file(dir: &Path, key: &str) -> PathBuf {
    let digest = sha2::Sha256::digest(key);
    dir.join(format!("{PREFIX}{}", hex::encode(digest)))
}

fn read<T: DeserializeOwned>(dir: &Path, key: &str) -> io::Result<Option<T>> {
    match fs::read(file(dir, key)) {
        Ok(text) => Ok(Some(serde_json::from_slice::<Object<T>>(&text)?.content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn list<T: DeserializeOwned>(dir: &Path) -> Vec<T> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    let whole = entries.filter(|path| path.extension().is_none());
    whole.filter_map(|path| Some(serde_json::from_slice::<Object<T>>(&fs::read(path).ok()?).ok()?.content)).collect()
}

/// Waits for the disk: an image without its record would count as preloaded, which any pod may use.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn write(dir: &Path, key: &str, kind: &str, content: impl Serialize) -> io::Result<()> {
    let object = Object { kind: kind.to_owned(), api_version: "kubelet.config.k8s.io/v1beta1".to_owned(), content };
    write_atomic(&file(dir, key), &serde_json::to_vec(&object)?, WriteOptions::PRIVATE.directory_mode(0o700).durable())
}

fn remove(dir: &Path, key: &str) -> io::Result<()> {
    remove_if_exists(&file(dir, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(name: &str) -> (PathBuf, Arc<PullRecords>) {
        let root = std::env::temp_dir().join(format!("kubelet-records-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&root);
        (root.clone(), Arc::new(PullRecords::new(&root, VerificationPolicy::Pulled)))
    }

    fn secret(name: &str) -> Secret {
        Secret { uid: name.into(), namespace: "n".into(), name: name.into(), credential_hash: name.into() }
    }

    #[test]
    fn a_pulled_image_requires_its_credentials() {
        let (root, records) = records("use");
        let own = [secret("own")];
        let other = [secret("other")];
        assert!(records.may_use("host.io/a", "id", &[]), "preloaded images need no credentials");
        let pull = records.begin("host.io/a").unwrap();
        assert!(!records.may_use("host.io/a", "id", &other), "these credentials are not verified yet");
        let second = records.begin("host.io/a").unwrap();
        pull.done("id", Some(&own[0]));
        drop(second);
        assert_eq!(list::<Intent>(&records.pulling).len(), 0);
        assert!(records.may_use("host.io/a:v1", "id", &own) && !records.may_use("host.io/a:v1", "id", &other));
        let again = PullRecords::new(&root, VerificationPolicy::Pulled);
        assert!(again.may_use("host.io/a", "id", &own) && !again.may_use("host.io/a", "id", &[]), "after a restart");
        records.begin("host.io/a").unwrap().done("id", None);
        assert!(records.may_use("host.io/a", "id", &[]), "the registry is open");
        records.prune(&BTreeSet::new(), jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(list::<PulledRecord>(&records.pulled).len(), 1, "records newer than the image list are kept");
        records.prune(&BTreeSet::new(), jiff::Timestamp::MAX);
        assert_eq!(list::<PulledRecord>(&records.pulled).len(), 0);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn files_of_upstreams_kubelet_are_read() {
        let (root, records) = records("upstream");
        fs::create_dir_all(&records.pulled).unwrap();
        let text = r#"{"kind":"ImagePulledRecord","apiVersion":"kubelet.config.k8s.io/v1alpha1","lastUpdatedTime":"2025-10-21T12:26:40Z","imageRef":"id","credentialMapping":{"docker.io/library/a":{"kubernetesSecrets":null,"nodePodsAccessible":true}}}"#;
        let path = file(&records.pulled, "id");
        let name = path.file_name().unwrap().to_str().unwrap();
        assert_eq!(name, "sha256-a56145270ce6b3bebd1dd012b73948677dd618d496488bc608a3cb43ce3547dd");
        fs::write(&path, text).unwrap();
        assert!(records.may_use("a:v1", "id", &[]) && !records.may_use("b:v1", "id", &[]));
        fs::write(&path, "{").unwrap();
        assert!(!records.may_use("a:v1", "id", &[]), "an unreadable record forces a pull");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn an_image_whose_pull_is_cancelled_after_its_arrival_does_not_count_as_preloaded() {
        let (root, records) = records("cancelled");
        let mut pull = records.begin("private:v1").unwrap();
        pull.arrived();
        drop(pull);
        assert!(!records.may_use("private:v1", "sha256:1", &[]));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn only_an_image_that_a_failed_pull_has_stored_stops_counting_as_preloaded() {
        let image = |id: &str, pinned| Some(v1::Image { id: id.into(), pinned, ..v1::Image::default() });
        for (case, is_intent_left, before, after, is_open) in [
            ("stored", false, None, image("id", false), false),
            ("replaced", false, image("old", true), image("id", true), false),
            ("stored by an earlier pull", true, image("id", false), image("id", false), false),
            ("preloaded", false, image("id", false), image("id", false), true),
            ("imported meanwhile", false, None, image("id", true), true),
            ("imported later", true, None, None, true),
        ] {
            let (root, records) = records("failed");
            if is_intent_left {
                records.begin("a:v1").unwrap().arrived();
            }
            records.begin("a:v1").unwrap().failed(before.as_ref(), after);
            assert_eq!(records.may_use("a:v1", "id", &[]), is_open, "{case}");
            fs::remove_dir_all(root).unwrap();
        }
    }
}
