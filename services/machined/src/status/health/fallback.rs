//! The health check `fallback`. It warns if the machine has automatically reverted a change of its configuration,
//! because the change made the machine unreachable.

use super::{Status, Verdict};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let last_fallback = crate::config::apply::fallback::last(&machine.paths).await?;
    Some((Status::Warning, last_fallback))
}
