//! Maintenance mode: the machine API with a self-signed certificate, until the machine has a configuration.

use std::sync::Arc;

use daemon::{Failure, Shutdown};
use init_api::Target;

use super::{APPLY_HINT, InterimServer, print_hint, target};
use crate::api::{self, Api};
use crate::boot::sources;
use crate::config::{ConfigError, ValidConfig};
use crate::disks;
use crate::machine::{Machine, Phase};
use crate::subsystems::network::{Desired, Network};

const INSTALL_HINT: &str = "install --insecure -n ADDRESS --disk DISK --wipe";

/// The reason why the machine has no configuration.
pub(super) struct Cause {
    pub(super) error: ConfigError,
    /// A configuration from a source, for which the machine has no disk so far.
    pub(super) found: Option<ValidConfig>,
}

impl From<ConfigError> for Cause {
    fn from(error: ConfigError) -> Self {
        Self { error, found: None }
    }
}

/// Returns the configuration once it is stored; `None` at shutdown.
pub(super) async fn run(
    machine: &Arc<Machine>,
    id: &str,
    Cause { error, found }: Cause,
    shutdown: &Shutdown,
) -> Result<Option<ValidConfig>, Failure> {
    machine.stages.failed("config", error.to_string());
    machine.console_warn(&format!("maintenance mode: {error}"));
    machine.phase.send_replace(Phase::Maintenance(error.to_string()));
    let network = Network::bring_up(machine, Desired::default(), id).await;
    let mut network = network.inspect_err(|error| machine.console_warn(&format!("network: {error}"))).ok();
    target(machine, Target::Maintenance).await;
    let tls = api::tls::maintenance(machine)?;
    let uses_disks = !matches!(error, ConfigError::Unused);
    let lacks_disk = found.is_some() || matches!(error, ConfigError::None);
    let late = async { sources::adopt_late(machine, id, found).await.inspect_err(|e| tracing::error!("{e}")) };
    let hint = if uses_disks { APPLY_HINT } else { INSTALL_HINT };
    let (api, mut applied) = Api::maintenance(machine.clone(), error);
    let server = InterimServer::start(tls, api).await?;
    let config = tokio::select! {
        () = shutdown.wait() => None,
        config = applied.recv() => config,
        never = disks::watch(machine), if uses_disks => match never {},
        Ok(checked) = late, if lacks_disk => Some(checked),
        never = print_hint(machine, hint, network.as_mut()) => match never {},
    };
    // From here on, connections that stay open are refused too.
    machine.phase.send_replace(Phase::Booting);
    server.stop().await;
    if let Some(network) = network {
        network.take_down().await;
    }
    Ok(config)
}
