//! Values that are reloaded when the files they were read from change, such as a certificate with its key.
//!
//! The files are checked and read synchronously, because rustls asks for certificates from synchronous code. They
//! should therefore be small and on a local file system.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::Failure;

/// [`Reloading::generation`] checks the files at most this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A value that is loaded again when one of its files has been replaced. Clones share the value.
///
/// If loading fails, for example because the certificate is already new and the key is still old, the previous value
/// stays in use.
#[derive(Clone)]
pub struct Reloading<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    paths: Vec<PathBuf>,
    load: Box<dyn Fn() -> Result<T, Failure> + Send>,
    value: T,
    generation: u64,
    /// The version of each file at the last attempt to load, or `None` if a file was missing.
    versions: Option<Vec<Version>>,
    checked: Instant,
}

/// The metadata by which a changed file is recognized.
#[derive(PartialEq)]
struct Version {
    inode: u64,
    size: u64,
    modified: Option<SystemTime>,
}

impl<T: Clone> Reloading<T> {
    /// Loads the first value; `load` must read no other files than `paths`.
    ///
    /// # Errors
    /// Fails if this first call of `load` fails. The errors of later calls are only logged.
    pub fn new<E: Into<Failure>>(paths: &[&Path], load: impl Fn() -> Result<T, E> + Send + 'static) -> Result<Self, E> {
        let paths: Vec<PathBuf> = paths.iter().map(PathBuf::from).collect();
        // Read the versions before loading, so that a change in between causes a reload.
        let versions = versions(&paths);
        let value = load()?;
        let load = Box::new(move || load().map_err(Into::into));
        Ok(Self(Arc::new(Mutex::new(State { paths, load, value, generation: 0, versions, checked: Instant::now() }))))
    }

    /// Returns the value, after reloading it if a file has changed.
    pub fn current(&self) -> T {
        let mut state = self.lock();
        state.refresh();
        state.value.clone()
    }

    /// Returns the number of reloads so far. A client replaces its connections when this number changes.
    ///
    /// The result may be up to a second out of date, which makes the call cheap enough for every request.
    pub fn generation(&self) -> u64 {
        let mut state = self.lock();
        if state.checked.elapsed() >= CHECK_INTERVAL {
            state.refresh();
        }
        state.generation
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> State<T> {
    fn refresh(&mut self) {
        self.checked = Instant::now();
        let found = versions(&self.paths);
        // If a file is missing, keep the value until the file is back.
        if found.is_none() || found == self.versions {
            return;
        }
        self.versions = found;
        match (self.load)() {
            Ok(value) => {
                self.value = value;
                self.generation += 1;
                tracing::info!(files = ?self.paths, "reloaded");
            }
            Err(error) => tracing::warn!(files = ?self.paths, %error, "failed to reload; keeping the previous content"),
        }
    }
}

fn versions(paths: &[PathBuf]) -> Option<Vec<Version>> {
    let version =
        |file: std::fs::Metadata| Version { inode: file.ino(), size: file.size(), modified: file.modified().ok() };
    paths.iter().map(|path| path.metadata().ok().map(version)).collect()
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reloading")
    }
}
