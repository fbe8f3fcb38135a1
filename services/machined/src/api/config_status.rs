//! The RPC ConfigStatus. A client polls it to learn when a change of the configuration has taken effect, and uses its
//! digests to compare the settings of machines without reading their secrets.

use machine_api::v1::ConfigStatusResponse;
use machine_config::Role;
use sha2::{Digest as _, Sha256};

use crate::config::apply::{Applier, fallback};
use crate::machine::Machine;

/// The revision in the response is 0 until the current configuration is in effect and final. A configuration is not
/// final while a fallback is pending: the machine returns to its previous configuration if nobody can reach it after a
/// change.
pub(super) async fn call(machine: &Machine, applier: &Applier) -> ConfigStatusResponse {
    let revision = applier.revision();
    let is_in_effect = applier.is_settled() && !fallback::is_pending(&machine.paths).await;
    let fallback = fallback::last(&machine.paths).await.unwrap_or_default();
    let current = applier.current();
    let settings = current.document.cluster_settings().into_iter();
    ConfigStatusResponse {
        revision: if is_in_effect { revision } else { 0 },
        fallback,
        cluster_settings: settings.map(|(path, value)| (path, hex::encode(Sha256::digest(value)))).collect(),
        is_control_plane: current.config.role != Role::Worker,
    }
}
