//! Which events of a history concern which watchers. An event wakes only those whose [`Scope`] it touches, and they
//! read no others. Without IO.

use super::codec::Stored;
use super::scope::{Scope, nodes_of};
use std::collections::{HashMap, VecDeque};
use tokio::sync::watch;

/// The events in a scope that someone watches.
#[derive(Debug)]
struct Feed {
    /// The cursors of the scope's events from `floor` on. The oldest may have left the history.
    cursors: VecDeque<u64>,
    floor: u64,
    watchers: usize,
    wake: watch::Sender<()>,
}

/// The feeds, in one map for each kind of scope.
#[derive(Debug, Default)]
pub struct Dispatcher {
    feeds: [HashMap<String, Feed>; 4],
    /// The feeds with new events.
    due: Vec<watch::Sender<()>>,
}

const ALL: usize = 0;
const NAMESPACE: usize = 1;
const NODE: usize = 2;
const KEY: usize = 3;

fn place(scope: &Scope) -> (usize, &str) {
    match scope {
        Scope::All => (ALL, ""),
        Scope::Namespace(namespace) => (NAMESPACE, namespace),
        Scope::Node(node) => (NODE, node),
        Scope::Key(key) => (KEY, key),
    }
}

impl Dispatcher {
    /// Adds a watcher, which must [`unsubscribe`](Self::unsubscribe). `end` is the cursor of the next event.
    pub fn subscribe(&mut self, scope: &Scope, end: u64) -> watch::Receiver<()> {
        let (kind, name) = place(scope);
        let fresh = || Feed { cursors: VecDeque::new(), floor: end, watchers: 0, wake: watch::Sender::new(()) };
        let feed = self.feeds[kind].entry(name.to_owned()).or_insert_with(fresh);
        feed.watchers += 1;
        feed.wake.subscribe()
    }

    pub fn unsubscribe(&mut self, scope: &Scope) {
        let (kind, name) = place(scope);
        let Some(feed) = self.feeds[kind].get_mut(name) else { return };
        feed.watchers -= 1;
        if feed.watchers == 0 {
            self.feeds[kind].remove(name);
        }
    }

    /// Notes the event at `cursor` for the scopes of one of its two states. `first` is the history's oldest cursor.
    pub fn dispatch(&mut self, key: &str, state: &Stored, cursor: u64, first: u64) {
        let scopes = [(ALL, ""), (NAMESPACE, state.namespace.as_str()), (KEY, key)];
        for (kind, name) in scopes.into_iter().chain(nodes_of(state).map(|node| (NODE, node))) {
            let Some(feed) = self.feeds[kind].get_mut(name).filter(|feed| feed.cursors.back() != Some(&cursor)) else {
                continue;
            };
            while let Some(lost) = feed.cursors.pop_front_if(|oldest| *oldest < first) {
                feed.floor = lost + 1;
            }
            feed.cursors.push_back(cursor);
            self.due.push(feed.wake.clone());
        }
    }

    /// Returns the cursors of a scope's events from `cursor` on, or `None` if that precedes what is known.
    pub fn cursors(&self, scope: &Scope, cursor: u64) -> Option<impl Iterator<Item = u64>> {
        let (kind, name) = place(scope);
        let feed = self.feeds[kind].get(name).filter(|feed| feed.floor <= cursor)?;
        Some(feed.cursors.range(feed.cursors.partition_point(|at| *at < cursor)..).copied())
    }

    pub fn watchers(&self, scope: &Scope) -> usize {
        let (kind, name) = place(scope);
        self.feeds[kind].get(name).map_or(0, |feed| feed.watchers)
    }

    /// Forgets the events before `first`, after a gap in the history.
    pub fn restart_at(&mut self, first: u64) {
        for feed in self.feeds.iter_mut().flat_map(HashMap::values_mut) {
            feed.cursors.clear();
            feed.floor = first;
        }
        self.make_all_due();
    }

    pub fn make_all_due(&mut self) {
        self.due = self.feeds.iter().flat_map(HashMap::values).map(|feed| feed.wake.clone()).collect();
    }

    /// Returns whom to wake. That is left to the caller, since woken watchers would wait for its lock.
    pub fn take_due(&mut self) -> Vec<watch::Sender<()>> {
        std::mem::take(&mut self.due)
    }
}
