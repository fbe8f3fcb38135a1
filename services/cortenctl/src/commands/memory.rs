//! `cortenctl memory` shows each machine's usage of memory and swap.

use machine_api::v1::MemoryRequest;

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Memory {
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &[
    "TOTAL BYTES",
    "USED BYTES",
    "AVAILABLE BYTES",
    "FREE BYTES",
    "CACHE BYTES",
    "SHARED BYTES",
    "SWAP TOTAL BYTES",
    "SWAP USED BYTES",
];

pub(crate) async fn run(args: Memory, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let usage = client.memory(MemoryRequest {}).await?.into_inner();
    let used = usage.total_bytes.saturating_sub(usage.available_bytes);
    let memory =
        [usage.total_bytes, used, usage.available_bytes, usage.free_bytes, usage.cache_bytes, usage.shared_bytes];
    let swap = [usage.swap_total_bytes, usage.swap_total_bytes.saturating_sub(usage.swap_free_bytes)];
    Ok(vec![memory.iter().chain(&swap).map(u64::to_string).collect()])
}
