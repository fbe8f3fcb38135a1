//! PLACEHOLDER with the interface; helper `nic` replaces this file, and adds the hook's applet (a `pub fn` of this
//! crate, dispatched in services/corten/src/main.rs).

use std::path::Path;
use std::sync::Arc;

use daemon::Outcome;
use device_api::Device;

use crate::Context;
use crate::cdi::Hook;

/// Returns the hook that moves the unit into its pod, if `crate::classes::is_card(device)`.
pub fn hook(_run_dir: &Path, _unit: &str, _device: &Device) -> Option<Hook> {
    None
}

/// Serves the hook, and takes cards back. `context.manager.subscribe()` gives the views; `view.unit(name)` has the
/// `hold` (with `serial`, `class.network`, and `device` as it was before the move). A hold exists before its container
/// is created. `context.client` has the kubelet's identity; `context.note` records Events.
pub async fn serve(_context: Arc<Context>) -> Outcome {
    std::future::pending().await
}
