//! The state of the process. Every change is written to its file before it is published.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use controller::All;
use daemon::task;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::ledger::Ledger;
use crate::ledger_file::LedgerFile;
use crate::view::{AllocationError, Discovered, Entry, View};
use crate::{Flags, cdi, files, network};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Subscribers learn of a change to the ledger this much later, so that their work delays neither the answer to the
/// kubelet nor its next call. Allocations always see the current view.
const NOTIFY_DELAY: Duration = Duration::from_millis(20);
/// A flush right away would hold up the file system's journal while the runtime makes the pod.
const FLUSH_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Refused(#[from] AllocationError),
    #[error("cannot record the allocation: {0}")]
    File(#[from] io::Error),
}

pub struct Manager {
    /// Its lock also orders the changes.
    found: Mutex<Vec<Discovered>>,
    view: watch::Sender<Arc<View>>,
    ledger_file: LedgerFile,
    cdi_file: PathBuf,
    run_dir: PathBuf,
}

impl Manager {
    pub fn open(flags: &Flags) -> Self {
        let ledger_file = LedgerFile::new(&flags.state_dir);
        let mut ledger = ledger_file.read();
        ledger.set_boot_id(std::fs::read_to_string(BOOT_ID).unwrap_or_default().trim());
        Manager {
            found: Mutex::default(),
            view: watch::Sender::new(Arc::new(View::new(&[], ledger))),
            ledger_file,
            cdi_file: flags.cdi_dir.join(cdi::FILE),
            run_dir: flags.run_dir.clone(),
        }
    }

    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view.borrow())
    }

    /// Subscribes to the changes after the current view.
    pub fn subscribe(&self) -> ViewReceiver {
        ViewReceiver(self.view.subscribe())
    }

    /// Replaces the devices with those of a new scan. Blocks.
    pub fn set_devices(&self, devices: Vec<Discovered>) -> io::Result<()> {
        let mut found = self.found.lock();
        let old = self.view();
        let view = View::new(&devices, self.view().ledger.clone());
        let mut needs_flush = false;
        // An empty list may mean the first scan, so the file may be left from an earlier process.
        if found.is_empty() || view.entries != old.entries {
            if view.ledger != old.ledger {
                self.ledger_file.write(&view.ledger)?;
                needs_flush = true;
            }
            self.write_specification(&view)?;
            self.view.send_replace(Arc::new(view));
        }
        *found = devices;
        // Allocations take this lock on an async worker, so it must not be held while waiting for the disk.
        drop(found);
        if needs_flush {
            self.ledger_file.flush();
        }
        Ok(())
    }

    /// Replaces the ledger with the one that `change` derives from the current view.
    pub fn change_ledger(&self, change: impl FnOnce(&View) -> Result<Ledger, AllocationError>) -> Result<(), Error> {
        let found = self.found.lock();
        let old = self.view();
        let ledger = change(&old)?;
        if ledger != old.ledger {
            let view = View::new(&found, ledger);
            // The end of an allocation can bring a device into another class.
            if view.entries != old.entries {
                self.write_specification(&view)?;
            }
            let deleted = self.ledger_file.write(&view.ledger)?;
            self.replace_and_notify_later(view, deleted);
        }
        Ok(())
    }

    fn replace_and_notify_later(&self, view: View, deleted: Option<File>) {
        self.view.send_if_modified(|current| {
            *current = Arc::new(view);
            false
        });
        let sender = self.view.clone();
        let file = self.ledger_file.clone();
        tokio::spawn(task::finite("ledger announcement", async move {
            tokio::time::sleep(NOTIFY_DELAY).await;
            sender.send_modify(|_| ());
            tokio::time::sleep(FLUSH_DELAY).await;
            task::blocking(move || {
                file.flush();
                drop(deleted);
            })
            .await;
        }));
    }

    fn write_specification(&self, view: &View) -> io::Result<()> {
        let describe = |entry: &Entry, name: &str| {
            let mut edits = cdi::Edits::clone(&entry.edits);
            edits.hooks.extend(network::hook(&self.run_dir, name, &entry.device));
            cdi::unit(name, &entry.device, edits)
        };
        let units = view.units().filter(|unit| unit.entry.is_accessible()).map(|unit| describe(unit.entry, unit.name));
        match cdi::specification(units.collect()) {
            Some(specification) => files::write_json(&self.cdi_file, &specification),
            None => files::remove(&self.cdi_file),
        }
    }
}

/// A subscription to the view.
pub struct ViewReceiver(watch::Receiver<Arc<View>>);

impl ViewReceiver {
    /// Returns the newest view, and marks it as seen.
    pub fn latest(&mut self) -> Arc<View> {
        Arc::clone(&self.0.borrow_and_update())
    }

    /// Waits for a view that has not been seen. Cancel-safe.
    pub async fn changed(&mut self) {
        // The manager lasts as long as the process.
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Turns the receiver into an event source for a controller.
    pub fn into_events(self) -> impl Stream<Item = All> {
        stream::unfold(self, async |mut views| {
            views.changed().await;
            Some((All, views))
        })
    }
}
