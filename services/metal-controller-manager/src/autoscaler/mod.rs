//! The cluster autoscaler for bare metal. It wakes the Machines on which pending pods would fit, and drains the
//! Machines that are not needed so that they can *sleep*, which means that they are powered off and have no Node.
//!
//! The autoscaler only sets `status.autoscaler.sleep` of a Machine. The controller in [`crate::fleet`] then switches
//! the server off or on. The autoscaler must remove pods only by eviction, and must never put a Machine to sleep that
//! it could not wake.
//!
//! [`watches`] keep the [`cluster_state`] up to date, [`plan`] decides, and [`api`] writes. [`scaler`] connects them.

mod api;
mod cluster_state;
mod kinds;
mod plan;
mod pod_events;
mod scaler;
mod watches;

use std::path::Path;

use client::Client;
use daemon::{Outcome, task};
use tokio::sync::oneshot;

use api::AutoscalerApi;

/// 4 MiB, like the threads of the main runtime. Evaluating the CEL expressions of device selectors needs a deep stack.
const STACK_SIZE: usize = 4 << 20;

/// Runs the autoscaler until the future is dropped.
///
/// Tenants can cause a lot of work by creating pods. The autoscaler therefore gets a thread and a connection of its
/// own, so that it cannot delay repairs or load balancers.
pub async fn run(kubeconfig: &Path) -> Outcome {
    let client = Client::from_kubeconfig(kubeconfig)?;
    // Dropping the receiver tells the thread to stop.
    let (mut error_sender, error_receiver) = oneshot::channel();
    std::thread::Builder::new().name("autoscaler".to_owned()).stack_size(STACK_SIZE).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(task::local::finite("autoscaler", async {
                tokio::select! {
                    biased;
                    () = error_sender.closed() => {}
                    () = serve(&client) => {}
                }
            })),
            Err(error) => drop(error_sender.send(error)),
        }
    })?;
    // The thread only ends by itself if its runtime cannot be built or it panics.
    Err(error_receiver.await?.into())
}

/// Watching all pods is expensive, so the scaler only runs while some pool or Machine needs it.
async fn serve(client: &Client) {
    let api = AutoscalerApi::start(client).await;
    loop {
        api.wait_for_work().await;
        scaler::run(client, &api).await;
    }
}
