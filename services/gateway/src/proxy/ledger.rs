//! Counts the connections of clients and estimates their memory. When either runs out, the clients that have most lose
//! some, so that a flood neither has the gateway killed nor keeps newcomers out.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::{Rc, Weak};

use tokio::task::AbortHandle;

use super::state::{Settings, Slots};
use super::watchdog::{Phase, Watchdog};

/// The bytes of a connection that does nothing.
pub const CONNECTION: usize = 32 << 10;
/// The bytes of a request beyond its head, with its connection to a backend.
pub const REQUEST: usize = 24 << 10;
/// The bytes that pile up here and in the kernel while a client does not read.
pub const BACKLOG: usize = 256 << 10;
/// An idle connection counts this many times, since closing it fails no request.
const IDLE_FACTOR: usize = 8;

pub struct Ledger {
    settings: Settings,
    /// The oldest comes first.
    accounts: RefCell<Vec<Weak<Account>>>,
    count: Cell<usize>,
    bytes: Cell<usize>,
    /// The connections that were closed to make room.
    pub shed: Cell<u64>,
}

impl Ledger {
    pub fn new(settings: Settings) -> Rc<Ledger> {
        Rc::new(Ledger { settings, accounts: RefCell::default(), count: 0.into(), bytes: 0.into(), shed: 0.into() })
    }

    /// Makes room for a connection from an IPv4 address or IPv6 /64, and counts it.
    pub fn open(self: &Rc<Self>, network: IpAddr, watchdog: Rc<Watchdog>) -> Rc<Account> {
        if self.count.get() >= self.settings.connections {
            self.shed_to(self.settings.connections, |_| 1);
        }
        let account = Rc::new(Account {
            ledger: Rc::clone(self),
            network,
            watchdog,
            streams: Slots::default(),
            task: OnceCell::new(),
            bytes: Cell::new(Some(0)),
        });
        self.count.update(|count| count + 1);
        self.accounts.borrow_mut().push(Rc::downgrade(&account));
        account
    }

    pub fn tick(&self) {
        self.accounts.borrow_mut().retain(|account| account.strong_count() > 0);
    }

    /// Closes connections by max-min fairness. It frees a sixteenth more than it must, so that it runs seldom.
    fn shed_to(&self, limit: usize, weigh: fn(&Account) -> usize) {
        let mut accounts: Vec<_> = self.accounts.borrow().iter().rev().filter_map(Weak::upgrade).collect();
        accounts.retain(|account| account.bytes.get().is_some());
        accounts.sort_by_key(|account| (account.activity(), weigh(account)));
        let mut held: BTreeMap<IpAddr, usize> = BTreeMap::new();
        let mut ranked = Vec::new();
        for account in accounts {
            let held = held.entry(account.network).or_default();
            *held += weigh(&account);
            ranked.push((*held * if account.activity() == Activity::Idle { IDLE_FACTOR } else { 1 }, account));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut kept = 0;
        for (_, account) in ranked {
            kept += weigh(&account);
            if kept > limit - limit.div_ceil(16) {
                account.close();
                account.task.get().into_iter().for_each(AbortHandle::abort);
                self.shed.update(|count| count + 1);
            }
        }
    }
}

/// The connections of a client are closed from the last of these to the first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Working,
    Starting,
    Idle,
}

/// The entry of one connection.
pub struct Account {
    ledger: Rc<Ledger>,
    network: IpAddr,
    watchdog: Rc<Watchdog>,
    /// Its HTTP/2 requests in flight.
    pub streams: Slots,
    pub task: OnceCell<AbortHandle>,
    /// `None` once it no longer counts.
    bytes: Cell<Option<usize>>,
}

impl Account {
    pub fn charge(self: &Rc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge { account: Some(Rc::clone(self)), bytes: 0 };
        charge.set(bytes);
        charge
    }

    fn activity(&self) -> Activity {
        match self.watchdog.phase() {
            Phase::Head if self.streams.used() == 0 => Activity::Starting,
            Phase::Idle if self.streams.used() == 0 => Activity::Idle,
            _ => Activity::Working,
        }
    }

    fn close(&self) {
        if let Some(bytes) = self.bytes.take() {
            self.ledger.bytes.update(|all| all - bytes);
            self.ledger.count.update(|count| count - 1);
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.close();
    }
}

/// Bytes that count against a connection until this is dropped. The default counts against none.
#[derive(Default)]
pub struct Charge {
    account: Option<Rc<Account>>,
    bytes: usize,
}

impl Charge {
    pub fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    pub fn set(&mut self, new: usize) {
        let old = std::mem::replace(&mut self.bytes, new);
        let Some(Account { ledger, bytes, .. }) = self.account.as_deref() else { return };
        let Some(own) = bytes.get() else { return };
        bytes.set(Some(own - old + new));
        ledger.bytes.update(|all| all - old + new);
        if new > old && ledger.bytes.get() > ledger.settings.memory {
            ledger.shed_to(ledger.settings.memory, |account| account.bytes.get().unwrap_or(0));
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
