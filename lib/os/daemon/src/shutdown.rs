//! A shutdown signal that is broadcast to all tasks of a process.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::task;

/// A cloneable handle for awaiting shutdown.
#[derive(Clone, Debug)]
pub struct Shutdown(watch::Receiver<bool>);

/// Triggers the paired [`Shutdown`], explicitly or on drop.
#[derive(Debug)]
pub struct ShutdownTrigger(watch::Sender<bool>);

impl ShutdownTrigger {
    pub fn trigger(&self) {
        self.0.send_replace(true);
    }
}

impl Shutdown {
    /// Creates a manually triggered shutdown, for tests and nested servers.
    pub fn pair() -> (ShutdownTrigger, Shutdown) {
        let (sender, receiver) = watch::channel(false);
        (ShutdownTrigger(sender), Shutdown(receiver))
    }

    /// Creates a shutdown that SIGTERM or SIGINT triggers.
    ///
    /// # Errors
    /// The signal handlers cannot be installed.
    pub fn on_signals() -> std::io::Result<Shutdown> {
        let (trigger, shutdown) = Shutdown::pair();
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        tokio::spawn(task::lasting("signals", async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            task::begin_shutdown();
            trigger.trigger();
            // Keep the sender alive so that late clones still read `true`, not an error.
            std::future::pending::<()>().await;
        }));
        Ok(shutdown)
    }

    /// Waits until shutdown is triggered.
    pub async fn wait(&self) {
        let mut receiver = self.0.clone();
        // An error means that the trigger was dropped, which also counts as a shutdown.
        let _ = receiver.wait_for(|ended| *ended).await;
    }

    /// Returns true if the trigger has fired or was dropped.
    pub fn triggered(&self) -> bool {
        *self.0.borrow() || self.0.has_changed().is_err()
    }
}
