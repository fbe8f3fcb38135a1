//! The denylist of sessions whose users have signed out.
//!
//! A session is an encrypted token that only the browser stores, so signing out cannot delete it. Its ID is listed here
//! instead, until it would have expired anyway. The list is saved to disk and copied to the other control planes by
//! [`crate::peers`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use daemon::fs::{WriteOptions, write_atomic};
use prost::Message;
use tokio::sync::watch;

use crate::session::tenant;

/// The most sessions in the list. Peers receive the list in an unauthenticated HTTP request, so the encoded list must
/// fit within the size limit for those requests.
const MAX_SESSIONS: usize = 1024;

#[derive(Clone, PartialEq, Message)]
pub struct SessionList {
    /// Each ID with the Unix time at which its session expires.
    #[prost(btree_map = "string, int64", tag = "1")]
    pub sessions: BTreeMap<String, i64>,
}

impl SessionList {
    /// Adds `other` and drops expired sessions. While the list is too long, this finds the tenant (a user or a
    /// namespace) with the most entries, and drops its entry that expires first. This keeps one tenant from pushing out
    /// the entries of other tenants.
    fn merge(&mut self, other: SessionList, now: i64) {
        self.sessions.extend(other.sessions);
        self.sessions.retain(|_, expires| *expires > now);
        while self.sessions.len() > MAX_SESSIONS {
            let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
            for (id, expires) in &self.sessions {
                by_tenant.entry(tenant(id)).or_default().push((expires, id));
            }
            let largest_tenant = by_tenant.into_values().max_by_key(Vec::len).unwrap_or_default();
            let Some((_, oldest)) = largest_tenant.into_iter().min() else { break };
            let oldest = oldest.clone();
            self.sessions.remove(&oldest);
        }
    }
}

/// The list, in a channel that announces changes, and the file in which it is saved.
pub struct SignedOutSessions {
    pub list: watch::Sender<SessionList>,
    file: PathBuf,
}

impl SignedOutSessions {
    pub fn open(file: PathBuf) -> SignedOutSessions {
        // Without the file, nobody has signed out yet.
        let list = SessionList::decode(&*std::fs::read(&file).unwrap_or_default()).unwrap_or_else(|error| {
            tracing::warn!(?file, %error, "the list of ended sessions is damaged");
            SessionList::default()
        });
        SignedOutSessions { list: watch::Sender::new(list), file }
    }

    pub fn add(&self, more: SessionList) {
        self.list.send_if_modified(|list| {
            let before = list.clone();
            list.merge(more, pki::now());
            *list != before
        });
    }

    /// Writes the list to its file, and logs a failure. This function blocks the thread.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    pub fn save(&self) {
        let content = self.list.borrow().encode_to_vec();
        if let Err(error) = write_atomic(&self.file, &content, WriteOptions::PRIVATE.durable()) {
            tracing::warn!(file = ?self.file, %error, "cannot save the ended sessions, so a restart would lose them");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(sessions: impl IntoIterator<Item = (String, i64)>) -> SessionList {
        SessionList { sessions: sessions.into_iter().collect() }
    }

    #[test]
    fn a_tenant_cannot_revive_the_sessions_of_others() {
        // Each entry is a session ID, which is `TENANT-NUMBER`, and its expiry time.
        let mut all = list([("jane-1".into(), 10), ("jane-2".into(), 5)]);
        // At this time, jane-2 has just expired. The tenant "loud" then overfills the list.
        let now = 5;
        all.merge(list((0..1100).map(|number| (format!("loud-{number}"), 100 + number))), now);
        let has = |id: &str| all.sessions.contains_key(id);
        assert!(has("jane-1") && !has("jane-2"));
        assert!(has("loud-1099") && !has("loud-0"));
        assert_eq!(all.sessions.len(), MAX_SESSIONS);
    }

    #[test]
    fn the_list_outlasts_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let open = || SignedOutSessions::open(directory.path().join("dashboard/ended"));
        let signed_out = open();
        signed_out.add(list([("jane-1".into(), i64::MAX)]));
        signed_out.save();
        assert!(open().list.borrow().sessions.contains_key("jane-1"));
    }
}
