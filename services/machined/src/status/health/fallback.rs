//! The health check `fallback`. It warns if the machine has automatically reverted a change of its configuration,
//! because the change made the machine unreachable.

use super::{Status, Verdict};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    Some((Status::Warning, crate::config::apply::fallback::last(&machine.paths).await?))
}
