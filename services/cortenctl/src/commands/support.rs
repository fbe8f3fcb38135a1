//! support: an archive with the state and the logs of all machines, and without their secrets.

use std::cell::RefCell;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use flate2::write::GzEncoder;
use machine_api::v1::{Data, DmesgRequest, GetConfigRequest, LogsRequest, Mode, VersionRequest};
use machine_config::{Document, REDACTED};
use tonic::{Response, Status, Streaming};

use super::{alerts, bgp, devices, layers, services, time, version, volumes};
use super::{boot_report, create_new_secret, disks, events, health, images, links, memory, mounts, netstat, processes};
use crate::Global;
use crate::connect::Client;
use crate::machines::{Machines, is_not_found};
use crate::output::{self, Rows};
use crate::progress::Progress;

/// The time limit for each file.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A shorter secret is removed only from the configuration: in logs it would match ordinary words.
const MIN_SECRET_BYTES: usize = 8;
const ERRORS: &str = "errors.txt";

#[derive(Debug, clap::Args)]
pub(crate) struct Support {
    /// Path to write to; must not exist
    #[arg(short, long, default_value = "support.tar.gz", value_name = "FILE")]
    output: PathBuf,
}

pub(crate) async fn run(args: Support, global: &Global) -> anyhow::Result<()> {
    let name = || args.output.display().to_string();
    let machines = Machines::find(global).await?;
    let bundle = Bundle::new(create_new_secret(&args.output).with_context(name)?);
    if let Err(error) = machines.require_complete() {
        bundle.failed("cluster", &error);
    }
    let work = async |node: &str, client: Client| {
        // Windows allows no colon in a file name.
        let folder = node.replace(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c), "_");
        collect(&bundle, &folder, &client).await
    };
    for (node, result) in machines.in_turn(work).await.0 {
        result.unwrap_or_else(|error| bundle.failed(&node, &error));
    }
    let failures = bundle.finish().with_context(name)?;
    if failures > 0 {
        eprintln!("cortenctl: some parts are missing; {ERRORS} in the archive lists all {failures}");
    }
    output::text(&format!("{}\n", name()))
}

/// Adds the files of one machine. Fails if its configuration cannot be read or the archive cannot be written.
async fn collect(bundle: &Bundle, folder: &str, client: &Client) -> anyhow::Result<()> {
    let at = |name: &str| format!("{folder}/{name}");
    let c = || client.clone();
    if let Some(reason) = why_unconfigured(c()).await? {
        bundle.conceal(quoted(&reason));
        collect_public(bundle, folder, client).await?;
        anyhow::bail!(
            "left out logs and all else but version, disks, links and devices: a machine in maintenance mode or with \
             a locked disk does not serve them"
        );
    }
    // These two come first, because they tell what to remove from the others.
    let mut knows_secrets = false;
    let config = async {
        let text = c().get_config(GetConfigRequest {}).await?.into_inner().running;
        let redacted = Document::read("config", &text)?.redacted();
        bundle.conceal(redacted.secrets);
        knows_secrets = true;
        Ok(redacted.text)
    };
    bundle.add(&at("config.yaml"), config).await?;
    anyhow::ensure!(knows_secrets, "left out, since its secrets cannot be removed without its configuration");
    let dmesg = async {
        let text = read(c().dmesg(DmesgRequest { follow: false }).await).await?;
        bundle.conceal(config_urls(&text));
        Ok(text)
    };
    bundle.add(&at("dmesg.log"), dmesg).await?;
    collect_public(bundle, folder, client).await?;
    bundle.add(&at("boot-report.txt"), table(boot_report::HEADING, boot_report::rows(c()))).await?;
    bundle.add(&at("events.txt"), table(events::HEADING, events::rows(c(), None))).await?;
    bundle.add(&at("mounts.txt"), table(mounts::HEADING, mounts::rows(c(), true))).await?;
    bundle.add(&at("layers.txt"), table(layers::HEADING, layers::rows(c()))).await?;
    bundle.add(&at("memory.txt"), table(memory::HEADING, memory::rows(c()))).await?;
    bundle.add(&at("netstat.txt"), table(netstat::HEADING, netstat::rows(c(), false))).await?;
    bundle.add(&at("bgp.txt"), table(bgp::HEADING, bgp::rows(c(), false))).await?;
    bundle.add(&at("processes.txt"), table(processes::HEADING, processes::rows(c()))).await?;
    bundle.add(&at("health.txt"), table(health::HEADING, health::rows(c()))).await?;
    bundle.add(&at("alerts.txt"), table(alerts::HEADING, alerts::rows(c()))).await?;
    bundle.add(&at("time.txt"), table(time::HEADING, time::rows(c()))).await?;
    bundle.add(&at("images.txt"), table(images::HEADING, images::rows(c()))).await?;
    bundle.add(&at("volumes.txt"), table(volumes::HEADING, volumes::rows(c()))).await?;
    let mut names = Vec::new();
    let listed = async {
        let rows = services::rows(c()).await?;
        names.extend(rows.iter().map(|row| row[0].clone()));
        Ok(rows)
    };
    bundle.add(&at("services.txt"), table(services::HEADING, listed)).await?;
    for service in names {
        let path = at(&format!("logs/{service}.log"));
        let log = async {
            match read(c().logs(LogsRequest { service, follow: false, tail_lines: 0 }).await).await {
                // The service has never printed anything.
                Err(error) if is_not_found(&error) => Ok(String::new()),
                result => result,
            }
        };
        bundle.add(&path, log).await?;
    }
    Ok(())
}

/// Returns the reason if the machine is in maintenance mode or locked.
async fn why_unconfigured(mut client: Client) -> anyhow::Result<Option<String>> {
    let answer = tokio::time::timeout(TIMEOUT, client.version(VersionRequest {})).await;
    let version = answer.context("the machine does not answer")??.into_inner();
    Ok(matches!(version.mode(), Mode::Maintenance | Mode::Locked).then_some(version.reason))
}

/// Adds the files that a machine in maintenance mode serves to anyone.
async fn collect_public(bundle: &Bundle, folder: &str, client: &Client) -> anyhow::Result<()> {
    let at = |name: &str| format!("{folder}/{name}");
    let c = || client.clone();
    bundle.add(&at("version.txt"), table(version::HEADING, version::rows(c()))).await?;
    bundle.add(&at("disks.txt"), table(disks::HEADING, disks::rows(c()))).await?;
    bundle.add(&at("links.txt"), table(links::HEADING, links::rows(c()))).await?;
    let listed = async { Ok(serde_json::to_string_pretty(&devices::fetch(c()).await?.0)? + "\n") };
    bundle.add(&at("devices.json"), listed).await
}

async fn table(heading: &[&str], rows: impl Future<Output = anyhow::Result<Rows>>) -> anyhow::Result<String> {
    Ok(output::render(heading, &rows.await?))
}

async fn read(response: Result<Response<Streaming<Data>>, Status>) -> anyhow::Result<String> {
    let mut stream = response?.into_inner();
    let mut bytes = Vec::new();
    while let Some(data) = stream.message().await? {
        bytes.extend(data.bytes);
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Finds the URLs on the kernel command line that serve the configuration: anyone who knows one may get its secrets.
fn config_urls(dmesg: &str) -> Vec<String> {
    let sources = dmesg.split_whitespace().filter(|word| word.starts_with("corten.config=") || word.starts_with("ds="));
    sources.filter_map(|word| word[word.find("http")?..].split([';', '"']).next().map(str::to_owned)).collect()
}

/// Finds the values that an error quotes from a rejected configuration or kernel argument, which may be secrets.
fn quoted(reason: &str) -> Vec<String> {
    reason.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

fn scrub(text: String, secrets: &[String]) -> String {
    let long = secrets.iter().filter(|secret| secret.len() >= MIN_SECRET_BYTES);
    long.fold(text, |text, secret| if text.contains(secret) { text.replace(secret, REDACTED) } else { text })
}

/// The archive being written. Everything in it passes through [`scrub`].
struct Bundle {
    archive: RefCell<tar::Builder<GzEncoder<File>>>,
    secrets: RefCell<Vec<String>>,
    errors: RefCell<Vec<String>>,
    progress: Progress,
}

impl Bundle {
    fn new(file: File) -> Self {
        let archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
        let progress = Progress::spinner("collecting");
        Self { archive: archive.into(), secrets: RefCell::default(), errors: RefCell::default(), progress }
    }

    fn conceal(&self, secrets: Vec<String>) {
        let mut known = self.secrets.borrow_mut();
        known.extend(secrets);
        // Longest first, since one secret may contain another.
        known.sort_by(|a, b| b.len().cmp(&a.len()).then(a.cmp(b)));
        known.dedup();
    }

    fn failed(&self, part: &str, error: &anyhow::Error) {
        self.errors.borrow_mut().push(format!("{part}: {}\n", output::one_line(error)));
    }

    /// Adds a file, or records why its content is unavailable.
    async fn add(&self, path: &str, content: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<()> {
        self.progress.status(path);
        match tokio::time::timeout(TIMEOUT, content).await.context("the machine does not answer").flatten() {
            Ok(text) => self.write(path, text)?,
            Err(error) => self.failed(path, &error),
        }
        Ok(())
    }

    fn write(&self, path: &str, text: String) -> std::io::Result<()> {
        let text = scrub(text, &self.secrets.borrow());
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(pki::now().unsigned_abs());
        self.archive.borrow_mut().append_data(&mut header, format!("support/{path}"), text.as_bytes())
    }

    /// Completes the archive and returns the number of parts that failed.
    fn finish(self) -> std::io::Result<usize> {
        let errors = self.errors.take();
        self.write(ERRORS, errors.concat())?;
        self.archive.into_inner().into_inner()?.finish()?;
        Ok(errors.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_values_are_removed_from_the_reason_for_maintenance_mode() {
        let reason = "\"ftp://h/c?t=1\" is not a valid kernel argument";
        assert_eq!(scrub(reason.to_owned(), &quoted(reason)), "\"REDACTED\" is not a valid kernel argument");
    }

    #[test]
    fn secrets_and_configuration_urls_are_removed_from_logs() {
        let dmesg = "Command line: corten.config=https://h/c?t=1 ds=nocloud;s=http://seed/m1/;h=n corten.config=/file";
        let secrets = [config_urls(dmesg), vec!["long password".to_owned(), "line".to_owned()]].concat();
        for (text, expected) in [
            (dmesg, "Command line: corten.config=REDACTED ds=nocloud;s=REDACTED;h=n corten.config=/file"),
            ("waiting for http://seed/m1/user-data", "waiting for REDACTEDuser-data"),
            ("long password, long password", "REDACTED, REDACTED"),
        ] {
            assert_eq!(scrub(text.to_owned(), &secrets), expected);
        }
    }
}
