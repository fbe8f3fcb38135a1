//! The health check `upgrade`, which shows the outcome of the last upgrade, if there was one.

use machine_api::v1::UpgradeState;

use super::{Status, Verdict};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    match crate::upgrade::state(machine).await {
        (UpgradeState::Unspecified, _) => None,
        (UpgradeState::Passed, text) => Some((Status::Ok, text)),
        (_, text) => Some((Status::Warning, text)),
    }
}
