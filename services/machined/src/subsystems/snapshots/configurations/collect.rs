//! Reads the stored configurations of the cluster's machines through their machine APIs.
//!
//! The stored configuration is the one of the next boot. It includes a staged change, but never one that is on trial.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use daemon::Failure;
use futures_util::{StreamExt as _, stream};
use machine_api::v1::{ClusterMachine, GetConfigRequest, VersionRequest};
use machine_config::{Config, Document, Role};
use pki::{Ca, IssueRequest, Roots};
use rustls::ClientConfig;
use serde_json::Value;

use super::{USER, plan};
use crate::config;
use crate::machine::Paths;

const CONCURRENCY: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps a worker from filling the memory or the backup. A response holds the configuration twice.
const MAX_RESPONSE_BYTES: usize = 2 << 20;
const MAX_REASON_CHARACTERS: usize = 200;

/// The outcome for each machine, by name.
#[derive(Default)]
pub(super) struct Collected {
    pub(super) read: BTreeMap<String, config_backup::Machine>,
    pub(super) failures: BTreeMap<String, String>,
}

/// Asks all `machines`. `members` has the names of the store's members.
pub(super) async fn all(
    paths: &Paths,
    config: &Config,
    machines: Vec<ClusterMachine>,
    members: &[String],
) -> Result<Collected, Failure> {
    let tls = &credentials(config)?;
    let ca_key = &config::read_stored(paths).await?.tree()["machine"]["ca"]["key"].clone();
    let ask = |machine: ClusterMachine| async move {
        let reading = async {
            // A worker writes its own address, and must not make the control plane resolve a name or choose a port.
            machine.address.parse::<IpAddr>()?;
            read(&machine, tls.clone(), members.contains(&machine.name), ca_key).await
        };
        let outcome = tokio::time::timeout(TIMEOUT, reading).await;
        (machine.name, outcome.unwrap_or_else(|_| Err("it does not answer".into())))
    };
    let mut outcomes = stream::iter(machines).map(ask).buffer_unordered(CONCURRENCY);
    let mut collected = Collected::default();
    while let Some((name, outcome)) = outcomes.next().await {
        match outcome {
            Ok(machine) => drop(collected.read.insert(name, machine)),
            Err(error) => drop(collected.failures.insert(name, reason(&error))),
        }
    }
    Ok(collected)
}

/// Issues an administrator's certificate, because workers serve no other machines. Its key never leaves the memory.
fn credentials(config: &Config) -> Result<ClientConfig, Failure> {
    let Role::ControlPlane(keys) = &config.role else { return Err("a worker cannot issue certificates".into()) };
    let request = IssueRequest {
        common_name: USER.to_owned(),
        organizations: vec![machine_api::ADMIN.to_owned()],
        valid_for_days: 1,
        ..IssueRequest::default()
    };
    let issued = Ca::from_pem(&config.machine.ca_cert, &keys.machine_ca_key)?.issue(request)?;
    let mut tls = Roots::from_pem(config.machine.trusted_cas().as_bytes())?.client();
    pki::present(&mut tls, pki::certified_key(issued.cert_pem.as_bytes(), issued.key_pem.as_bytes())?);
    Ok(tls)
}

async fn read(
    machine: &ClusterMachine,
    tls: ClientConfig,
    is_member: bool,
    ca_key: &Value,
) -> Result<config_backup::Machine, Failure> {
    // A Node can list any address, so the certificate must have the Node's name.
    let address = machine.address.clone();
    let client = machine_client::open_as(&address, Some(&machine.name), tls).await?;
    let mut client = client.max_decoding_message_size(MAX_RESPONSE_BYTES);
    let version = client.version(VersionRequest {}).await?.into_inner().version;
    let config = client.get_config(GetConfigRequest {}).await?.into_inner().stored;
    // The fields are not validated, since the machine may run a later release.
    let document = daemon::task::blocking(move || Document::read("config", &config).ok()).await;
    let document = document.ok_or("its stored configuration is not valid YAML")?;
    if !plan::is_trusted(document.tree(), is_member, ca_key) {
        return Err("it claims to be a control plane, but is not a member of the store".into());
    }
    Ok(config_backup::Machine { name: machine.name.clone(), address, version, config: document.text().to_owned() })
}

/// Describes an error in one short line, since a worker may have chosen its text.
fn reason(error: &Failure) -> String {
    let text = match error.downcast_ref::<tonic::Status>() {
        Some(status) => status.message().to_owned(),
        None => daemon::chain(&**error),
    };
    text.chars().filter(|character| !character.is_control()).take(MAX_REASON_CHARACTERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_machine_is_read_only_under_its_own_name_and_role() {
        let served = crate::tests::serve().await;
        let stored = config::read_stored(&served.machine.paths).await.unwrap();
        let tls = credentials(&stored.check().unwrap()).unwrap();
        let (own_key, other_key) = (&stored.tree()["machine"]["ca"]["key"], &Value::from("other"));
        // The served machine is the control plane `n1`.
        for (name, ca_key, is_read) in [("n1", own_key, true), ("n2", own_key, false), ("n1", other_key, false)] {
            let address = served.address.to_string();
            let machine = ClusterMachine { name: name.into(), address, ..ClusterMachine::default() };
            let is_member = false;
            match read(&machine, tls.clone(), is_member, ca_key).await {
                Ok(found) => assert!(is_read && found.config == stored.text(), "{name}"),
                Err(error) => assert!(!is_read, "{}", reason(&error)),
            }
        }
    }
}
