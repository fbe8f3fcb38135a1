//! Limits the number of client connections and their estimated memory, across all of the proxy's threads.
//!
//! Each connection has an [`Account`], and each [`Charge`] adds bytes to it until it is dropped. When a limit is
//! reached, connections of the clients that use the most are closed (*shed*). A flood therefore neither gets the
//! gateway OOM-killed nor locks out new clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::state::{Settings, Slots};

/// The estimated bytes of an idle connection.
pub const CONNECTION: usize = 32 << 10;
/// The estimated bytes of a request and its backend connection, in addition to the request's headers.
pub const REQUEST: usize = 24 << 10;
/// The bytes that are buffered here and in the kernel while a client does not read.
pub const BACKLOG: usize = 256 << 10;
/// Connections are shed in descending order of a score, their *rank*. The rank of an idle connection is multiplied by
/// this factor, because closing such a connection fails no request.
const IDLE_FACTOR: usize = 8;

/// The accounts of all connections. Lock order: `accounts` first, then the `state` of an account.
pub struct ConnectionLimiter {
    settings: Settings,
    /// The accounts in the order in which they were opened.
    accounts: Mutex<Vec<Weak<Account>>>,
    count: AtomicUsize,
    bytes: AtomicUsize,
    /// The number of connections that were closed to stay within the limits.
    pub shed: AtomicU64,
}

impl ConnectionLimiter {
    pub fn new(settings: Settings) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter {
            settings,
            accounts: Mutex::default(),
            count: 0.into(),
            bytes: 0.into(),
            shed: 0.into(),
        })
    }

    /// Registers a connection from an IPv4 address or IPv6 /64, and sheds others if the limit is reached.
    pub fn open(self: &Arc<Self>, network: IpAddr) -> Arc<Account> {
        let mut accounts = self.accounts.lock();
        if self.count.load(Relaxed) >= self.settings.connections {
            self.shed_to(&accounts, self.settings.connections, |_| 1);
        }
        let state = Mutex::new(Some(State { bytes: 0, activity: Activity::Starting, task: None }));
        let account = Arc::new(Account { limiter: Arc::clone(self), network, streams: Slots::default(), state });
        self.count.fetch_add(1, Relaxed);
        accounts.push(Arc::downgrade(&account));
        account
    }

    /// Removes the entries of closed connections.
    pub fn tick(&self) {
        self.accounts.lock().retain(|account| account.strong_count() > 0);
    }

    fn limit_memory(&self) {
        let is_over = || self.bytes.load(Relaxed) > self.settings.memory;
        if !is_over() {
            return;
        }
        let accounts = self.accounts.lock();
        // Another thread may have shed connections while this one waited for the lock.
        if is_over() {
            self.shed_to(&accounts, self.settings.memory, |state| state.bytes);
        }
    }

    /// Closes connections until their total weight is a sixteenth below `limit`. The margin keeps this from running for
    /// every new connection. `weigh` returns a connection's weight, which is 1 or its bytes. The clients with the most
    /// weight lose connections first (max-min fairness).
    fn shed_to(&self, accounts: &[Weak<Account>], limit: usize, weigh: fn(&State) -> usize) {
        // Copy each account's activity and weight, because other threads could change them during the sort.
        let snapshot = |account: Arc<Account>| {
            let (activity, weight) = account.state.lock().as_ref().map(|state| (state.activity, weigh(state)))?;
            // A connection with HTTP/2 requests in flight is working, whatever its recorded activity.
            let activity = if account.streams.used() > 0 { Activity::Working } else { activity };
            Some((activity, weight, account))
        };
        // Newest first, so that among equal connections the oldest gets the highest rank and is shed first.
        let mut accounts: Vec<_> = accounts.iter().rev().filter_map(Weak::upgrade).filter_map(snapshot).collect();
        // Put the connections that are most worth keeping first: working before idle, and light before heavy.
        accounts.sort_by_key(|(activity, weight, _)| (*activity, *weight));
        // A connection's rank is the running total of its client's weights, so heavy clients get the highest ranks.
        let mut client_totals: BTreeMap<IpAddr, usize> = BTreeMap::new();
        let mut ranked = Vec::new();
        for (activity, weight, account) in accounts {
            let total = client_totals.entry(account.network).or_default();
            *total += weight;
            let factor = if activity == Activity::Idle { IDLE_FACTOR } else { 1 };
            ranked.push((*total * factor, weight, account));
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        // Keep the lowest ranks until the target is reached, and shed the rest.
        let target = limit - limit.div_ceil(16);
        let mut kept = 0;
        for (_, weight, account) in ranked {
            kept += weight;
            if kept > target {
                self.shed.fetch_add(1, Relaxed);
                if let Some(task) = account.close() {
                    task.abort();
                }
            }
        }
    }
}

/// What a connection is doing. A client's idle connections are shed first, and its working ones last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    Working,
    Starting,
    Idle,
}

/// The resource usage of one connection.
pub struct Account {
    limiter: Arc<ConnectionLimiter>,
    network: IpAddr,
    /// The connection's HTTP/2 requests in flight.
    pub streams: Slots,
    /// `None` once the connection has been closed or shed.
    state: Mutex<Option<State>>,
}

struct State {
    bytes: usize,
    activity: Activity,
    task: Option<AbortHandle>,
}

impl Account {
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge { account: Some(Arc::clone(self)), bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Sets the task to abort when the connection is shed. If the connection is shed already, aborts the task at once.
    pub fn attach(&self, task: AbortHandle) {
        match &mut *self.state.lock() {
            Some(state) => state.task = Some(task),
            None => task.abort(),
        }
    }

    pub fn set_activity(&self, activity: Activity) {
        if let Some(state) = &mut *self.state.lock() {
            state.activity = activity;
        }
    }

    /// Stops counting the connection, and returns its task.
    fn close(&self) -> Option<AbortHandle> {
        let state = self.state.lock().take()?;
        self.limiter.bytes.fetch_sub(state.bytes, Relaxed);
        self.limiter.count.fetch_sub(1, Relaxed);
        state.task
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.close();
    }
}

/// Bytes that count against a connection until this is dropped. The default value belongs to no connection.
#[derive(Default)]
pub struct Charge {
    account: Option<Arc<Account>>,
    bytes: usize,
}

impl Charge {
    pub fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    pub fn set(&mut self, new: usize) {
        let old = std::mem::replace(&mut self.bytes, new);
        if new == old {
            return;
        }
        let Some(account) = self.account.as_deref() else { return };
        if let Some(state) = &mut *account.state.lock() {
            state.bytes = state.bytes - old + new;
            // If `new` is smaller, the difference wraps around, and adding it then subtracts.
            account.limiter.bytes.fetch_add(new.wrapping_sub(old), Relaxed);
        }
        if new > old {
            account.limiter.limit_memory();
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_shed_each_others_connections_leave_nothing_counted() {
        let address = IpAddr::from([192, 0, 2, 1]);
        let limiter = ConnectionLimiter::new(Settings { connections: 16, memory: 1000, ..Settings::new(address) });
        // Each round opens 20 connections of 110 bytes each, which exceeds both limits.
        let work = || {
            for _ in 0..50 {
                let mut charges: Vec<_> = (0..20).map(|_| limiter.open(address).charge(10)).collect();
                for charge in &mut charges {
                    charge.add(100);
                }
                assert!(limiter.count.load(Relaxed) <= 16);
                limiter.tick();
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(work);
            }
        });
        assert_eq!([limiter.count.load(Relaxed), limiter.bytes.load(Relaxed)], [0, 0]);
    }

    #[tokio::test]
    async fn a_connection_that_is_shed_before_its_task_starts_is_closed() {
        let address = IpAddr::from([192, 0, 2, 1]);
        let limiter = ConnectionLimiter::new(Settings { connections: 1, ..Settings::new(address) });
        // With a limit of one connection, opening the second sheds the first.
        let accounts = [limiter.open(address), limiter.open(address)];
        let task = tokio::spawn(async {});
        accounts[0].attach(task.abort_handle());
        assert!(task.await.unwrap_err().is_cancelled());
    }
}
