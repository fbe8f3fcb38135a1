//! `cortenctl support` writes a support bundle: an archive with the state and the logs of all machines. The secrets in
//! each machine's configuration are removed from every file.

use std::cell::RefCell;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use flate2::write::GzEncoder;
use machine_api::v1::{
    BgpRequest, Data, DmesgRequest, GetConfigRequest, LogsRequest, Mode, MountsRequest, NetstatRequest, VersionRequest,
};
use machine_config::{Document, REDACTED};
use tonic::{Response, Status, Streaming};

use super::{alerts, bgp, boots, devices, layers, services, time, version, volumes};
use super::{boot_report, create_new_secret, disks, events, health, images, links, memory, mounts, netstat, processes};
use crate::Global;
use crate::connect::Client;
use crate::machines::{Machines, is_not_found};
use crate::output::{self, Rows};
use crate::progress::Progress;

/// The time limit for each file.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Secrets that are shorter than this are removed only from the configuration. In logs they would match ordinary words.
const MIN_SECRET_BYTES: usize = 8;
/// The file in the archive that lists what could not be collected.
const ERRORS: &str = "errors.txt";

#[derive(Debug, clap::Args)]
pub(crate) struct Support {
    /// Path of the archive to write, which must not exist
    #[arg(short, long, default_value = "support.tar.gz", value_name = "FILE")]
    output: PathBuf,
}

pub(crate) async fn run(args: Support, global: &Global) -> anyhow::Result<()> {
    let name = || args.output.display().to_string();
    let machines = Machines::find(global).await?;
    let bundle = Bundle::new(create_new_secret(&args.output).with_context(name)?);
    if let Err(error) = machines.require_complete() {
        bundle.record_error("cluster", &error);
    }
    let work = async |node: &str, client: Client| {
        // Windows allows no colon in a file name.
        let directory = node.replace(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c), "_");
        collect(&bundle, &directory, &client).await
    };
    for (node, result) in machines.run_sequentially(work).await.0 {
        if let Err(error) = result {
            bundle.record_error(&node, &error);
        }
    }
    let failures = bundle.finish().with_context(name)?;
    if failures > 0 {
        eprintln!("cortenctl: some parts are missing; {ERRORS} in the archive lists the errors ({failures} in all)");
    }
    output::text(&format!("{}\n", name()))
}

/// Adds the files of one machine. Fails if its configuration cannot be read or the archive cannot be written.
async fn collect(bundle: &Bundle, directory: &str, client: &Client) -> anyhow::Result<()> {
    let path = |name: &str| format!("{directory}/{name}");
    let new_client = || client.clone();
    if let Some(reason) = why_unconfigured(new_client()).await? {
        bundle.add_secrets(quoted_values(&reason));
        collect_public(bundle, directory, client).await?;
        anyhow::bail!(
            "left out logs and most other files, because a machine in maintenance mode or with a locked disk reports \
             only its version, disks, links and devices"
        );
    }
    // The configuration and the kernel log come first, because they reveal the secrets to remove from the other files.
    // `Bundle::add` only records a failure to fetch, so this flag tells whether the configuration was read.
    let mut knows_secrets = false;
    let config = async {
        let text = new_client().get_config(GetConfigRequest {}).await?.into_inner().running;
        let redacted = Document::read("config", &text)?.redacted();
        bundle.add_secrets(redacted.secrets);
        knows_secrets = true;
        Ok(redacted.text)
    };
    bundle.add(&path("config.yaml"), config).await?;
    anyhow::ensure!(knows_secrets, "left out the machine, since removing its secrets needs its configuration");
    let dmesg = async {
        let text = read(new_client().dmesg(DmesgRequest { follow: false }).await).await?;
        bundle.add_secrets(config_urls(&text));
        Ok(text)
    };
    bundle.add(&path("dmesg.log"), dmesg).await?;
    collect_public(bundle, directory, client).await?;
    bundle.add(&path("boot-report.txt"), table(boot_report::HEADING, boot_report::rows(new_client()))).await?;
    bundle.add(&path("boots.txt"), table(boots::HEADING, boots::rows(new_client()))).await?;
    bundle.add(&path("boots.log"), boots::logs(new_client())).await?;
    bundle.add(&path("events.txt"), table(events::HEADING, events::rows(new_client(), None))).await?;
    bundle
        .add(&path("mounts.txt"), table(mounts::HEADING, mounts::rows(new_client(), MountsRequest { all: true })))
        .await?;
    bundle.add(&path("layers.txt"), table(layers::HEADING, layers::rows(new_client()))).await?;
    bundle.add(&path("memory.txt"), table(memory::HEADING, memory::rows(new_client()))).await?;
    bundle
        .add(&path("netstat.txt"), table(netstat::HEADING, netstat::rows(new_client(), NetstatRequest::default())))
        .await?;
    bundle.add(&path("bgp.txt"), table(bgp::HEADING, bgp::rows(new_client(), BgpRequest::default()))).await?;
    bundle.add(&path("processes.txt"), table(processes::HEADING, processes::rows(new_client()))).await?;
    bundle.add(&path("health.txt"), table(health::HEADING, health::rows(new_client()))).await?;
    bundle.add(&path("alerts.txt"), table(alerts::HEADING, alerts::rows(new_client()))).await?;
    bundle.add(&path("time.txt"), table(time::HEADING, time::rows(new_client()))).await?;
    bundle.add(&path("images.txt"), table(images::HEADING, images::rows(new_client()))).await?;
    bundle.add(&path("volumes.txt"), table(volumes::HEADING, volumes::rows(new_client()))).await?;
    collect_services(bundle, directory, client).await
}

/// Adds the list of the system services, and the log of each.
async fn collect_services(bundle: &Bundle, directory: &str, client: &Client) -> anyhow::Result<()> {
    let path = |name: &str| format!("{directory}/{name}");
    let new_client = || client.clone();
    let mut names = Vec::new();
    let listed = async {
        let rows = services::rows(new_client()).await?;
        // The first column is the name of the service.
        names.extend(rows.iter().map(|row| row[0].clone()));
        Ok(rows)
    };
    bundle.add(&path("services.txt"), table(services::HEADING, listed)).await?;
    for service in names {
        // With `tail_lines: 0`, the machine returns the whole log.
        let log_path = path(&format!("logs/{service}.log"));
        let log = async {
            match read(new_client().logs(LogsRequest { service, follow: false, tail_lines: 0 }).await).await {
                // The service has never printed anything.
                Err(error) if is_not_found(&error) => Ok(String::new()),
                result => result,
            }
        };
        bundle.add(&log_path, log).await?;
    }
    Ok(())
}

/// If the machine is in maintenance mode or its disk is locked, returns the reason that it reports.
async fn why_unconfigured(mut client: Client) -> anyhow::Result<Option<String>> {
    let answer = tokio::time::timeout(TIMEOUT, client.version(VersionRequest {})).await;
    let version = answer.context("the machine does not answer")??.into_inner();
    match version.mode() {
        Mode::Maintenance | Mode::Locked => Ok(Some(version.reason)),
        _ => Ok(None),
    }
}

/// Adds the files that a machine in maintenance mode serves to anyone.
async fn collect_public(bundle: &Bundle, directory: &str, client: &Client) -> anyhow::Result<()> {
    let path = |name: &str| format!("{directory}/{name}");
    let new_client = || client.clone();
    bundle.add(&path("version.txt"), table(version::HEADING, version::rows(new_client()))).await?;
    bundle.add(&path("disks.txt"), table(disks::HEADING, disks::rows(new_client()))).await?;
    bundle.add(&path("links.txt"), table(links::HEADING, links::rows(new_client()))).await?;
    let listed = async { Ok(serde_json::to_string_pretty(&devices::fetch(new_client()).await?.0)? + "\n") };
    bundle.add(&path("devices.json"), listed).await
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

/// Finds the URLs on the kernel command line from which the machine loads its configuration. They count as secrets,
/// because anyone who knows such a URL may be able to download the configuration. `ds=` is cloud-init's data source.
fn config_urls(dmesg: &str) -> Vec<String> {
    let sources = dmesg.split_whitespace().filter(|word| word.starts_with("corten.config=") || word.starts_with("ds="));
    let mut urls = Vec::new();
    for argument in sources {
        // A URL starts at "http", and ends at a semicolon, a quotation mark or the end of the argument.
        let Some(start) = argument.find("http") else { continue };
        let rest = &argument[start..];
        let end = rest.find([';', '"']).unwrap_or(rest.len());
        urls.push(rest[..end].to_owned());
    }
    urls
}

/// Finds the values that an error quotes from a rejected configuration or kernel argument, which may be secrets.
fn quoted_values(reason: &str) -> Vec<String> {
    // Every second piece lies between a pair of quotation marks.
    reason.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Replaces each secret in a text.
fn scrub(mut text: String, secrets: &[String]) -> String {
    for secret in secrets {
        if secret.len() >= MIN_SECRET_BYTES && text.contains(secret) {
            text = text.replace(secret, REDACTED);
        }
    }
    text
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

    fn add_secrets(&self, secrets: Vec<String>) {
        let mut known = self.secrets.borrow_mut();
        known.extend(secrets);
        // Longest first, since one secret may contain another.
        known.sort_by(|a, b| b.len().cmp(&a.len()).then(a.cmp(b)));
        known.dedup();
    }

    fn record_error(&self, part: &str, error: &anyhow::Error) {
        self.errors.borrow_mut().push(format!("{part}: {}\n", output::one_line(error)));
    }

    /// Adds a file, or records why its content is unavailable.
    async fn add(&self, path: &str, content: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<()> {
        self.progress.status(path);
        match tokio::time::timeout(TIMEOUT, content).await.context("the machine does not answer").flatten() {
            Ok(text) => self.write(path, text)?,
            Err(error) => self.record_error(path, &error),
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
        assert_eq!(scrub(reason.to_owned(), &quoted_values(reason)), "\"REDACTED\" is not a valid kernel argument");
    }

    #[test]
    fn secrets_and_configuration_urls_are_removed_from_logs() {
        let dmesg = "Command line: corten.config=https://h/c?t=1 ds=nocloud;s=http://seed/m1/;h=n corten.config=/file";
        // "line" is shorter than `MIN_SECRET_BYTES`, so "Command line" must stay unchanged.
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
