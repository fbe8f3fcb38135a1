//! Tells others about the devices: Events, the Node's labels, metrics, and the status for machined.

mod events;
mod labels;
mod metrics;

use std::sync::Arc;
use std::time::Duration;

use daemon::Outcome;
use device_api::{Device, DeviceStatus};
use tokio::io::AsyncWriteExt;

use crate::ledger::Allocation;
use crate::view::Entry;
use crate::{Context, files};
pub use events::UNHEALTHY;

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn serve(context: Arc<Context>) -> Outcome {
    tokio::select! {
        () = events::record(&context) => Ok(()),
        () = labels::reconcile(&context) => Ok(()),
        () = metrics::serve(Arc::clone(&context)) => Ok(()),
        ended = serve_status(&context) => ended,
    }
}

async fn serve_status(context: &Arc<Context>) -> Outcome {
    let listener = files::listen(&context.flags.run_dir.join("status.sock"))?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let context = Arc::clone(context);
        // A sensor can take long to read.
        let text = daemon::task::blocking(move || serde_json::to_vec(&statuses(&context))).await?;
        // machined reports its own failure to read.
        let _ = tokio::time::timeout(STATUS_TIMEOUT, stream.write_all(&text)).await;
    }
}

fn statuses(context: &Context) -> Vec<DeviceStatus> {
    let view = context.manager.view();
    let status = |entry: &Entry| DeviceStatus {
        device: Device::clone(&entry.device),
        device_class: entry.class.as_ref().map(|class| class.name.clone()),
        resource_name: entry.class.as_ref().map(|class| class.resource_name.clone()),
        replicas: entry.class.as_ref().map_or(0, |class| class.replicas),
        withheld: entry.withheld.as_ref().map(ToString::to_string),
        allocations: view.allocations_of(entry).map(Allocation::status).collect(),
        sensors: device_inventory::sensors(&context.flags.host_root, &entry.device),
    };
    view.entries.iter().map(status).collect()
}
