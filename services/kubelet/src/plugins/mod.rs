//! The plugin manager (pluginregistration v1). Plugins announce themselves by creating a socket in `plugins_registry`
//! under the root directory.
//!
//! [`registry`] discovers the sockets and passes each plugin to the [`Handler`] for its type.

pub mod registry;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;

/// A plugin's `GetInfo` response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plugin {
    /// `CSIPlugin`, `DRAPlugin` or `DevicePlugin`.
    pub kind: String,
    /// Driver or resource name.
    pub name: String,
    pub endpoint: PathBuf,
    pub versions: Vec<String>,
}

/// Registers and deregisters plugins of one type.
pub trait Handler: Send + Sync {
    /// Returns the plugin type as reported by `GetInfo`.
    fn kind(&self) -> &'static str;

    /// Validates and activates the plugin. Errors are reported back to it.
    fn register<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, Result<(), HandlerError>>;

    /// Called when the socket is removed, even if registration never completed.
    fn deregister<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, ()>;
}

/// A handler's reason to reject a plugin. Boxed because each plugin type has its own error type.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// One handler per plugin type.
pub type Handlers = Arc<Vec<Arc<dyn Handler>>>;
