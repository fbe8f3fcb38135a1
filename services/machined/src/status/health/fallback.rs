//! The health check `fallback`. It warns if the machine has undone a change of its configuration by itself, because it
//! was unreachable afterwards.

use super::{Status, Verdict};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    Some((Status::Warning, crate::config::apply::fallback::last(&machine.paths).await?))
}
