//! The max-in-flight limits on read-only and mutating requests, used if priority and fairness is disabled.

use super::queues::RejectReason;
use crate::user::UserInfo;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore is `None` if there is no limit.
pub struct InFlight {
    reads: Option<Arc<Semaphore>>,
    writes: Option<Arc<Semaphore>>,
}

impl InFlight {
    /// A limit of 0 means unlimited.
    pub fn new(reads: u32, writes: u32) -> Self {
        let limit = |n: u32| (n > 0).then(|| Arc::new(Semaphore::new(n as usize)));
        Self { reads: limit(reads), writes: limit(writes) }
    }

    /// Takes a permit without waiting. `system:masters` may exceed the limit.
    pub fn acquire(&self, user: &UserInfo, reads: bool) -> Result<Option<OwnedSemaphorePermit>, RejectReason> {
        let Some(limit) = (if reads { &self.reads } else { &self.writes }) else { return Ok(None) };
        match limit.clone().try_acquire_owned() {
            Ok(permit) => Ok(Some(permit)),
            Err(_) if user.in_group("system:masters") => Ok(None),
            Err(_) => Err(RejectReason::ConcurrencyLimit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_writes_have_separate_limits() {
        let limits = InFlight::new(1, 0);
        let joe = UserInfo::authenticated("joe", []);
        let held = limits.acquire(&joe, true).expect("free");
        assert!(held.is_some() && limits.acquire(&joe, true).is_err());
        assert!(limits.acquire(&UserInfo::loopback(), true).is_ok_and(|p| p.is_none()));
        assert!(limits.acquire(&joe, false).is_ok_and(|p| p.is_none()), "writes have no limit");
        drop(held);
        assert!(limits.acquire(&joe, true).is_ok());
    }
}
