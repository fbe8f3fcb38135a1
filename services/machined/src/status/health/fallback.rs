//! A stored change that the machine has undone by itself.

use super::{Status, Verdict};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    Some((Status::Warning, crate::config::apply::fallback::last(&machine.paths).await?))
}
