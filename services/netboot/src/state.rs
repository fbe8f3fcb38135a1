//! The state that the DHCP, TFTP and HTTP servers share.
//!
//! It holds the [`Table`] of clients, loads the settings file that `machined` writes, and saves the status file that
//! `machined` reads. Both files are on tmpfs. It also limits the number of concurrent transfers: each needs a *slot*.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use daemon::fs::{Events, Watcher, WriteOptions, with_path, write_atomic};
use daemon::{Outcome, task};
use netboot_api::{Clients, Status};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::table::Table;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of changed clients that are logged for one write of the status file.
const MAX_LOGGED_CLIENTS: usize = 20;
const MAX_TRANSFERS: usize = 256;
/// A client needs more than one slot, because a retransmitted TFTP request starts a second, unused transfer.
const MAX_TRANSFERS_PER_ADDRESS: usize = 4;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Default)]
pub struct State {
    table: Mutex<Table>,
    changed: Notify,
    /// Notified after each attempt to open the servers' ports on the network interface.
    link_checked: Notify,
    /// The status that was last written to the file.
    saved: Mutex<Option<Status>>,
    /// The client address of each running transfer. A slot is free again once its `Arc` has been dropped.
    slots: Mutex<Vec<Weak<IpAddr>>>,
}

/// An image file that is open for one transfer. Dropping it frees the transfer's slot.
pub struct Image {
    file: Arc<File>,
    pub size: u64,
    _slot: Arc<IpAddr>,
}

impl Image {
    pub async fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let file = Arc::clone(&self.file);
        task::blocking(move || {
            let mut bytes = vec![0; length];
            file.read_exact_at(&mut bytes, offset)?;
            Ok(bytes)
        })
        .await
    }
}

impl State {
    /// Loads the clients from the status file of the previous run.
    ///
    /// A client's IP address is learned from its DHCP request. A booted machine that waits for its configuration does
    /// not repeat that request, so a restart of this service would lose the address if it were not restored.
    pub fn restore(path: &Path) -> State {
        let status: Status = serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default();
        State { table: Mutex::new(Table { clients: status.clients, ..Table::default() }), ..State::default() }
    }

    /// Runs `change` on the table, with the table's clock set to now, and schedules a write of the status file.
    pub fn update<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock();
        table.now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        self.changed.notify_one();
        change(&mut table)
    }

    /// Records the result of an attempt to open the ports.
    pub fn set_link_error(&self, error: Option<String>) {
        self.update(|table| table.link_error = error);
        self.link_checked.notify_one();
    }

    /// Loads the settings file, and reloads it whenever it changes.
    pub async fn follow(&self, path: &Path) -> Outcome {
        let watcher = Watcher::new(path.parent().unwrap_or(path), Events::Complete).map_err(with_path(path))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        loop {
            let loaded = fs::read(path).and_then(|json| Ok(serde_json::from_slice::<Clients>(&json)?));
            let (settings, error) = match loaded {
                Ok(settings) => (Some(settings), None),
                Err(error) if error.kind() == io::ErrorKind::NotFound => (None, None),
                Err(error) => (None, Some(format!("{}: {error}", path.display()))),
            };
            self.update(|table| {
                table.settings = settings;
                table.settings_error = error;
            });
            watcher.entry_changed(&name).await?;
        }
    }

    /// Writes the status file after changes, at most once in [`STATUS_INTERVAL`].
    pub async fn publish(&self, path: &Path) -> Outcome {
        // Wait for the first attempt to open the ports, so that even the first status reports its result.
        self.link_checked.notified().await;
        loop {
            self.changed.notified().await;
            self.save(path).await?;
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Writes the status file if the status has changed. The status also reports an image that cannot be opened.
    pub async fn save(&self, path: &Path) -> io::Result<()> {
        let (mut status, image) = {
            let table = self.table.lock();
            let error = table.link_error.clone().or_else(|| table.settings_error.clone());
            let image = table.settings.as_ref().map(|settings| settings.image.clone());
            (Status { clients: table.clients.clone(), error }, image)
        };
        if status.error.is_none()
            && let Some(image) = image
            && let Err(error) = open(image).await
        {
            status.error = Some(error.to_string());
        }
        let mut saved = self.saved.lock();
        if saved.as_ref() != Some(&status) {
            write_atomic(path, &serde_json::to_vec(&status)?, WriteOptions::PRIVATE).map_err(with_path(path))?;
            log_changes(&saved.take().unwrap_or_default(), &status);
            *saved = Some(status);
        }
        Ok(())
    }

    /// Opens the image for a client, or records why that fails.
    pub async fn image(&self, mac: &str, peer: IpAddr) -> Option<Image> {
        let path = self.update(|table| {
            let settings = table.settings.as_ref()?;
            Some(settings.other_images.get(mac).unwrap_or(&settings.image).clone())
        })?;
        match self.open_in_slot(path, peer).await {
            Ok(image) => Some(image),
            Err(error) => {
                self.update(|table| table.record_error(mac, error.to_string()));
                None
            }
        }
    }

    async fn open_in_slot(&self, path: PathBuf, peer: IpAddr) -> io::Result<Image> {
        let slot = self.reserve_slot(peer)?;
        let (file, size) = open(path).await?;
        Ok(Image { file: Arc::new(file), size, _slot: slot })
    }

    fn reserve_slot(&self, peer: IpAddr) -> io::Result<Arc<IpAddr>> {
        let mut slots = self.slots.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        let of_peer = slots.iter().filter_map(Weak::upgrade).filter(|holder| **holder == peer).count();
        if slots.len() >= MAX_TRANSFERS || of_peer >= MAX_TRANSFERS_PER_ADDRESS {
            return Err(io::Error::other("too many transfers at once"));
        }
        let slot = Arc::new(peer);
        slots.push(Arc::downgrade(&slot));
        Ok(slot)
    }

    /// Runs a transfer with a timeout, and records its result for the client.
    pub async fn transfer(&self, mac: &str, protocol: &str, work: impl Future<Output = io::Result<()>>) {
        match with_timeout(TRANSFER_TIMEOUT, work).await {
            Ok(()) => self.update(|table| table.record_download(mac)),
            Err(error) => self.update(|table| table.record_error(mac, format!("{protocol}: {error}"))),
        }
    }
}

/// Logs the clients that have changed. For a client without a Machine object in the cluster, this log is the only
/// record.
fn log_changes(old: &Status, new: &Status) {
    if let Some(error) = &new.error
        && new.error != old.error
    {
        tracing::warn!("cannot serve: {error}");
    }
    let changed = new.clients.iter().filter(|(mac, client)| old.clients.get(*mac) != Some(*client));
    for (mac, client) in changed.take(MAX_LOGGED_CLIENTS) {
        let address = client.address.map(tracing::field::display);
        tracing::info!(address, error = client.error.as_deref(), "{mac}: {:?}", client.progress);
    }
}

pub async fn with_timeout<T>(time: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(time, work).await?
}

/// Opens an image file, and returns it with its size.
async fn open(path: PathBuf) -> io::Result<(File, u64)> {
    task::blocking(move || {
        let file = File::open(&path).map_err(with_path(&path))?;
        let size = file.metadata()?.len();
        Ok((file, size))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_can_have_an_image_of_its_own() {
        let other_images = [("a".to_owned(), "/dev/null".into())].into();
        let state = State::default();
        state.update(|table| table.settings = Some(Clients { other_images, ..Clients::default() }));
        assert!(state.image("a", [10, 0, 0, 7].into()).await.is_some());
        // Client b gets the default image, whose path is empty and cannot be opened.
        assert!(state.image("b", [10, 0, 0, 7].into()).await.is_none());
    }

    #[test]
    fn transfers_are_bounded_per_address_and_in_total() {
        let state = State::default();
        let take = |host: u8| state.reserve_slot([10, 0, 0, host].into()).ok();
        // Host 0 asks for more slots than its limit. Then 255 other hosts ask for one each, which exceeds the total.
        let greedy: Vec<_> = (0..9).filter_map(|_| take(0)).collect();
        let others: Vec<_> = (1..=255).filter_map(take).collect();
        assert_eq!(greedy.len(), MAX_TRANSFERS_PER_ADDRESS);
        assert_eq!(others.len(), MAX_TRANSFERS - MAX_TRANSFERS_PER_ADDRESS);
        drop(greedy);
        assert!(take(0).is_some());
    }
}
