//! Shows a pod's cards in an Event and in an annotation, which has the fields of Multus's `network-status`.

use std::sync::Arc;

use client::{Patch, resource};
use daemon::backoff::Backoff;
use daemon::task;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tracing::debug;

use super::plan::Attachment;
use crate::Context;
use crate::ledger::PodReference;

/// The reason of the Event, as with Multus.
pub const REASON: &str = "AddedInterface";
const ANNOTATION: &str = "corten.dev/network-status";
const QUEUE_CAPACITY: usize = 256;
/// The attempts for each annotation while the API server cannot be reached.
const ATTEMPTS: usize = 8;

pub fn message(record: &Attachment) -> String {
    let addresses: Vec<String> = record.addresses.iter().map(ToString::to_string).collect();
    format!("Add {} [{}] from {} ({})", record.interface, addresses.join(" "), record.class, record.device)
}

fn entry(record: &Attachment) -> Value {
    let mac: Vec<String> = record.original.address.iter().map(|byte| format!("{byte:02x}")).collect();
    let ips: Vec<_> = record.addresses.iter().map(ipnet::IpNet::addr).collect();
    let device = json!({"type": "pci", "version": "1.1.0", "pci": {"pci-address": record.device}});
    json!({"name": record.class, "interface": record.interface, "ips": ips, "mac": mac.join(":"), "device-info": device})
}

/// Writes the annotations in order and in the background. Like Events, they are best effort.
pub struct Publisher(mpsc::Sender<(PodReference, Patch)>);

impl Publisher {
    pub fn start(context: Arc<Context>) -> Self {
        let (sender, mut waiting) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(task::lasting("card status", async move {
            while let Some((pod, patch)) = waiting.recv().await {
                write(&context, &pod, &patch).await;
            }
        }));
        Publisher(sender)
    }

    pub fn publish(&self, pod: PodReference, cards: &[Attachment]) {
        let text = cards.iter().map(entry).collect::<Value>().to_string();
        // The UID keeps it off a later pod of the same name.
        let patch = json!({"metadata": {"uid": pod.uid, "annotations": {ANNOTATION: text}}});
        if self.0.try_send((pod, Patch::Merge(patch))).is_err() {
            debug!("dropping the status of a pod's cards");
        }
    }
}

async fn write(context: &Context, pod: &PodReference, patch: &Patch) {
    let mut backoff = Backoff::default();
    for _ in 0..ATTEMPTS {
        // A node may change its pods only through their status.
        let patched = context.client.patch(resource::PODS, Some(&pod.namespace), &pod.name, Some("status"), patch);
        let Err(error) = patched.await else { return };
        debug!(%error, pod = pod.name, "cannot annotate a pod with its cards");
        if error.status().is_some_and(|status| status.code < 500) {
            return;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
