//! The proxy, which serves a [`Table`] on a thread of its own.
//!
//! An HTTP/1.1 request costs no new task, timer or lock: the task of the client's connection writes it to a pooled
//! connection and reads the answer from there. [`accept`] takes connections, [`serve1`] and [`serve2`] speak HTTP/1.1
//! and HTTP/2 with clients, [`forward`] applies the rules, and [`backend`] speaks with the endpoints.
//! Only the annotations of an Ingress, which [`policy`] applies, cost more.

mod accept;
mod backend;
mod body;
mod forward;
mod headers;
mod ledger;
mod metrics;
mod origin;
mod policy;
mod serve1;
mod serve2;
mod socket;
mod state;
mod watchdog;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use daemon::{Shutdown, task};
use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

pub use self::state::Settings;
use self::state::{Door, Purpose, Shared};
use crate::frontend::{METRICS_PORT, PRESENCE_PORT};
use crate::model::{Port, Table};

/// The handle of the proxy's thread. Dropping it ends all connections.
pub struct Proxy {
    commands: mpsc::UnboundedSender<Command>,
    ended: Shutdown,
}

enum Command {
    Serve(Arc<Table>, oneshot::Sender<()>),
    Withdraw,
    Close,
}

impl Proxy {
    pub(crate) fn start(settings: Settings) -> std::io::Result<Proxy> {
        let (commands, receiver) = mpsc::unbounded_channel();
        let (running, ended) = Shutdown::pair();
        std::thread::Builder::new().name("gateway-proxy".to_owned()).spawn(move || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            match builder.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => runtime.block_on(task::lasting("proxy", run(Rc::new(Shared::new(settings)), receiver))),
                Err(error) => warn!(%error, "cannot start the proxy"),
            }
            drop(running);
        })?;
        Ok(Proxy { commands, ended })
    }

    /// Switches to a table. Connections stay, and their next request follows it.
    pub(crate) async fn serve(&self, table: Arc<Table>) {
        let (done, applied) = oneshot::channel();
        let _ = self.commands.send(Command::Serve(table, done));
        let _ = applied.await;
    }

    /// Tells the leader to send no more clients to this node.
    pub(crate) fn withdraw(&self) {
        let _ = self.commands.send(Command::Withdraw);
    }

    /// Closes all ports and idle connections. The proxy ends with the last of the others.
    pub(crate) fn close(&self) {
        let _ = self.commands.send(Command::Close);
    }

    pub(crate) async fn ended(&self) {
        self.ended.wait().await;
    }
}

async fn run(shared: Rc<Shared>, mut commands: mpsc::UnboundedReceiver<Command>) {
    let mut doors = Doors { shared: Rc::clone(&shared), wanted: BTreeMap::new(), open: BTreeMap::new(), failed: false };
    let (mut table, mut is_present) = (None::<Arc<Table>>, true);
    let mut ticks = tokio::time::interval(shared.settings.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            command = commands.recv() => {
                let mut done = None;
                match command {
                    None => return,
                    Some(Command::Serve(new, sender)) => (table, done) = (Some(new), Some(sender)),
                    Some(Command::Withdraw) => is_present = false,
                    Some(Command::Close) => (table, _) = (None, shared.connections.close()),
                }
                doors.want(table.as_deref().filter(|_| !shared.connections.is_closed()), is_present).await;
                drop(done);
            }
            _ = ticks.tick() => {
                shared.tick();
                if doors.failed {
                    doors.open_missing();
                }
            }
            () = shared.connections.wait() => return,
        }
    }
}

/// The listening sockets, by port.
struct Doors {
    shared: Rc<Shared>,
    wanted: BTreeMap<u16, (Purpose, Arc<Port>)>,
    open: BTreeMap<u16, (Rc<Door>, AbortOnDropHandle<()>)>,
    /// True if a port could not be opened.
    failed: bool,
}

impl Doors {
    async fn want(&mut self, table: Option<&Table>, is_present: bool) {
        self.wanted.clear();
        if let Some(table) = table {
            self.shared.metrics.retain(&table.sources);
            self.wanted
                .extend(table.ports.iter().map(|(number, port)| (*number, (Purpose::Traffic, Arc::clone(port)))));
            self.wanted.entry(METRICS_PORT).or_insert((Purpose::Metrics, Arc::default()));
            if is_present {
                self.wanted.entry(PRESENCE_PORT).or_insert((Purpose::Presence, Arc::default()));
            }
        }
        for (number, (door, task)) in std::mem::take(&mut self.open) {
            // A connection must never pass to another Gateway that has inherited the port.
            let identity = |port: &Port| (port.frontend.clone(), port.number, port.is_tls);
            match self.wanted.get(&number).filter(|(_, port)| identity(port) == identity(&door.port())) {
                Some((_, port)) => {
                    door.port.replace(Arc::clone(port));
                    self.open.insert(number, (door, task));
                }
                None => {
                    door.is_closed.set(true);
                    self.shared.watchdogs.wake_all();
                    task.abort();
                    let _ = task.await;
                }
            }
        }
        self.failed = false;
        self.open_missing();
    }

    fn open_missing(&mut self) {
        let is_retry = std::mem::take(&mut self.failed);
        for (number, (purpose, port)) in &self.wanted {
            if self.open.contains_key(number) {
                continue;
            }
            let ip = self.shared.settings.address;
            let ip = if *purpose == Purpose::Metrics && ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { ip };
            match accept::listen(SocketAddr::new(ip, *number)) {
                Ok(listener) => {
                    info!(port = number, ?purpose, service = port.frontend, "listening");
                    let door = Rc::new(Door::new(*purpose, Arc::clone(port)));
                    let task = tokio::task::spawn_local(task::lasting(
                        "listener",
                        accept::run(Rc::clone(&self.shared), Rc::clone(&door), listener),
                    ));
                    self.open.insert(*number, (door, AbortOnDropHandle::new(task)));
                }
                Err(error) => {
                    self.failed = true;
                    if !is_retry {
                        warn!(port = number, service = port.frontend, %error, "cannot listen; retrying");
                    }
                }
            }
        }
    }
}
