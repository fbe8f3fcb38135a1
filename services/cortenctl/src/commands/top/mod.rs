//! `cortenctl top` shows a text summary of all machines. In a terminal it keeps refreshing, and otherwise it
//! prints once. The web dashboard is opened by `cortenctl dashboard`.

#[cfg(unix)]
mod input;
#[cfg(unix)]
mod terminal;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use machine_api::dashboard::{self, Entry, Size};
use machine_api::v1::SummaryRequest;

use crate::connect::{CONNECT_PERMITS, Client, Credentials};
use crate::machines::Machines;
use crate::{Global, output};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The size of a printed frame, without the list of machines.
const PAGE: Size = Size { columns: 100, rows: 24 };

pub(crate) async fn run(global: &Global) -> anyhow::Result<()> {
    let targets = Machines::find(global).await?.targets().into_iter();
    let sources: Vec<Source> =
        targets.map(|(address, credentials)| Source { address, credentials, client: None }).collect();
    #[cfg(unix)]
    if terminal::is_interactive() {
        return terminal::run(sources).await;
    }
    let calls = sources.into_iter().map(|mut source| tokio::spawn(async move { source.fetch().await }));
    let mut entries = Vec::new();
    // Collecting first spawns all calls before any is awaited.
    for call in calls.collect::<Vec<_>>() {
        entries.push(call.await?);
    }
    // Select the first machine, and give the list one row for each machine.
    let selected = 0;
    let list_rows = entries.len();
    let lines = dashboard::cluster(&entries, selected, list_rows, Size { rows: PAGE.rows + entries.len(), ..PAGE });
    output::text(&(lines.join("\n") + "\n"))?;
    let failed = entries.iter().filter(|entry| entry.summary.is_none());
    let errors: Vec<String> = failed.map(|entry| format!("{}: {}", entry.address, entry.error)).collect();
    ensure!(errors.is_empty(), "{}", output::abridged(&errors, "; "));
    Ok(())
}

/// A machine to poll. Its connection is reused until a call fails.
struct Source {
    address: String,
    credentials: Credentials,
    client: Option<Client>,
}

impl Source {
    async fn fetch(&mut self) -> Entry {
        // Limit the number of connections that are being opened at once.
        let _permit = if self.client.is_none() { CONNECT_PERMITS.acquire().await.ok() } else { None };
        let call = async {
            let mut client = match self.client.take() {
                Some(client) => client,
                None => self.credentials.open(&self.address).await?,
            };
            let summary = client.summary(SummaryRequest {}).await?.into_inner();
            self.client = Some(client);
            anyhow::Ok(summary)
        };
        let outcome = tokio::time::timeout(TIMEOUT, call).await.context("timed out").flatten();
        let error = outcome.as_ref().err().map(output::one_line).unwrap_or_default();
        Entry { address: self.credentials.display_name(&self.address).to_owned(), summary: outcome.ok(), error }
    }
}
