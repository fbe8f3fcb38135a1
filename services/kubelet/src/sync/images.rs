//! Ensures that an image is present, honoring the pull policy and backing off after failed pulls.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cri_api::{logins, peer_pulls, v1};
use daemon::task::{self, BlockingQueue};
use tonic::Code;

use crate::backoff::now;
use crate::image_reference;
use crate::images::ImageManager;
use crate::images::access::Secret;
use crate::images::keyring::{self, Credential};
use crate::images::records::{InspectError, Pull};
use crate::objects::Kind;
use crate::pod::Pod;
use crate::runtime::Error;
use crate::shared::Shared;
use crate::status::compute::Waiting;
use crate::sync::security::ImageUser;

/// Reads and writes of the image pull records. On a slow disk, pods wait here and not in blocking threads.
static RECORDS: BlockingQueue = BlockingQueue::new();
/// For how long after the cancellation of a pull its image may still appear in the runtime.
const CANCEL_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct LocalImage {
    /// The runtime's image ID.
    pub id: String,
    pub user: ImageUser,
}

#[derive(Clone, Debug)]
pub struct ImageUnavailable {
    pub waiting: Waiting,
    /// Retry delay in nanoseconds.
    pub retry_in: Option<i64>,
}

/// Defaults an empty pull policy: `Always` for `latest`, otherwise `IfNotPresent`.
pub fn effective_policy<'a>(image: &str, policy: &'a str) -> &'a str {
    if !policy.is_empty() {
        return policy;
    }
    let name = image.rsplit('/').next().unwrap_or_default();
    if name.contains('@') {
        return "IfNotPresent";
    }
    match name.split_once(':') {
        None | Some((_, "latest")) => "Always",
        Some(_) => "IfNotPresent",
    }
}

/// The object that pull events refer to.
#[derive(Clone, Copy, Debug)]
pub struct EventTarget<'a> {
    pub pod: &'a Pod,
    /// `None` for an image volume.
    pub container: Option<&'a str>,
}

impl EventTarget<'_> {
    fn event(self, shared: &Arc<Shared>, warning: bool, reason: &str, message: impl Into<String>) {
        match self.container {
            Some(name) => shared.container_event(self.pod, name, warning, reason, message),
            None => shared.event(self.pod, warning, reason, message),
        }
    }
}

/// Holds the intent of a pull. If the pull fails or is cancelled, the intent stays until the runtime has been asked
/// whether the image has arrived all the same, since an image without a record is open to all pods.
struct PullGuard {
    shared: Arc<Shared>,
    image: String,
    /// The image that had the name before the pull.
    before: Option<v1::Image>,
    intent: Option<Pull>,
    /// Unlike the runtime, machined has more work to do between storing an image and answering.
    uses_peers: bool,
    /// The time to wait before the runtime is asked.
    delay: Duration,
}

impl Drop for PullGuard {
    fn drop(&mut self) {
        let Some(mut intent) = self.intent.take() else { return };
        if !self.uses_peers && !intent.may_be_unrecorded() {
            return;
        }
        // The intent must stay if the runtime does not answer, or if the kubelet stops first.
        intent.arrived();
        let (shared, image) = (Arc::clone(&self.shared), std::mem::take(&mut self.image));
        let (before, delay) = (self.before.take(), self.delay);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(task::isolated(async move {
            tokio::time::sleep(delay).await;
            if let Ok(after) = shared.cri.image(&image).await {
                RECORDS.run(move || intent.failed(before.as_ref(), after)).await;
            }
        }));
    }
}

/// Finds or pulls the image of a container or volume. The error carries the container's waiting state.
pub async fn ensure(
    shared: &Arc<Shared>,
    target: EventTarget<'_>,
    image: &str,
    policy: &str,
    sandbox: &v1::PodSandboxConfig,
) -> Result<LocalImage, ImageUnavailable> {
    let unseen = |reason: &str, message: String| {
        target.event(shared, true, "InspectFailed", message.clone());
        unavailable(reason, message, None)
    };
    image_reference::check(image).map_err(|e| {
        let message = format!("Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: {e}");
        unseen("InvalidImageName", message)
    })?;
    let policy = effective_policy(image, policy);
    let records = &shared.images.records;
    let uninspected = |e: InspectError| unseen("ImageInspectError", format!("Failed to inspect image {image:?}: {e}"));
    records.recover_intents(&shared.cri).await.map_err(uninspected)?;
    let found = shared.cri.image(image).await.map_err(|e| uninspected(e.into()))?;
    let credentials = credentials(shared, target.pod, image);
    let secrets: Vec<Secret> = credentials.iter().filter_map(|c| c.secret.clone()).collect();
    // Only imported and shipped images are pinned. They remain preloaded if a pod pulls the same image by some name.
    let is_imported = found.as_ref().is_some_and(|found| found.pinned) && records.is_open_if_preloaded(image);
    if let Some(found) = &found
        && policy != "Always"
        && (is_imported || may_use(shared, image, found.id.clone(), secrets).await)
    {
        let text = format!("Container image {image:?} already present on machine and can be accessed by the pod");
        target.event(shared, false, "Pulled", text);
        return Ok(local_image(found.clone()));
    }
    if policy == "Never" {
        // Do not reveal that the image is present to a pod that may not use it.
        let message = format!("Container image {image:?} is not present with pull policy of Never");
        target.event(shared, true, "ErrImageNeverPull", message.clone());
        return Err(unavailable("ErrImageNeverPull", message, None));
    }
    let (records, name) = (Arc::clone(records), image.to_owned());
    let intent = RECORDS.run(move || records.begin(&name)).await.map_err(|e| {
        let message = format!("Failed to record image pull intent for container image {image:?}: {e}");
        unavailable("ErrImagePull", message, None)
    })?;
    let mut guard = PullGuard {
        shared: Arc::clone(shared),
        image: image.to_owned(),
        before: found,
        intent: Some(intent),
        uses_peers: Path::new(peer_pulls::SOCKET).exists(),
        delay: CANCEL_DELAY,
    };
    let outcome = pull(shared, target, image, policy, credentials, sandbox).await;
    guard.delay = Duration::ZERO;
    let (took, secret) = outcome?;
    // The pod may be deleted while the record waits for its turn.
    guard.intent.iter_mut().for_each(Pull::arrived);
    match shared.cri.image(image).await {
        Ok(Some(found)) => {
            let id = found.id.clone();
            if let Some(intent) = guard.intent.take() {
                RECORDS.run(move || intent.done(&id, secret.as_ref())).await;
            }
            target.event(shared, false, "Pulled", pulled_message(image, took, found.size));
            Ok(local_image(found))
        }
        Ok(None) => Err(unavailable("ErrImagePull", format!("image {image:?} is not there after its pull"), None)),
        Err(error) => Err(unavailable("ImageInspectError", error.to_string(), None)),
    }
}

/// Checks whether a pod with these secrets may use an image that is present, without contacting the registry.
async fn may_use(shared: &Shared, image: &str, id: String, secrets: Vec<Secret>) -> bool {
    let records = Arc::clone(&shared.images.records);
    let image = image.to_owned();
    RECORDS.run(move || records.may_use(&image, &id, &secrets)).await
}

/// Pull duration excluding and including time spent queued.
type PullTimes = (Duration, Duration);

fn pulled_message(image: &str, (alone, all): PullTimes, size: u64) -> String {
    let text = |time: Duration| {
        let whole = Duration::from_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        apimachinery::duration::to_text(whole)
    };
    let alone = text(alone);
    let all = text(all);
    format!("Successfully pulled image {image:?} in {alone} ({all} including waiting). Image size: {size} bytes.")
}

/// Pulls the image unless in back-off. Also returns the secret that was used, if any.
async fn pull(
    shared: &Arc<Shared>,
    target: EventTarget<'_>,
    image: &str,
    policy: &str,
    credentials: Vec<Credential>,
    sandbox: &v1::PodSandboxConfig,
) -> Result<(PullTimes, Option<Secret>), ImageUnavailable> {
    let key = format!("{}_{image}", target.pod.metadata.uid);
    let images = &shared.images;
    let started = now();
    let failed = last_failure(images, &key, started);
    let pause = images.backoffs.lock().remaining(&key, failed, started);
    if let Some((left, _)) = pause {
        let message = format!("Back-off pulling image {image:?}");
        target.event(shared, false, "BackOff", message.clone());
        return Err(unavailable("ImagePullBackOff", message, Some(left)));
    }
    target.event(shared, false, "Pulling", format!("Pulling image {image:?}"));
    let waiting = Instant::now();
    // The semaphore is never closed, so this cannot fail.
    let _slot = images.slots.acquire().await.ok();
    let clock = Instant::now();
    match pull_with_any(shared, image, policy, credentials, sandbox).await {
        Ok(secret) => {
            images.backoffs.lock().reset(&key);
            Ok(((clock.elapsed(), waiting.elapsed()), secret))
        }
        Err(error) => {
            report_missing_secrets(shared, target.pod);
            let error = error.brief();
            let failed = now();
            images.backoffs.lock().next(&key, failed, failed);
            let message = format!("failed to pull image {image:?}: {error}");
            target.event(shared, true, "Failed", format!("Failed to pull image {image:?}: {error}"));
            let left = images.backoffs.lock().remaining(&key, failed, failed).map(|(left, _)| left);
            Err(unavailable("ErrImagePull", message, left))
        }
    }
}

fn pull_secret_names(pod: &Pod) -> impl Iterator<Item = &str> {
    // Charts leave an empty name where no Secret is configured.
    pod.spec.image_pull_secrets.iter().map(|reference| reference.name.as_str()).filter(|name| !name.is_empty())
}

/// Names the likely cause of a failed pull. Missing Secrets are no news while images come without them.
fn report_missing_secrets(shared: &Shared, pod: &Pod) {
    let is_missing = |name: &&str| shared.objects.get(Kind::Secret, &pod.metadata.namespace, name).is_none();
    let missing = pull_secret_names(pod).filter(is_missing).collect::<Vec<_>>().join(", ");
    if !missing.is_empty() {
        let message = format!(
            "Unable to retrieve some image pull secrets ({missing}); attempting to pull the image may not succeed."
        );
        shared.event(pod, true, "FailedToRetrieveImagePullSecret", message);
    }
}

/// Looks up credentials for the image and reports unusable ones.
fn credentials(shared: &Arc<Shared>, pod: &Pod, image: &str) -> Vec<Credential> {
    let get = |name| shared.objects.get(Kind::Secret, &pod.metadata.namespace, name);
    let secrets: Vec<_> = pull_secret_names(pod).filter_map(get).collect();
    let found = keyring::lookup(image, &secrets, &shared.root);
    for (source, error) in found.problems {
        shared.event(
            pod,
            true,
            "InvalidImagePullSecret",
            format!("Unable to use {source} for image {image:?}: {error}"),
        );
    }
    found.credentials
}

/// Tries each credential in turn, and at last those of the machine configuration, or none.
/// The error is that of the first, most specific attempt.
async fn pull_with_any(
    shared: &Arc<Shared>,
    image: &str,
    policy: &str,
    credentials: Vec<Credential>,
    sandbox: &v1::PodSandboxConfig,
) -> Result<Option<Secret>, Error> {
    let failure = |message: String| Error { code: Code::Unknown, message };
    let machine = logins::attempts(Path::new(logins::FILE), image);
    let machine = machine.map_err(|error| failure(format!("{}: {error}", logins::FILE)))?;
    let own = credentials.into_iter().map(|Credential { auth, secret, .. }| (Some(auth), secret));
    let (auths, secrets): (Vec<_>, Vec<_>) = own.chain(machine.into_iter().map(|auth| (auth, None))).unzip();
    let annotations = sandbox.annotations.clone();
    let spec = v1::ImageSpec { image: image_reference::with_default_tag(image), annotations, ..Default::default() };
    let attempt =
        |auth| v1::PullImageRequest { image: Some(spec.clone()), auth, sandbox_config: Some(sandbox.clone()) };
    let position = shared.cri.pull(auths.into_iter().map(attempt).collect(), policy != "Always").await?;
    secrets.into_iter().nth(position).ok_or_else(|| failure("the pull has used unknown credentials".to_owned()))
}

/// The runtime does not record pull failures, so the back-off counts from its last update.
fn last_failure(images: &ImageManager, key: &str, now: i64) -> i64 {
    images.backoffs.lock().updated(key).unwrap_or(now)
}

fn local_image(image: v1::Image) -> LocalImage {
    LocalImage { id: image.id, user: ImageUser { uid: image.uid.map(|v| v.value), name: image.username } }
}

fn unavailable(reason: &str, message: String, retry_in: Option<i64>) -> ImageUnavailable {
    ImageUnavailable { waiting: Waiting { reason: reason.to_owned(), message }, retry_in }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pulled_event_matches_upstream() {
        let took = (Duration::from_micros(1_661_900), Duration::from_secs(2));
        assert_eq!(
            pulled_message("nginx", took, 7),
            r#"Successfully pulled image "nginx" in 1.661s (2s including waiting). Image size: 7 bytes."#
        );
    }

    #[test]
    fn the_tag_decides_the_default_policy() {
        for (image, policy) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("nginx:1.27", "IfNotPresent"),
            ("host:5000/nginx", "Always"),
            ("nginx@sha256:00", "IfNotPresent"),
        ] {
            assert_eq!(effective_policy(image, ""), policy, "{image}");
        }
        assert_eq!(effective_policy("nginx", "Never"), "Never");
    }
}
