//! The start of a machine with an encrypted disk. Until the disk is open and holds a configuration, the machine is
//! locked: it takes no configuration from anywhere, since whoever gave it one could read the disk.

use std::sync::Arc;
use std::time::Duration;

use daemon::backoff::Backoff;
use tokio::sync::Notify;

use super::{InterimServer, bring_up, machine_id};
use crate::api::{self, Api};
use crate::config::{self, ConfigError, ValidConfig};
use crate::disks;
use crate::disks::encryption::{self, EncryptionError, KeySource};
use crate::machine::{Machine, Phase};
use crate::subsystems::network::{Desired, Network};

const RETRIES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

/// The reason why a machine stays locked.
#[derive(Debug, thiserror::Error)]
enum Locked {
    #[error(transparent)]
    Disk(#[from] disks::Error),
    /// This must not lead to maintenance mode, since a thief can damage the encrypted file system without having a key.
    #[error("the disk is open, but its configuration is gone; the passphrase leads to maintenance mode")]
    Unconfigured,
}

/// Returns once the machine is not locked: at once unless its disk is encrypted.
pub(super) async fn unlock(machine: &Arc<Machine>) -> daemon::Outcome {
    // The TPM needs no network.
    if !encryption::is_used(&machine.paths) || attempt(machine, false).await.is_ok() {
        return Ok(());
    }
    let network = bring_up(machine, Desired::default(), &machine_id(machine)?).await;
    let opened = Arc::new(Notify::new());
    let tls = api::tls::maintenance(machine)?;
    machine.phase.send_replace(Phase::Locked("trying the disk's keys".to_owned()));
    let server = InterimServer::start(tls, Api::locked(machine.clone(), opened.clone())).await?;
    tokio::select! {
        () = opened.notified() => {}
        () = retry(machine, &network) => {}
    }
    machine.phase.send_replace(Phase::Booting);
    server.stop().await;
    network.take_down().await;
    Ok(())
}

async fn attempt(machine: &Arc<Machine>, is_online: bool) -> Result<(), Locked> {
    encryption::unlock(machine, KeySource::Tokens { is_online }).await?;
    if machine.paths.stored_config().exists() { Ok(()) } else { Err(Locked::Unconfigured) }
}

async fn retry(machine: &Arc<Machine>, network: &Network) {
    let mut backoff = RETRIES;
    let mut status = network.status();
    let mut last = None;
    loop {
        let address = status.borrow_and_update().node.as_ref().map(|node| node.ip);
        let Err(reason) = attempt(machine, address.is_some()).await else { return };
        let now = (reason.to_string(), address);
        if last.replace(now.clone()).as_ref() != Some(&now) {
            machine.console_warn(&format!("locked: {reason}"));
            if let Some(address) = address {
                let command = format!("cortenctl unlock --insecure -n {address} --passphrase-file FILE");
                machine.console_info(&format!("waiting for a key, or for: {command}"));
            }
            machine.phase.send_replace(Phase::Locked(now.0));
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()) => {}
            Ok(()) = status.changed() => {}
        }
    }
}

/// Makes the keys of other disks inaccessible before a configuration, which may be a thief's, gives anyone access.
pub(super) async fn withhold_keys(machine: &Arc<Machine>) -> daemon::Outcome {
    if let Err(error) = encryption::lock_tpm(machine).await {
        machine.console_warn(&format!("not starting until PCR 15 is extended or the TPM is disabled: {error}"));
        return Err(error.into());
    }
    // The error ends this process, whose memory may hold the keys too.
    Ok(encryption::close_unless_mounted(&machine.paths)?)
}

/// Adopts the configuration from a source. A key server is awaited with DHCP, as at every later boot.
pub(super) async fn adopt(machine: &Arc<Machine>, id: &str, found: ValidConfig) -> Result<ValidConfig, ConfigError> {
    if found.config.machine.encryption.as_ref().is_none_or(|keys| keys.key_server.is_none()) {
        return config::adopt(machine, found).await;
    }
    let mut network = bring_up(machine, Desired::default(), id).await;
    network.wait_for_address().await;
    let mut backoff = RETRIES;
    let outcome = loop {
        match config::adopt(machine, found.clone()).await {
            Err(ConfigError::Disk(disks::Error::Encryption(reason @ EncryptionError::KeyServer(..)))) => {
                machine.console_warn(&format!("waiting for {reason}"));
            }
            outcome => break outcome,
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    network.take_down().await;
    outcome
}
