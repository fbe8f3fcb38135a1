//! The health checks `certificates` and `authorities`, which warn before the machine's certificates or their CAs
//! expire.

use super::Verdict;
use crate::config::Running;
use crate::identity::certificates::{self, evaluate_authorities, evaluate_leaves};

pub(super) async fn leaves(running: &Running) -> Option<Verdict> {
    Some(evaluate_leaves(&running.leaves(), pki::now()))
}

pub(super) async fn authorities(running: &Running) -> Option<Verdict> {
    Some(evaluate_authorities(&certificates::authorities(&running.config), pki::now()))
}
