//! Limits what one namespace may add to a block, so that it can neither exhaust the memory nor displace the history of
//! other namespaces. A block is a file with up to an hour of history. All usage is reset when a new block begins.

use std::collections::BTreeMap;

use telemetry_api::exposition;
use telemetry_api::series::Labels;

/// The memory for the series of one namespace: enough for about 30,000 series with typical labels. A series that has
/// disappeared from its page keeps using this quota until the page is no longer scraped or the block ends.
pub const SERIES_BYTES: usize = 4 << 20;

#[derive(Default)]
struct Account {
    used: usize,
    has_warned: bool,
}

/// A limit on bytes, with an account for each namespace.
struct Limit {
    bytes: usize,
    accounts: BTreeMap<String, Account>,
    /// The warning that is logged when a namespace first exceeds the limit.
    warning: &'static str,
}

impl Limit {
    fn new(bytes: usize, warning: &'static str) -> Self {
        Limit { bytes, accounts: BTreeMap::new(), warning }
    }

    /// Charges `bytes` to a namespace. Returns false, and charges nothing, if that would exceed the limit.
    fn take(&mut self, namespace: &str, bytes: usize) -> bool {
        let account = match self.accounts.get_mut(namespace) {
            Some(account) => account,
            None => self.accounts.entry(namespace.to_owned()).or_default(),
        };
        let fits = account.used + bytes <= self.bytes;
        if fits {
            account.used += bytes;
        } else if !account.has_warned {
            account.has_warned = true;
            tracing::warn!(namespace, "history: {} until the next block begins, within an hour", self.warning);
        }
        fits
    }
}

pub struct Quota {
    /// Series from the metrics pages that a namespace's pods serve.
    own_series: Limit,
    /// Series about a namespace on the machine's own pages, such as the kubelet's. The limit is separate, so that a pod
    /// that floods its own page does not lose its CPU and memory metrics.
    machine_series: Limit,
    /// The bytes that the scrapes of a namespace's pods take in the block.
    rows: Limit,
}

impl Quota {
    /// `row_bytes` is the number of bytes that the pods of one namespace may write into the block.
    pub fn new(row_bytes: usize) -> Self {
        Quota {
            own_series: Limit::new(SERIES_BYTES, "these pods have too many series; new ones are dropped"),
            machine_series: Limit::new(
                SERIES_BYTES,
                "there are too many series about this namespace; new ones are dropped",
            ),
            rows: Limit::new(row_bytes, "these pods have used their share of the disk; only latest values are kept"),
        }
    }

    /// Charges the memory of a new series. Returns false if the series must be dropped. `target` has the labels of the
    /// scraped page, which include a namespace only if a pod serves the page.
    pub fn take_series(&mut self, target: &Labels, series: &str, bytes: usize) -> bool {
        if let Some(namespace) = target.get("namespace") {
            return self.own_series.take(namespace, bytes);
        }
        let (_, namespace) = exposition::labels(series).find(|(name, _)| *name == "namespace").unwrap_or_default();
        self.machine_series.take(&namespace, bytes)
    }

    /// Refunds the series of a pod that is gone, so that a rollout does not use up the quota.
    pub fn release(&mut self, target: &Labels, bytes: usize) {
        if let Some(namespace) = target.get("namespace")
            && let Some(account) = self.own_series.accounts.get_mut(namespace)
        {
            account.used -= bytes;
        }
    }

    /// Charges the size of a row, which is one scrape of a page. Returns false if the row must be dropped.
    pub fn take_row(&mut self, target: &Labels, bytes: usize) -> bool {
        match target.get("namespace") {
            Some(namespace) => self.rows.take(namespace, bytes),
            // The machine's own pages have no limit.
            None => true,
        }
    }
}
