//! The cluster autoscaler for bare metal. It wakes the Machines on which pending pods would fit, and drains the
//! Machines that are not needed so that they can *sleep*, which means that they are powered off and have no Node.
//!
//! The autoscaler only sets `status.autoscaler.sleep` of a Machine. The controller in [`crate::fleet`] then switches
//! the server off or on. It must never remove a pod other than by eviction, or put a Machine to sleep that it could not
//! wake.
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

/// The same size as for the threads of the main runtime. Device selectors are CEL expressions, which nest deeply.
const STACK_SIZE: usize = 4 << 20;

/// Runs the autoscaler until the future is dropped.
///
/// Tenants control how much work the autoscaler has. It therefore gets a thread and a connection of its own, so that it
/// cannot delay repairs or load balancers.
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
