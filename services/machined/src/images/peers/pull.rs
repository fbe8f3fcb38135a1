//! Makes a pull while peers are enabled: waits for this node's turn, lets containerd pull, and announces the result.

use std::time::Duration;

use cri_api::v1::PullImageRequest;
use machine_api::v1::PeerTurnRequest;
use machine_config::Config;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::{grants, inventory, outage, trackers};
use crate::images::name::Reference;
use crate::images::pull::{Pulled, try_each};
use crate::machine::Machine;

/// How often a node asks for its turn, and then renews it. The calls also show each side that the other is alive.
const TURN_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for a turn, after which all waiting nodes begin. The tracker lets single nodes begin earlier.
const TURN_TIMEOUT: Duration = Duration::from_secs(1800);

/// Pulls the image that all `attempts` name. With `is_registry_optional`, peers may supply the image while the registry
/// is down.
pub(crate) async fn pull(
    machine: &Machine,
    attempts: &[PullImageRequest],
    is_registry_optional: bool,
) -> Result<Pulled, Status> {
    let image = attempts.first().and_then(|attempt| attempt.image.as_ref());
    let reference = image.and_then(|image| Reference::parse(&image.image).ok());
    let config = machine.peers.config.borrow().clone();
    let (Some(reference), Some(config)) = (reference, config) else {
        return try_each(&machine.paths.containerd(), attempts).await;
    };
    let name = reference.pulled_name();
    let waiting = async {
        // Without a tracker, the pull begins at once.
        while ask_for_turn(machine, &name, false).await.is_ok_and(|is_granted| !is_granted) {
            sleep(TURN_INTERVAL).await;
        }
    };
    let _ = timeout(TURN_TIMEOUT, waiting).await;
    let renewing = async {
        loop {
            sleep(TURN_INTERVAL).await;
            let _ = ask_for_turn(machine, &name, false).await;
        }
    };
    let pulling = async {
        let (pulled, grant) = obtain(machine, &config, &reference, attempts, is_registry_optional).await?;
        // The next nodes must find this one as a holder when their turn comes.
        if let Err(status) = grants::record(machine, &name, grant).await.and(inventory::refresh(machine).await) {
            tracing::info!("failed to offer {name} to other nodes: {}", status.message());
        }
        trackers::wait_until_announced(machine).await;
        Ok(pulled)
    };
    let outcome = tokio::select! {
        outcome = pulling => outcome,
        never = renewing => never,
    };
    // A turn that is not ended expires.
    let _ = ask_for_turn(machine, &name, true).await;
    outcome
}

async fn ask_for_turn(machine: &Machine, name: &str, is_finished: bool) -> Result<bool, Status> {
    let request = &PeerTurnRequest { image: name.to_owned(), is_finished };
    let answer = trackers::call(machine, |mut client| async move { client.peer_turn(request.clone()).await });
    Ok(answer.await?.is_granted)
}

/// Gets the image through containerd, or else from a peer. Also returns the grant that gave access to it.
async fn obtain(
    machine: &Machine,
    config: &Config,
    reference: &Reference,
    attempts: &[PullImageRequest],
    is_registry_optional: bool,
) -> Result<(Pulled, String), Status> {
    let error = match try_each(&machine.paths.containerd(), attempts).await {
        Ok(pulled) => {
            let auth = attempts.get(pulled.attempt).and_then(|attempt| attempt.auth.as_ref());
            return Ok((pulled, grants::derive(&reference.repository, auth).await));
        }
        Err(error) => error,
    };
    // containerd resolves a digest at the local registry first, and reports that 404 in place of most later errors.
    let is_masked = error.code() == Code::NotFound && reference.digest.is_some();
    let explained = |note: &str| Status::new(error.code(), format!("{}; {note}", error.message()));
    if outage::is_down(machine, config, reference).await {
        if !is_registry_optional {
            return Err(explained(
                "the registry is down, and only pods with the policy IfNotPresent can do without it",
            ));
        }
        let imported = outage::import(machine, reference, attempts).await;
        return imported.map_err(|reason| explained(&format!("the registry is down, and {reason}")));
    }
    Err(if is_masked { explained("the registry lacks the image or denies access to it") } else { error })
}
