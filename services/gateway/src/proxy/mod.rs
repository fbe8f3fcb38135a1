//! The proxy, which serves a routing [`Table`] on threads of its own.
//!
//! One thread listens on the [`ports`] and hands each connection to the least loaded [`worker`], where the connection
//! stays. All limits are in [`state::Shared`], and so apply to the whole node. Only backend connections belong to one
//! worker.
//!
//! An HTTP/1.1 request costs no new task or timer: the task of the client's connection writes it to a pooled
//! connection and reads the response from there. [`accept`] detects the protocol, [`serve1`] and [`serve2`] speak
//! HTTP/1.1 and HTTP/2 with clients, [`forward`] applies the rules, and [`backend`] speaks with the endpoints. Only the
//! annotations of an Ingress, which [`policy`] applies, make a request more expensive.

mod accept;
mod accounting;
mod backend;
mod body;
mod forward;
mod headers;
mod metrics;
mod origin;
mod policy;
mod ports;
mod serve1;
mod serve2;
mod socket;
mod state;
mod watchdog;
mod worker;

use std::io;
use std::sync::Arc;

use daemon::{Shutdown, task};
use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, oneshot};

use self::ports::{BindAttempt, Ports};
pub use self::state::Settings;
use self::state::Shared;
use self::worker::Workers;
use crate::model::Table;

/// The handle of the proxy's threads. Dropping it ends all connections.
pub struct Proxy {
    commands: mpsc::UnboundedSender<Command>,
    ended: Shutdown,
}

enum Command {
    /// The sender is dropped once the table is in use.
    Serve(Arc<Table>, oneshot::Sender<()>),
    Withdraw,
    Close,
}

impl Proxy {
    /// Starts the threads, which open no port before the first table.
    ///
    /// # Errors
    /// A thread or its runtime cannot be created.
    pub(crate) fn start(settings: Settings) -> io::Result<Proxy> {
        let (commands, receiver) = mpsc::unbounded_channel();
        let (running, ended) = Shutdown::pair();
        let shared = Arc::new(Shared::new(settings));
        let workers = Workers::start(&shared)?;
        start_thread("accept", move || async move {
            run(&shared, workers, receiver).await;
            // This completes `Proxy::ended`.
            drop(running);
        })?;
        Ok(Proxy { commands, ended })
    }

    /// Switches to a new routing table. Existing connections stay open, and use the new table from their next request
    /// on.
    pub(crate) async fn serve(&self, table: Arc<Table>) {
        let (done, applied) = oneshot::channel();
        let _ = self.commands.send(Command::Serve(table, done));
        let _ = applied.await;
    }

    /// Closes the presence port. The elected leader of all gateways stays connected to this port to see that the
    /// gateway is alive. Once the port is closed, the leader stops directing clients to this node.
    pub(crate) fn withdraw(&self) {
        let _ = self.commands.send(Command::Withdraw);
    }

    /// Closes all ports and idle connections. The proxy ends when the last active connection has ended.
    pub(crate) fn close(&self) {
        let _ = self.commands.send(Command::Close);
    }

    pub(crate) async fn ended(&self) {
        self.ended.wait().await;
    }
}

/// Runs a supervised task on a new thread, with a runtime for tasks that are not `Send`.
fn start_thread<F: Future<Output = ()>>(
    name: &'static str,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<()> {
    let (report, started) = std::sync::mpsc::channel();
    std::thread::Builder::new().name(format!("gateway-{name}")).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
            Ok(runtime) => {
                let _ = report.send(Ok(()));
                runtime.block_on(task::local::lasting(name, work()));
            }
            Err(error) => {
                let _ = report.send(Err(error));
            }
        }
    })?;
    started.recv().map_err(io::Error::other)?
}

async fn run(shared: &Arc<Shared>, workers: Workers, mut commands: mpsc::UnboundedReceiver<Command>) {
    let mut ports = Ports::new(Arc::clone(shared), workers);
    let mut table = None::<Arc<Table>>;
    let mut is_presence_port_open = true;
    let mut ticks = shared.settings.ticks();
    loop {
        tokio::select! {
            command = commands.recv() => {
                let mut done = None;
                match command {
                    None => return,
                    Some(Command::Serve(new, sender)) => {
                        table = Some(new);
                        done = Some(sender);
                    }
                    Some(Command::Withdraw) => is_presence_port_open = false,
                    Some(Command::Close) => {
                        table = None;
                        shared.connections.close();
                    }
                }
                let served = if shared.connections.is_closed() { None } else { table.as_deref() };
                ports.reconcile(served, is_presence_port_open).await;
                // Tell `Proxy::serve` that the table is in use.
                drop(done);
            }
            _ = ticks.tick() => {
                shared.tick();
                ports.bind_missing(BindAttempt::Retry);
            }
            // The last connection has ended after `Command::Close`.
            () = shared.connections.wait() => return,
        }
    }
}
