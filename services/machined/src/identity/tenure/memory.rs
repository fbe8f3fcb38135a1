//! Keeps the revocations of machines across a restore of the store.
//!
//! A control-plane machine merges every tenure that it sees into [`Machine::tenures`], and saves the result on its
//! STATE partition. A Lease that lacks something of this memory is *outdated*, and is written again. The rule is
//! [`Tenure::merged`].

use std::collections::{BTreeSet, HashMap};
use std::io::ErrorKind;

use client::Client;
use daemon::Failure;
use daemon::fs::WriteOptions;
use node_services::tenure::Tenure;
use serde_json::Value;
use tonic::Status;

use super::Record;
use crate::host::blocking::{STATE_READS, STATE_WRITES};
use crate::host::files::{self, FileError};
use crate::host::retry;
use crate::machine::{Machine, Paths};

/// A JSON object that maps each node name to the annotations of its Lease.
pub(super) const FILE: &str = "/var/lib/corten/node-certificates.json";

pub(super) async fn load(machine: &Machine) {
    match STATE_READS.run_with(&machine.paths, read).await {
        Ok(tenures) => drop(machine.tenures.send_replace(tenures)),
        Err(error) => machine.console_warn(&format!("revocations of machines may be forgotten: {FILE}: {error}")),
    }
}

fn read(paths: &Paths) -> std::io::Result<HashMap<String, Tenure>> {
    let stored: HashMap<String, Value> = match std::fs::read(paths.at(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => HashMap::new(),
        json => serde_json::from_slice(&json?)?,
    };
    Ok(stored.into_iter().map(|(node, annotations)| (node, Tenure::read(|name| annotations[name].as_str()))).collect())
}

/// Saves the memory after each change. This runs beside the watch, so that a slow disk delays no revocation, and so
/// that many changes share one write.
pub(super) async fn keep_saved(machine: &Machine) {
    let mut changes = machine.tenures.subscribe();
    // `changed` cannot fail, because the channel's sender lives as long as the machine.
    while changes.changed().await.is_ok() {
        retry::until_ok("saving the revocations of machines", || save(machine)).await;
    }
}

async fn save(machine: &Machine) -> Result<(), FileError> {
    let entry = |(node, tenure): (&String, &Tenure)| (node.clone(), Value::from_iter(tenure.annotations()));
    let json = machine.tenures.borrow().iter().map(entry).collect::<Value>().to_string();
    let path = machine.paths.at(FILE);
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    let write = move || files::replace(&path, json.as_bytes(), WriteOptions::PRIVATE.durable());
    STATE_WRITES.run(write).await
}

/// Merges a stored tenure into the memory, and returns the result.
fn remember(machine: &Machine, node: &str, stored: &Tenure, keep_holder: bool) -> Tenure {
    let mut merged = Tenure::default();
    machine.tenures.send_if_modified(|tenures| {
        let remembered = tenures.entry(node.to_owned()).or_default();
        merged = stored.merged(remembered, keep_holder);
        std::mem::replace(remembered, merged.clone()) != merged
    });
    merged
}

/// The node names whose Leases are outdated.
#[derive(Default)]
pub(super) struct Outdated(BTreeSet<String>);

impl Outdated {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes in one Lease. A revoked holder stays revoked in the memory until [`Self::reapply`] has decided.
    pub(super) fn observe(&mut self, machine: &Machine, node: String, stored: &Tenure) {
        if remember(machine, &node, stored, false) != *stored {
            self.0.insert(node);
        }
    }

    /// Takes in the list of all Leases, from which remembered names may be missing.
    pub(super) fn observe_all(&mut self, machine: &Machine, mut stored: HashMap<String, Tenure>) {
        for node in machine.tenures.borrow().keys() {
            stored.entry(node.clone()).or_default();
        }
        for (node, tenure) in stored {
            self.observe(machine, node, &tenure);
        }
    }

    /// Writes the outdated Leases. Those that fail stay outdated. `members` lists the names of the store's members.
    pub(super) async fn reapply<F: Future<Output = Result<Vec<String>, Status>>>(
        &mut self,
        machine: &Machine,
        api: &Client,
        members: &impl Fn() -> F,
    ) {
        for node in std::mem::take(&mut self.0) {
            if let Err(error) = reapply(machine, api, &node, members).await {
                tracing::warn!(node, "failed to reapply the revocations of machines; retrying: {error}");
                self.0.insert(node);
            }
        }
    }
}

async fn reapply<F: Future<Output = Result<Vec<String>, Status>>>(
    machine: &Machine,
    api: &Client,
    node: &str,
    members: &impl Fn() -> F,
) -> Result<(), Failure> {
    let record = Record::get(api, node).await?;
    let is_holder_revoked =
        machine.tenures.borrow().get(node).is_some_and(|own| own.has_revoked_holder_of(&record.tenure));
    // A member of the store claims its own name, and revokes its predecessor when it does.
    let keep_holder = is_holder_revoked && members().await?.iter().any(|member| member == node);
    let merged = remember(machine, node, &record.tenure, keep_holder);
    if merged != record.tenure {
        record.change(api, |tenure| *tenure = merged).await?;
        machine.console_info(&format!("reapplied the record of valid and revoked certificates for node {node}"));
    }
    Ok(())
}
