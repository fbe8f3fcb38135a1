//! Drives the connection behind a netlink handle: the future that sends the handle's requests and reads the replies.
//!
//! The kernel executes a request inside the system call that sends it, even on a non-blocking socket. Most requests
//! take the RTNL lock, for which they can wait for minutes while many pods start. A service's connection therefore runs
//! on a thread of its own, where it holds up neither an async worker nor the pool of blocking threads.

use std::io;
use std::thread;

use daemon::task;
use futures_util::future::BoxFuture;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

/// A running connection. Dropping this value stops the connection and closes its socket.
#[derive(Debug)]
pub struct Driver {
    _stop: oneshot::Sender<()>,
}

impl Driver {
    /// Starts polling `connection`, whose socket must be registered with the current tokio runtime.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn start(connection: BoxFuture<'static, ()>) -> io::Result<Driver> {
        let (stop, stopped) = oneshot::channel();
        let until_stopped = async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = connection => {}
            }
        };
        let runtime = Handle::current();
        if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
            // Such a runtime already has a thread for one job, as in the CNI plugin. A second thread would only add
            // context switches to every request.
            tokio::spawn(task::isolated(until_stopped));
        } else {
            let thread = thread::Builder::new().name("netlink".to_owned());
            thread.spawn(task::isolated_blocking(move || runtime.block_on(until_stopped)))?;
        }
        Ok(Driver { _stop: stop })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_connection_runs_on_its_own_thread_until_its_driver_is_dropped() {
        let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
        let connection = async move {
            report.send(thread::current().name().map(str::to_owned)).unwrap();
            std::future::pending::<()>().await;
        };
        let driver = Driver::start(connection.boxed()).unwrap();
        assert_eq!(reports.recv().await, Some(Some("netlink".to_owned())));
        drop(driver);
        assert_eq!(reports.recv().await, None);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_kernel_answers_through_that_thread() {
        let loopback = crate::Handle::new().unwrap().link_by_name("lo").await.unwrap();
        assert_eq!(loopback.unwrap().index, 1);
    }
}
