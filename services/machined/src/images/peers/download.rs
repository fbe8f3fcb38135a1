//! Downloads a blob or an image from the nodes that hold it.
//!
//! The data goes to a temporary file and is verified before containerd sees any of it, because containerd fails the
//! whole pull if a host sends wrong bytes.

use std::fs::File;
use std::io::Seek as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::task;
use futures_util::{StreamExt as _, stream};
use machine_api::v1::{ImagePeer, PeerLocateRequest, PeerReadRequest};
use rand::seq::SliceRandom as _;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use super::inventory::blob_key;
use super::trackers;
use crate::config::eviction::keep_free;
use crate::host::blocking;
use crate::identity::discovery;
use crate::images::{self, ImportError, content};
use crate::machine::Machine;
use crate::machine::peers::Suspect;

/// The timeout for a connection, including the TLS handshake, which a frozen machine never completes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for each further message of a holder.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The bytes per second that a holder must send on average, after a start of [`STALL_TIMEOUT`].
const MIN_RATE: u64 = 256 << 10;
/// The time for one holder, so that it cannot use up the time for a whole image.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);
/// For how long holders that are busy are asked again.
const BUSY_TIMEOUT: Duration = Duration::from_secs(15);
/// The time for all attempts at a blob. containerd cancels a pull that has received nothing for five minutes.
const BLOB_TIMEOUT: Duration = Duration::from_secs(240);
/// For how long a holder or a blob is skipped after a failure.
const AVOID_FOR: Duration = Duration::from_secs(60);
/// The delay before holders that were busy are asked again.
const BUSY_RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// Bounds the temporary files, and the blocking threads that write and hash them.
static DOWNLOADS: Semaphore = Semaphore::const_new(6);
/// The bytes that all downloads in progress have received.
static RECEIVED: AtomicU64 = AtomicU64::new(0);

/// One download's part of a `total` of bytes, which it gives back when it is dropped.
struct Claim<'a> {
    total: &'a AtomicU64,
    own: u64,
}

impl Claim<'_> {
    /// Adds bytes to the claim, and returns the new total.
    fn add(&mut self, bytes: u64) -> u64 {
        self.own += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed) + bytes
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.own, Ordering::Relaxed);
    }
}

/// Lists the nodes from which a blob is worth downloading.
pub(crate) async fn locate(machine: &Machine, repository: &str, digest: &str) -> Vec<ImagePeer> {
    let blob = blob_key(repository, digest);
    if machine.peers.is_avoided(&Suspect::Blob(blob)) {
        return Vec::new();
    }
    let found =
        trackers::call(machine, |mut client| async move { client.peer_locate(PeerLocateRequest { blob }).await });
    let mut holders = found.await.unwrap_or_default().holders;
    holders.retain(|holder| !machine.peers.is_avoided(&Suspect::Holder(holder.name.clone())));
    holders
}

/// Returns a file with the verified blob. After a failure, [`locate`] finds no holders of the blob for a while, so that
/// containerd's next attempt goes to the registry.
pub(crate) async fn download_blob(
    machine: &Machine,
    holders: Vec<ImagePeer>,
    repository: &str,
    digest: &str,
) -> Result<File, ImportError> {
    let verify = |file: Arc<File>| {
        let digest = digest.to_owned();
        task::blocking(move || -> Result<File, ImportError> {
            let mut file = file.try_clone()?;
            file.rewind()?;
            content::verify(&mut file, &digest)?;
            file.rewind()?;
            Ok(file)
        })
    };
    let request = PeerReadRequest { repository: repository.to_owned(), digest: digest.to_owned(), is_image: false };
    let outcome = download(machine, holders, &request, BLOB_TIMEOUT, verify).await;
    if outcome.is_err() {
        machine.peers.avoid(Suspect::Blob(blob_key(repository, digest)), AVOID_FOR);
    }
    outcome
}

/// Tries the holders until `verify` accepts what one of them has sent, or the time `limit` is over.
pub(super) async fn download<T, F: Future<Output = Result<T, ImportError>>>(
    machine: &Machine,
    mut holders: Vec<ImagePeer>,
    request: &PeerReadRequest,
    limit: Duration,
    verify: impl Fn(Arc<File>) -> F,
) -> Result<T, ImportError> {
    let deadline = Instant::now() + limit;
    let mut backoff = BUSY_RETRY;
    // The time spent on waiting for busy holders.
    let mut waited = Duration::ZERO;
    let mut last_error = failed(Status::not_found("no other node holds it"));
    holders.shuffle(&mut rand::rng());
    while !holders.is_empty() {
        for holder in std::mem::take(&mut holders) {
            let _permit = timeout_at(deadline, DOWNLOADS.acquire()).await.map_err(|_| timed_out())?;
            let attempt = async {
                let mut claim = Claim { total: &RECEIVED, own: 0 };
                verify(receive(machine, &holder, request, &mut claim).await?).await
            };
            let started = Instant::now();
            let outcome = timeout_at(deadline.min(started + ATTEMPT_TIMEOUT), attempt).await;
            let error = match outcome.unwrap_or_else(|_| Err(timed_out())) {
                Ok(verified) => return Ok(verified),
                Err(error) => error,
            };
            match judge(&error, waited + started.elapsed()) {
                Verdict::AskAgain => {
                    waited += started.elapsed();
                    holders.push(holder);
                    continue;
                }
                Verdict::Blameless => {}
                Verdict::Avoid => machine.peers.avoid(Suspect::Holder(holder.name.clone()), AVOID_FOR),
            }
            tracing::info!("failed to get {}@{} from {}: {error}", request.repository, request.digest, holder.name);
            // A holder may have lied about the size, but another attempt is worth it only if there is no registry.
            let is_too_large = matches!(error, ImportError::NoSpace(_)) && !request.is_image;
            if Instant::now() >= deadline || is_too_large || matches!(error, ImportError::Io(_)) {
                return Err(error);
            }
            last_error = error;
        }
        if !holders.is_empty() {
            let delay = backoff.next_delay();
            waited += delay;
            timeout_at(deadline, sleep(delay)).await.map_err(|_| timed_out())?;
        }
    }
    Err(last_error)
}

/// What a failed attempt means for its holder.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    AskAgain,
    Blameless,
    Avoid,
}

/// Judges a failed attempt. `waited` is the time that the download has lost to busy holders, including this attempt.
fn judge(error: &ImportError, waited: Duration) -> Verdict {
    match error {
        ImportError::Transfer(status) if status.code() == Code::ResourceExhausted && waited < BUSY_TIMEOUT => {
            Verdict::AskAgain
        }
        // The holder has removed the image, which says nothing about its other ones.
        ImportError::Transfer(status) if status.code() == Code::NotFound => Verdict::Blameless,
        // This machine's own disk is at fault.
        ImportError::Io(_) => Verdict::Blameless,
        _ => Verdict::Avoid,
    }
}

/// Returns the timeout for the next message of a holder that has sent `size` bytes in the time `elapsed`.
fn message_timeout(size: u64, elapsed: Duration) -> Duration {
    (STALL_TIMEOUT + Duration::from_secs(size / MIN_RATE)).saturating_sub(elapsed).min(STALL_TIMEOUT)
}

/// Writes a holder's answer to a temporary file. The size is not known beforehand, so it is limited by the free space.
async fn receive(
    machine: &Machine,
    holder: &ImagePeer,
    request: &PeerReadRequest,
    claim: &mut Claim<'_>,
) -> Result<Arc<File>, ImportError> {
    let thresholds = machine.peers.config.borrow().as_ref().map(|config| keep_free(&config.machine.kubelet));
    let disk = blocking::statvfs(machine.paths.at(images::SPOOL)).await?;
    let [capacity, available] = [disk.blocks(), disk.blocks_available()].map(|blocks| blocks * disk.fragment_size());
    let room = budget(capacity, available, thresholds.unwrap_or_default());
    let connecting = timeout(CONNECT_TIMEOUT, discovery::connect_as(&machine.paths, &holder.address, &holder.name));
    let connected = connecting.await.map_err(|_| timed_out())?;
    let mut client = connected.map_err(|error| failed(Status::unavailable(daemon::chain(&*error))))?;
    let response = timeout(STALL_TIMEOUT, client.peer_read(request.clone())).await.map_err(|_| timed_out())?;
    let started = Instant::now();
    let messages = stream::try_unfold((response.map_err(failed)?.into_inner(), 0), |(mut messages, size)| async move {
        let too_slow = || Status::deadline_exceeded("the peer has stopped sending, or is too slow");
        let limit = message_timeout(size, started.elapsed());
        // A timeout of zero would still accept a message that is ready.
        if limit.is_zero() {
            return Err(too_slow());
        }
        let data = timeout(limit, messages.message()).await.map_err(|_| too_slow())??;
        let size = size + data.as_ref().map_or(0, |data| data.bytes.len() as u64);
        Ok(data.map(|data| (data.bytes, (messages, size))))
    });
    let mut total = 0;
    let chunks = messages.map(|message| {
        let bytes = message?;
        total = claim.add(bytes.len() as u64);
        if total > room { Err(Status::out_of_range("too large")) } else { Ok(bytes) }
    });
    let file = images::spool(machine, Box::pin(chunks)).await;
    if total > room { Err(ImportError::NoSpace(total.saturating_mul(images::SPACE_FACTOR))) } else { file }
}

/// Returns the bytes that all downloads together may take without reaching the kubelet's eviction thresholds.
fn budget(capacity: u64, available: u64, (percent, bytes): (u8, u64)) -> u64 {
    let reserved = bytes.max(capacity / 100 * u64::from(percent));
    available.saturating_sub(reserved) / images::SPACE_FACTOR
}

fn failed(status: Status) -> ImportError {
    ImportError::Transfer(Box::new(status))
}

fn timed_out() -> ImportError {
    failed(Status::deadline_exceeded("timed out"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_downloads_share_the_space_above_the_eviction_thresholds() {
        for (available, thresholds, expected) in [(550, (15, 0), 100), (550, (15, 350), 50), (100, (15, 0), 0)] {
            assert_eq!(budget(1000, available, thresholds), expected, "{available} {thresholds:?}");
        }
        let total = AtomicU64::new(0);
        let [mut first, mut second] = [(); 2].map(|()| Claim { total: &total, own: 0 });
        assert_eq!([first.add(5), second.add(3), first.add(1)], [5, 8, 9]);
        drop(first);
        assert_eq!(second.add(1), 4);
    }

    #[test]
    fn a_holder_must_keep_up_the_minimum_rate() {
        for (size, elapsed, expected) in
            [(0, 0, 5), (100, 4, 1), (100, 6, 0), (60 * MIN_RATE, 10, 5), (60 * MIN_RATE, 63, 2)]
        {
            assert_eq!(message_timeout(size, Duration::from_secs(elapsed)).as_secs(), expected, "{size} {elapsed}");
        }
    }

    #[test]
    fn a_holder_that_stays_busy_or_sends_too_much_is_avoided() {
        for (error, waited, expected) in [
            (failed(Status::resource_exhausted("")), 14, Verdict::AskAgain),
            (failed(Status::resource_exhausted("")), 15, Verdict::Avoid),
            (failed(Status::not_found("")), 15, Verdict::Blameless),
            (ImportError::NoSpace(1), 0, Verdict::Avoid),
        ] {
            assert_eq!(judge(&error, Duration::from_secs(waited)), expected, "{error}");
        }
    }
}
