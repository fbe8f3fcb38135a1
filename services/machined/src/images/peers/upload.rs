//! Serves the RPC PeerRead, which streams a blob or an image of the inventory to another node.

use std::sync::Arc;
use std::time::Duration;

use cri_api::containerd::services::content::v1::ReadContentRequest;
use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::in_namespace;
use daemon::task;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use machine_api::v1::{Data, PeerReadRequest, PeerVerifyRequest};
use pki::CertInfo;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::trackers;
use crate::identity::tenure;
use crate::images::export;
use crate::machine::Machine;

/// How often a transfer checks again that its receiver is not revoked. Workers get no event for that.
const VERIFY_INTERVAL: Duration = Duration::from_secs(3);
/// A receiver that takes nothing for this long loses its transfer.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

static UPLOADS: Semaphore = Semaphore::const_new(16);

type Chunks = BoxStream<'static, Result<Data, Status>>;

/// Starts a transfer to `caller`, which ends early when `stopped` completes.
///
/// # Errors
/// `ResourceExhausted` if the caller should ask again later, and `NotFound` if the inventory lacks the content.
pub(crate) async fn upload(
    machine: Arc<Machine>,
    caller: CertInfo,
    request: PeerReadRequest,
    stopped: impl Future<Output = ()> + Send + 'static,
) -> Result<ReceiverStream<Result<Data, Status>>, Status> {
    if machine.peers.config.borrow().is_none() {
        return Err(Status::failed_precondition("machine.registries.peers.enabled is not set"));
    }
    let revoked = || Status::unauthenticated("the certificates of this machine are revoked");
    if is_revoked(&machine, &caller).await? {
        return Err(revoked());
    }
    let permit = UPLOADS.try_acquire().map_err(|_| Status::resource_exhausted("too many transfers"))?;
    let mut chunks = open(&machine, &request).await?;
    tracing::info!("sending {}@{} to {:?}", request.repository, request.digest, caller.common_name);
    let (sender, receiver) = mpsc::channel(2);
    tokio::spawn(task::isolated(async move {
        let sending = async {
            while let Some(chunk) = chunks.next().await {
                if !matches!(timeout(STALL_TIMEOUT, sender.send(chunk)).await, Ok(Ok(()))) {
                    return;
                }
            }
        };
        let revocation = async {
            sleep(VERIFY_INTERVAL).await;
            while !is_revoked(&machine, &caller).await.unwrap_or(false) {
                sleep(VERIFY_INTERVAL).await;
            }
        };
        let status = tokio::select! {
            () = sending => return,
            () = sender.closed() => return,
            () = revocation => revoked(),
            () = stopped => Status::unavailable("the machine is shutting down"),
        };
        drop(permit);
        // Without the status, the receiver still finds that the data is incomplete.
        let _ = sender.try_send(Err(status));
    }));
    Ok(ReceiverStream::new(receiver))
}

/// Asks the control plane, since only its machines know which certificates are revoked.
async fn is_revoked(machine: &Machine, caller: &CertInfo) -> Result<bool, Status> {
    let name = caller.common_name.clone();
    let request = &PeerVerifyRequest { name, fingerprint: tenure::machine_of(caller), issued_at: caller.issued_at() };
    let answer = trackers::call(machine, |mut client| async move { client.peer_verify(request.clone()).await });
    Ok(answer.await?.is_revoked)
}

async fn open(machine: &Machine, request: &PeerReadRequest) -> Result<Chunks, Status> {
    let PeerReadRequest { repository, digest, is_image } = request;
    let not_found = || Status::not_found(format!("this node does not have {repository}@{digest}"));
    let inventory = machine.peers.inventory.borrow().clone();
    if !inventory.blobs.get(repository).is_some_and(|digests| digests.contains(digest)) {
        return Err(not_found());
    }
    if *is_image {
        let image = inventory.images.values().find(|image| image.digest == *digest).ok_or_else(not_found)?;
        return Ok(export::archive(machine, digest.clone(), image.media_type.clone()).boxed());
    }
    let mut content = ContentClient::new(cri_api::connect_unix(machine.paths.containerd()));
    let read = ReadContentRequest { digest: digest.clone(), ..ReadContentRequest::default() };
    Ok(content.read(in_namespace(read)).await?.into_inner().map_ok(|chunk| Data { bytes: chunk.data }).boxed())
}
