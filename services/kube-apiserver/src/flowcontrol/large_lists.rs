//! Limits how many large lists one user gets at once. Not in upstream.
//!
//! The agents of a DaemonSet are one user. Sent side by side, their thousands of lists would take gigabytes and all
//! seats of their priority level, and none would end before its client gave up.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use daemon::task;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::queues::RejectReason;
use super::{QUEUE_TIMEOUT, Work};
use crate::user::UserInfo;

/// A list is large if it may have this many bytes, whatever its namespace and selectors leave of them. That of
/// Events always is: they are read from the store, and their size is unknown.
const LARGE_BYTES: u64 = 8 << 20;
const PER_THREAD: usize = 4;
/// As many as one flow may queue in upstream's suggested priority levels.
const MAX_WAITING: usize = 300;
/// A list that takes longer no longer counts, so that a few stuck agents do not stop the others for good.
const MAX_HOLD: Duration = Duration::from_secs(60);

static USERS: Mutex<BTreeMap<String, Weak<User>>> = Mutex::new(BTreeMap::new());

/// Exists while a request of this user waits or runs.
struct User {
    name: String,
    running: Arc<Semaphore>,
    waiting: Semaphore,
}

impl User {
    fn named(name: &str) -> Arc<User> {
        let mut users = USERS.lock();
        users.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let running = Arc::new(Semaphore::new(PER_THREAD * Handle::current().metrics().num_workers()));
            let user = Arc::new(User { name: name.to_owned(), running, waiting: Semaphore::new(MAX_WAITING) });
            users.insert(name.to_owned(), Arc::downgrade(&user));
            user
        })
    }
}

impl Drop for User {
    fn drop(&mut self) {
        let mut users = USERS.lock();
        if users.get(&self.name).is_some_and(|user| user.strong_count() == 0) {
            users.remove(&self.name);
        }
    }
}

/// Held until the list, or the initial events of the watch, are sent.
#[derive(Clone, Default)]
pub struct Permit {
    _release: Option<Arc<oneshot::Sender<()>>>,
}

/// Waits until the user may have another list, if this is a large one.
pub async fn acquire(user: &UserInfo, work: Work) -> Result<Permit, RejectReason> {
    match is_large(work) {
        true => Box::pin(wait(User::named(&user.name))).await,
        false => Ok(Permit::default()),
    }
}

fn is_large(work: Work) -> bool {
    let Work::List { stats, limit, single: false, .. } = work else { return false };
    let bytes = if (1..stats.count).contains(&limit) { stats.bytes / stats.count * limit } else { stats.bytes };
    bytes >= LARGE_BYTES
}

async fn wait(user: Arc<User>) -> Result<Permit, RejectReason> {
    let place = user.waiting.try_acquire().map_err(|_| RejectReason::QueueFull)?;
    let running =
        timeout(QUEUE_TIMEOUT, user.running.clone().acquire_owned()).await.map_err(|_| RejectReason::TimeOut)?;
    drop(place);
    let (release, released) = oneshot::channel();
    tokio::spawn(task::isolated(async move {
        let _ = timeout(MAX_HOLD, released).await;
        drop((running, user));
    }));
    Ok(Permit { _release: Some(Arc::new(release)) })
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::storage::Stats;

    #[test]
    fn pages_and_single_objects_are_not_large() {
        let table = [(100, 0, false, false), (5000, 0, false, true), (5000, 500, false, false), (5000, 0, true, false)];
        for (count, limit, single, expected) in table.into_iter().chain([(5000, u64::MAX, false, true)]) {
            let stats = Stats { count, bytes: count * 8000 };
            let work = Work::List { stats, limit, single, selective: false, cached: true };
            assert_eq!(is_large(work), expected, "{work:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_waits_only_for_its_own_lists_and_not_for_ever() {
        let list = |name| wait(User::named(name));
        let mut lists = join_all((0..=PER_THREAD + MAX_WAITING).map(|_| tokio::spawn(list("agent")))).await;
        let count = |reason| lists.iter().flatten().filter(|list| list.as_ref().err() == reason).count();
        let outcomes = [None, Some(&RejectReason::TimeOut), Some(&RejectReason::QueueFull)];
        assert_eq!(outcomes.map(count), [PER_THREAD, MAX_WAITING, 1]);
        assert!(list("other").await.is_ok());
        drop(lists.remove(0));
        let _next = list("agent").await.unwrap();
        assert!(list("agent").await.is_err());
        tokio::time::advance(MAX_HOLD).await;
        assert!(list("agent").await.is_ok());
        assert!(!USERS.lock().contains_key("other"));
    }
}
