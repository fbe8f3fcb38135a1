//! The RPC Unlock, which opens an encrypted disk with its passphrase. The passphrase is the call's only authentication.

use machine_api::v1::{UnlockRequest, UnlockResponse};
use tonic::Status;

use super::{Api, State};
use crate::disks::encryption::{self, KeySource};

pub(super) async fn call(api: &Api, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let State::Locked(opened) = &api.state else { return Err(api.wrong_state()) };
    let UnlockRequest { passphrase, reseal } = request;
    encryption::unlock(&api.machine, KeySource::Passphrase { passphrase: passphrase.into_bytes().into(), reseal })
        .await?;
    // The boot sequence waits for this.
    opened.notify_one();
    Ok(UnlockResponse {})
}
