//! The proxy's worker threads. Each runs a single-threaded runtime with its own backend connections and timeouts, and a
//! client connection stays on the worker that it was dispatched to.

use std::cell::Cell;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use daemon::task;
use http::HeaderValue;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::accounting::Account;
use super::backend::Pool;
use super::state::{BoundPort, Client, Shared, Slots, Usage, network};
use super::watchdog::Watchdogs;
use super::{accept, start_thread};

/// The connections that may wait for one worker. Further ones wait in the kernel's backlog.
const QUEUE_CAPACITY: usize = 64;

/// A connection on its way to a worker. It already counts against all connection limits.
struct Accepted {
    stream: std::net::TcpStream,
    address: IpAddr,
    bound: Arc<BoundPort>,
    /// The counts of all connections and streams of this client.
    usage: Arc<Usage>,
    /// The resource usage of this connection, which the limiter reads when it has to close connections.
    account: Arc<Account>,
    /// While held, these count the connection for its client, for its worker, and for the drain at shutdown.
    guards: (Slots, Slots, TaskTrackerToken),
}

/// The accepting thread's handle of one worker.
struct Handle {
    queue: mpsc::Sender<Accepted>,
    /// Counts the worker's connections: each connection holds a clone.
    connections: Slots,
}

/// How busy a worker is. The fields are compared in order, so a full queue outweighs any number of connections.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    is_queue_full: bool,
    connections: usize,
}

/// The handles of all workers. The workers end when this value is dropped.
pub struct Workers {
    shared: Arc<Shared>,
    handles: Vec<Handle>,
    /// Tells all workers to wake their connections, because a port may have begun to drain.
    drains: watch::Sender<()>,
}

impl Workers {
    /// Starts as many threads as the settings ask for.
    ///
    /// # Errors
    /// A thread or its runtime cannot be created.
    pub fn start(shared: &Arc<Shared>) -> io::Result<Workers> {
        let mut workers = Workers { shared: Arc::clone(shared), handles: Vec::new(), drains: watch::Sender::new(()) };
        for _ in 0..shared.settings.threads {
            let (queue, accepted) = mpsc::channel(QUEUE_CAPACITY);
            let shared = Arc::clone(shared);
            let drains = workers.drains.subscribe();
            start_thread("proxy", move || Worker::new(shared).run(accepted, drains))?;
            workers.handles.push(Handle { queue, connections: Slots::default() });
        }
        Ok(workers)
    }

    /// Hands a connection to the worker with the fewest connections, or closes it if its client has too many open.
    pub async fn dispatch(&self, stream: std::net::TcpStream, address: IpAddr, bound: &Arc<BoundPort>) {
        let shared = &self.shared;
        let usage = shared.usage(address);
        let Some(slot) = shared.admit(&usage) else {
            shared.metrics.refused.fetch_add(1, Ordering::Relaxed);
            return;
        };
        // Avoid workers whose queue is full, since waiting for room in a queue would block the accept loop.
        let load = |worker: &&Handle| Load {
            is_queue_full: worker.queue.capacity() == 0,
            connections: worker.connections.used(),
        };
        let Some(worker) = self.handles.iter().min_by_key(load) else { return };
        let account = shared.limiter.open(network(address));
        let guards = (slot, worker.connections.clone(), shared.connections.token());
        // Sending fails only if the worker has died, which ends the process.
        let _ = worker.queue.send(Accepted { stream, address, bound: Arc::clone(bound), usage, account, guards }).await;
    }

    /// Wakes all connections, so that they notice if their port is being drained.
    pub fn wake_connections(&self) {
        self.drains.send_replace(());
    }
}

struct Worker {
    shared: Arc<Shared>,
    /// The connections to backends.
    pool: Rc<Pool>,
    /// The timers that enforce the timeouts of connections.
    watchdogs: Rc<Watchdogs>,
}

impl Worker {
    fn new(shared: Arc<Shared>) -> Worker {
        let pool = Rc::new(Pool::new(shared.settings.threads, Arc::clone(&shared.buffered)));
        Worker { shared, pool, watchdogs: Rc::default() }
    }

    async fn run(self, mut queue: mpsc::Receiver<Accepted>, mut drains: watch::Receiver<()>) {
        let mut ticks = self.shared.settings.ticks();
        loop {
            tokio::select! {
                accepted = queue.recv() => match accepted {
                    Some(accepted) => self.serve(accepted),
                    None => return,
                },
                Ok(()) = drains.changed() => self.watchdogs.wake_all(),
                _ = ticks.tick() => {
                    self.watchdogs.tick();
                    self.pool.tick();
                }
            }
        }
    }

    fn serve(&self, Accepted { stream, address, bound, usage, account, guards }: Accepted) {
        let header = HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static("unknown"));
        let client = Client {
            shared: Arc::clone(&self.shared),
            pool: Rc::clone(&self.pool),
            watchdogs: Rc::clone(&self.watchdogs),
            watchdog: self.watchdogs.start(Some(Arc::clone(&account))),
            account: Arc::clone(&account),
            // These are the client's address and the port that it connected to, as header values for backends.
            forwarded: (header, bound.port().number.into()),
            bound,
            usage,
            address,
            server_name: None,
            upgraded: Cell::new(None),
        };
        let task = tokio::task::spawn_local(task::local::isolated(async move {
            match TcpStream::from_std(stream) {
                Ok(stream) => accept::serve(stream, client).await,
                Err(error) => tracing::warn!(%error, "cannot register a connection"),
            }
            drop(guards);
        }));
        // This lets the limiter abort the task when it has to close connections.
        account.attach(task.abort_handle());
    }
}
