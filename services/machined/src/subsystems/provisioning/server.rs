//! A server in maintenance mode, and the calls to it. It is a stranger, so all that it says is bounded.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use daemon::Failure;
use disk_layout::MAINTENANCE_ARGUMENT;
use machine_api::disk_contents::BLANK;
use machine_api::v1::*;
use machine_client::Client;
use rustls::ClientConfig;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tokio_util::io::ReaderStream;
use tonic::{Code, Status};

use super::kinds::{Reason, printable, reason};
use crate::subsystems::services::macs::BMC_LINKS;

pub(super) const UNREACHABLE: &str = "Unreachable";
const MAX_RESPONSE_BYTES: usize = 128 * 1024;

/// One boot of a server.
#[derive(Debug, Clone)]
pub(super) struct Server {
    pub(super) address: Ipv4Addr,
    pub(super) fingerprint: String,
    pub(super) uuid: Option<String>,
    pub(super) model: String,
    pub(super) cpus: u32,
    pub(super) memory_bytes: u64,
    pub(super) nics: Vec<Link>,
    pub(super) disks: Vec<Disk>,
    /// It has mounted STATE and DATA, as after an interrupted configuration.
    pub(super) has_mounted_data: bool,
    /// It has booted with [`MAINTENANCE_ARGUMENT`], and takes a configuration only in its next boot.
    pub(super) is_install_only: bool,
}

impl Server {
    /// `tls` verifies nothing, so it serves only to learn the fingerprint.
    pub(super) async fn probe(address: Ipv4Addr, tls: ClientConfig) -> Result<Self, Failure> {
        let first = open(address, tls).await?.version(VersionRequest {}).await?.into_inner();
        if first.mode() != Mode::Maintenance {
            let text = format!("{} at {address} is in mode {:?}: {}", first.hostname, first.mode(), first.reason);
            return Err(text.trim_end_matches(": ").into());
        }
        if first.fingerprint.is_empty() {
            return Err(format!("{address} runs {}, which is too old: boot it from the network", first.version).into());
        }
        let mut client = open(address, pki::pinned_client(&first.fingerprint)).await?;
        let version = client.version(VersionRequest {}).await?.into_inner();
        let disks = client.disks(DisksRequest {}).await?.into_inner().disks;
        let summary = client.summary(SummaryRequest {}).await?.into_inner();
        let links = client.links(LinksRequest {}).await?.into_inner().links;
        let is_card = |it: &Link| {
            it.kind == "ethernet" && it.hardware_address.len() == 17 && !BMC_LINKS.contains(&it.driver.as_str())
        };
        Ok(Self {
            address,
            fingerprint: first.fingerprint,
            uuid: Some(version.uuid.to_ascii_lowercase()).filter(|uuid| uuid.len() == 36),
            model: version.model,
            cpus: summary.cpus,
            memory_bytes: summary.memory.unwrap_or_default().total_bytes,
            nics: links.into_iter().filter(is_card).take(64).collect(),
            disks,
            has_mounted_data: summary.data.is_some(),
            is_install_only: version.reason.contains(MAINTENANCE_ARGUMENT),
        })
    }

    pub(super) fn macs(&self) -> Vec<String> {
        self.nics.iter().map(|card| card.hardware_address.clone()).collect()
    }

    /// Returns `status.inventory`.
    pub(super) fn inventory(&self) -> Value {
        let text = |text: &str| printable(text, 256);
        let card = |it: &Link| {
            let (name, driver, state) = (text(&it.name), text(&it.driver), text(&it.state));
            json!({"name": name, "mac": it.hardware_address, "driver": driver, "state": state})
        };
        let disk = |it: &Disk| {
            json!({
                "device": text(&it.device), "sizeBytes": it.size_bytes, "type": text(&it.kind),
                "model": text(&it.model), "serial": text(&it.serial), "wwid": text(&it.wwid),
                "contents": text(&it.contents),
            })
        };
        json!({
            "model": text(&self.model), "uuid": text(self.uuid.as_deref().unwrap_or_default()),
            "processors": self.cpus, "memoryBytes": self.memory_bytes,
            "cards": Value::from_iter(self.nics.iter().map(card)),
            "disks": Value::from_iter(self.disks.iter().take(128).map(disk)),
        })
    }

    /// Avoids a reboot, which would change the certificate before the configuration is sent.
    pub(super) async fn install(&self, device: &str, image: &Path) -> Result<(), Failure> {
        let disk = self.disks.iter().find(|disk| disk.device == device).ok_or("the disk is gone")?;
        let file = tokio::fs::File::open(image).await.map_err(daemon::fs::with_path(image))?;
        let image_bytes = Some(file.metadata().await?.len());
        // The server checks all three, in case that the disk was swapped meanwhile.
        let [device, serial, wwid] = [&disk.device, &disk.serial, &disk.wwid].map(|text| Some(text.clone()));
        let (wipe, reboot) = (disk.contents != BLANK, self.is_install_only);
        let options = Some(InstallOptions { device, serial, wwid, wipe, reboot, image_bytes, ..Default::default() });
        // After an error in reading, the server refuses the short image.
        let chunks = ReaderStream::with_capacity(file, machine_api::CHUNK)
            .map(|chunk| InstallRequest { options: None, image: chunk.unwrap_or_default().to_vec() });
        let requests = tokio_stream::once(InstallRequest { options, image: Vec::new() }).chain(chunks);
        let mut steps = self.open().await?.install(requests).await?.into_inner();
        while let Some(step) = steps.message().await? {
            if step.message.split("; ").next() == Some("installed") {
                return Ok(());
            }
        }
        Err("the installation has ended early".into())
    }

    pub(super) async fn apply(&self, config: &str, dry_run: bool) -> Result<(), Failure> {
        // Only a machine that runs from its disk can be upgraded.
        let reboots = !self.disks.is_empty() && !self.disks.iter().any(Disk::is_system_disk);
        let mode = if reboots { ApplyMode::Reboot } else { ApplyMode::Auto }.into();
        let request = ApplyConfigRequest { config: config.into(), mode, dry_run, ..ApplyConfigRequest::default() };
        self.open().await?.apply_config(request).await?;
        Ok(())
    }

    async fn open(&self) -> Result<Client, machine_client::Error> {
        open(self.address, pki::pinned_client(&self.fingerprint)).await
    }
}

async fn open(address: Ipv4Addr, tls: ClientConfig) -> Result<Client, machine_client::Error> {
    Ok(machine_client::open(&address.to_string(), tls).await?.max_decoding_message_size(MAX_RESPONSE_BYTES))
}

/// Gives a call its deadline, and its error the name `refusal` if that is the server's answer.
pub(super) async fn call<T>(
    refusal: &'static str,
    timeout: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Reason> {
    let outcome = tokio::time::timeout(timeout, work).await.map_err(|_| reason(UNREACHABLE, "it does not answer"))?;
    outcome.map_err(|error| match error.downcast_ref::<Status>() {
        Some(status) => {
            let is_lost = std::error::Error::source(status).is_some()
                || matches!(status.code(), Code::Aborted | Code::Cancelled | Code::Unavailable | Code::Unknown);
            reason(if is_lost { UNREACHABLE } else { refusal }, status.message())
        }
        None => reason(UNREACHABLE, daemon::chain(&*error)),
    })
}
