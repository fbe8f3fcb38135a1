//! Serves the Unix socket through which the kubelet hands over its pulls. Without it, the kubelet pulls by itself.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use cri_api::peer_pulls::peer_pulls_server::{PeerPulls, PeerPullsServer};
use cri_api::peer_pulls::{PullRequest, PullResponse, SOCKET};
use daemon::Outcome;
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::machine::Machine;

struct Service(Arc<Machine>);

#[tonic::async_trait]
impl PeerPulls for Service {
    async fn pull(&self, request: Request<PullRequest>) -> Result<Response<PullResponse>, Status> {
        let PullRequest { attempts, is_registry_optional } = request.into_inner();
        Ok(Response::new(match super::pull(&self.0, &attempts, is_registry_optional).await {
            Ok(pulled) => PullResponse { attempt: pulled.attempt.try_into().unwrap_or(u32::MAX), ..Default::default() },
            Err(status) => {
                PullResponse { attempt: 0, code: status.code().into(), message: status.message().to_owned() }
            }
        }))
    }
}

/// Returns only if the socket fails.
pub(super) async fn serve(machine: &Arc<Machine>) {
    if let Err(error) = listen(machine).await {
        tracing::warn!("{SOCKET}: {error}. The kubelet pulls images without waiting for other nodes.");
    }
}

async fn listen(machine: &Arc<Machine>) -> Outcome {
    remove(machine);
    let path = machine.paths.at(SOCKET);
    let listener = UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    let service = PeerPullsServer::new(Service(machine.clone())).max_decoding_message_size(cri_api::MAX_MESSAGE);
    Ok(cri_api::serve(Routes::new(service), listener).await?)
}

pub(super) fn remove(machine: &Machine) {
    // A socket that stays behind refuses connections, which has the same effect on the kubelet.
    let _ = daemon::fs::remove_if_exists(&machine.paths.at(SOCKET));
}
