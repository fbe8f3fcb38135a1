//! Makes containerd load the runtime handlers, such as NVIDIA's, that come with a layer (an optional image with drivers
//! and programs). containerd reads its configuration only when it starts.

use daemon::Outcome;
use init_api::Request;

use super::mount;
use crate::machine::Machine;

/// containerd's configuration imports the files in this directory of every layer.
const DIRECTORY: &str = "etc/containerd/conf.d";

/// Restarts containerd if the layer has handlers and was mounted after containerd started. Containers keep running.
pub(super) async fn restart_containerd_if_needed(machine: &Machine, layer: &str) -> Outcome {
    // The modification time of containerd's socket is the time at which containerd started.
    let started = std::fs::metadata(machine.paths.containerd()).and_then(|socket| socket.modified());
    let is_newer = match (started, mount::mounted_at(&machine.paths, layer)) {
        (Ok(started), Some(mounted)) => mounted > started,
        _ => false,
    };
    let handlers = mount::mount_point(&machine.paths, layer).join(DIRECTORY);
    if is_newer && tokio::fs::metadata(handlers).await.is_ok_and(|found| found.is_dir()) {
        tracing::info!("restarting containerd for the layer {layer}");
        machine.init.call(Request::ServiceRestart("containerd".to_owned())).await?;
    }
    Ok(())
}
