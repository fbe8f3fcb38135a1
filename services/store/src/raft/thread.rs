//! The consensus thread, and helper threads for work that may wait for the disk.
//!
//! openraft consists of several tasks that wake each other for every write. On a single thread each wake-up is a queue
//! entry instead of a context switch, and append and apply are plain calls. Connections between members are served
//! there too.
//!
//! Only this file of consensus starts threads. In a simulation ([`super::sim`]) there are none: tasks of the single
//! runtime do their work after a simulated delay.

use std::future::Future;
use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};

use daemon::task;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

#[cfg(not(test))]
pub use super::runtime::Runtime;
#[cfg(test)]
pub use super::sim::Runtime;
#[cfg(test)]
use super::sim::{self, Delay};

/// The consensus thread. It stops on [`RaftThread::join`] and on drop.
pub struct RaftThread {
    handle: Handle,
    stop: oneshot::Sender<()>,
    thread: Thread,
}

/// A joinable thread; there is none in a simulation.
pub struct Thread(Option<std::thread::JoinHandle<()>>);

impl Thread {
    fn start(name: &str, work: impl FnOnce(&dyn Fn()) + Send + 'static) -> io::Result<Self> {
        Ok(Thread(Some(std::thread::Builder::new().name(name.into()).spawn(task::thread(name, work))?)))
    }

    /// Blocks until the thread has ended.
    pub fn join(self) {
        if self.0.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a Raft thread panicked");
        }
    }
}

impl RaftThread {
    /// Starts the thread with a runtime of its own.
    ///
    /// # Errors
    /// The operating system cannot start a thread.
    pub fn start() -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel::<()>();
        #[cfg(test)]
        if sim::active() {
            return Ok(RaftThread { handle: Handle::current(), stop, thread: Thread(None) });
        }
        let runtime = Builder::new_current_thread().max_blocking_threads(4).enable_all().build()?;
        let handle = runtime.handle().clone();
        let thread = Thread::start("store-raft", move |_| {
            // A dropped sender also stops the thread.
            let _ = runtime.block_on(task::local::finite("store-raft", stopped));
            runtime.shutdown_background();
        })?;
        Ok(RaftThread { handle, stop, thread })
    }

    /// Runs a future on the thread and returns its result. Tasks that it spawns stay there.
    ///
    /// # Errors
    /// The future panicked.
    pub async fn run<F>(&self, work: F) -> io::Result<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.handle.spawn(task::isolated(work)).await.map_err(io::Error::other)
    }

    /// Returns the runtime of the thread, to spawn tasks on it.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Stops the thread and blocks until it has ended.
    pub fn join(self) {
        drop(self.stop);
        self.thread.join();
    }
}

/// Runs blocking work on the runtime's pool of blocking threads.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    #[cfg(test)]
    if sim::active() {
        return tokio::spawn(task::isolated(async move {
            sim::pause(Delay::Disk).await;
            work()
        }));
    }
    tokio::task::spawn_blocking(work)
}

/// Runs long blocking work on a thread of its own. There is no result to wait for.
///
/// # Errors
/// The operating system cannot start a thread.
pub fn background(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    #[cfg(test)]
    if sim::active() {
        drop(blocking(work));
        return Ok(());
    }
    Thread::start(name, |_| work()).map(drop)
}

/// Runs blocking work that produces a stream of items. Its callback returns false once the receiver is gone.
pub fn produce<T: Send + 'static>(out: mpsc::Sender<T>, work: impl FnOnce(&mut dyn FnMut(T) -> bool) + Send + 'static) {
    #[cfg(test)]
    if sim::active() {
        let mut items = Vec::new();
        work(&mut |item| {
            items.push(item);
            true
        });
        tokio::spawn(task::isolated(async move {
            for item in items {
                if out.send(item).await.is_err() {
                    return;
                }
            }
        }));
        return;
    }
    tokio::task::spawn_blocking(move || work(&mut |item| out.blocking_send(item).is_ok()));
}

/// Runs blocking work that consumes a stream of items.
pub fn consume<T: Send + 'static, R: Send + 'static>(
    mut arrived: mpsc::Receiver<T>,
    work: impl FnOnce(&mut dyn Iterator<Item = T>) -> R + Send + 'static,
) -> JoinHandle<R> {
    #[cfg(test)]
    if sim::active() {
        return tokio::spawn(task::isolated(async move {
            let mut items = Vec::new();
            while let Some(item) = arrived.recv().await {
                items.push(item);
            }
            sim::pause(Delay::Disk).await;
            work(&mut items.into_iter())
        }));
    }
    tokio::task::spawn_blocking(move || work(&mut std::iter::from_fn(|| arrived.blocking_recv())))
}

/// Queue of a [`worker`]. It is a synchronous channel, since waking a thread through an asynchronous one costs more.
pub struct Queue<T> {
    items: Sender<T>,
    #[cfg(test)]
    wake: std::sync::Arc<tokio::sync::Notify>,
}

impl<T> Queue<T> {
    /// Creates a queue without a worker, to which every send fails.
    pub fn closed() -> Self {
        Queue {
            items: channel().0,
            #[cfg(test)]
            wake: std::sync::Arc::default(),
        }
    }

    /// Sends an item to the worker.
    ///
    /// # Errors
    /// The worker has stopped; returns the item.
    pub fn send(&self, item: T) -> Result<(), T> {
        self.items.send(item).map_err(|unsent| unsent.0)?;
        #[cfg(test)]
        self.wake.notify_one();
        Ok(())
    }
}

#[cfg(test)]
impl<T> Drop for Queue<T> {
    fn drop(&mut self) {
        // A simulated worker does not block on the queue, so it has to be woken.
        self.items = channel().0;
        self.wake.notify_one();
    }
}

/// Starts a thread that calls `round` with the next item and the queue, from which it may take more. It ends when
/// `round` returns false or the queue is dropped.
///
/// # Errors
/// The operating system cannot start a thread.
pub fn worker<T: Send + 'static>(
    name: &str,
    mut round: impl FnMut(T, &Receiver<T>) -> bool + Send + 'static,
) -> io::Result<(Queue<T>, Thread)> {
    let (items, waiting) = channel();
    #[cfg(test)]
    let queue = Queue { items, wake: std::sync::Arc::default() };
    #[cfg(not(test))]
    let queue = Queue { items };
    #[cfg(test)]
    if sim::active() {
        tokio::spawn(task::isolated(sim::worker(queue.wake.clone(), waiting, round)));
        return Ok((queue, Thread(None)));
    }
    let thread = Thread::start(name, move |fault_point| {
        while let Ok(first) = waiting.recv() {
            fault_point();
            if !round(first, &waiting) {
                return;
            }
        }
    })?;
    Ok((queue, thread))
}

/// Yields to other tasks of the runtime.
pub async fn yield_now() {
    #[cfg(test)]
    if sim::active() {
        return sim::pause(Delay::Apply).await;
    }
    tokio::task::yield_now().await;
}
