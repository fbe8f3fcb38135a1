//! The state of the process. Every change is on file before anybody learns of it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use crate::ledger::Ledger;
use crate::view::{Entry, Found, Refusal, View};
use crate::{Flags, cdi, files, network};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("cannot record the allocation: {0}")]
    File(#[from] io::Error),
}

pub struct Manager {
    /// Its lock also orders the changes.
    found: Mutex<Vec<Found>>,
    view: watch::Sender<Arc<View>>,
    ledger_file: PathBuf,
    cdi_file: PathBuf,
    run_dir: PathBuf,
}

impl Manager {
    /// Reads the ledger. Only a power cut can damage it, and then no container is running.
    pub fn open(flags: &Flags) -> Self {
        let ledger_file = flags.state_dir.join("ledger.json");
        let ledger = files::read_json(&ledger_file).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(%error, "starting with an empty ledger");
            }
            Ledger::default()
        });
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
    pub fn subscribe(&self) -> Views {
        Views(self.view.subscribe())
    }

    /// Replaces the devices with those of a new scan.
    pub fn set_devices(&self, devices: Vec<Found>) -> io::Result<()> {
        let mut found = self.found.lock();
        let (old, view) = (self.view(), View::new(&devices, self.view().ledger.clone()));
        // Without any device before, this may be the first scan, and the file that of another process.
        if found.is_empty() || view.entries != old.entries {
            self.write_specification(&view)?;
            self.view.send_replace(Arc::new(view));
        }
        *found = devices;
        Ok(())
    }

    /// Replaces the ledger with the one that `change` derives from the current view.
    pub fn change_ledger(&self, change: impl FnOnce(&View) -> Result<Ledger, Refusal>) -> Result<(), Error> {
        let found = self.found.lock();
        let old = self.view();
        let ledger = change(&old)?;
        if ledger != old.ledger {
            let view = View::new(&found, ledger);
            // The end of a hold can bring a device into another class.
            if view.entries != old.entries {
                self.write_specification(&view)?;
            }
            files::write_json(&self.ledger_file, &view.ledger)?;
            self.view.send_replace(Arc::new(view));
        }
        Ok(())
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
pub struct Views(watch::Receiver<Arc<View>>);

impl Views {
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
}
