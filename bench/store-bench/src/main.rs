//! Benchmarks one etcd v3 server or compares two: throughput, latency, memory, CPU and fsyncs.
//!
//!     store-bench --pid 123 http://127.0.0.1:2379 --peer-pid 456 http://127.0.0.1:22379
//!     store-bench --members 3 start:target/release/store start:etcd
//!
//! The second form starts its own clusters. The benchmarks leader-kill, leader-freeze and replication-cost work only in
//! this form.
//!
//! Every benchmark runs against the first endpoint and then against the second. The ratio of the two results is
//! printed, because absolute figures change from machine to machine. Keys have 8 bytes and values have 256 bytes, as in
//! etcd's own published figures.
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

mod availability;
mod connection;
mod fanout;
mod load;
mod longer;
mod process;
mod target;
mod workload;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use load::Measurement;
use target::{Target, TempDir};
use workload::{WORKLOADS, Workload};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Benchmark servers of the etcd v3 API.
#[derive(Debug, Parser)]
#[command(name = "store-bench")]
struct Arguments {
    /// Server to measure, then optionally one to compare with: comma-separated URLs of one cluster, or start:PROGRAM.
    #[arg(required = true, num_args = 1..=2)]
    endpoints: Vec<String>,
    /// Process id of the first server, for its memory and CPU time.
    #[arg(long)]
    pid: Option<u32>,
    /// Process id of the second server.
    #[arg(long)]
    peer_pid: Option<u32>,
    /// Number of members in a cluster started with start:PROGRAM.
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Directory for the data of members started with start:PROGRAM.
    #[arg(long, default_value = ".")]
    data: PathBuf,
    /// Number of puts in the puts-and-compaction benchmark.
    #[arg(long, default_value_t = 1_000_000)]
    puts: u64,
    /// Number of leaders to lose in the benchmarks leader-kill and leader-freeze.
    #[arg(long, default_value_t = 20)]
    kills: usize,
    /// Numbers of concurrent clients, each with one request in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,100,1000")]
    clients: Vec<usize>,
    /// Maximum number of connections shared by the clients.
    #[arg(long, default_value_t = 100)]
    connections: usize,
    /// Duration of each benchmark per server, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of runs per benchmark; the one with the median throughput is reported.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Benchmarks to run; all by default.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments = Arguments::parse();
    let dir = TempDir::new(&arguments.data)?;
    let mut targets = Vec::new();
    for (index, (endpoint, pid)) in arguments.endpoints.iter().zip([arguments.pid, arguments.peer_pid]).enumerate() {
        targets.push(Target::new(endpoint, pid, arguments.members, &dir.data_dir(index)).await?);
    }
    let is_selected = |name: &str| arguments.only.is_empty() || arguments.only.iter().any(|only| only == name);
    if let Some(unknown) = arguments.only.iter().find(|only| !names().any(|name| name == *only)) {
        return Err(
            format!("unknown benchmark {unknown:?}; available: {}", names().collect::<Vec<_>>().join(", ")).into()
        );
    }
    println!("{}", Measurement::heading());
    for workload in WORKLOADS.iter().filter(|workload| is_selected(workload.name)) {
        for clients in &arguments.clients {
            compare(&arguments, &targets, workload, *clients).await?;
        }
    }
    if is_selected(fanout::NAME) {
        let mut rows = Vec::new();
        for target in &targets {
            rows.push(fanout::run(target, Duration::from_secs(arguments.seconds)).await?);
            print_last_row(&rows, target);
        }
        print_ratio(&rows);
    }
    if is_selected(longer::PUTS) {
        let mut rows = Vec::new();
        for target in &targets {
            rows.push(longer::puts(target, arguments.puts).await?);
            print_last_row(&rows, target);
            print_memory(target)?;
        }
        print_ratio(&rows);
    }
    // The availability benchmarks run only if they are requested by name or if members can be killed.
    let can_kill = arguments.members >= 3 && arguments.endpoints.iter().all(|e| e.starts_with("start:"));
    let should_run = |name: &str| if arguments.only.is_empty() { can_kill } else { is_selected(name) };
    if should_run(availability::COST) {
        let time = Duration::from_secs(arguments.seconds);
        // The targets use the directories numbered from 0. The single-member clusters use the next free number.
        let single_member_dir = dir.data_dir(arguments.endpoints.len());
        for clients in &arguments.clients {
            availability::cost(&mut targets, &single_member_dir, *clients, time).await?;
        }
    }
    for (name, signal) in availability::LOSSES.into_iter().filter(|(name, _)| should_run(name)) {
        availability::fail_over(&mut targets, name, signal, arguments.kills).await?;
    }
    targets.iter().try_for_each(print_memory)
}

fn print_memory(target: &Target) -> Result<(), Failure> {
    for memory in target.memory()? {
        println!("{}: {memory}", target.name);
    }
    Ok(())
}

fn names() -> impl Iterator<Item = &'static str> {
    let others =
        [fanout::NAME, longer::PUTS, availability::COST].into_iter().chain(availability::LOSSES.map(|(name, _)| name));
    WORKLOADS.iter().map(|workload| workload.name).chain(others)
}

async fn compare(
    arguments: &Arguments,
    targets: &[Target],
    workload: &'static Workload,
    clients: usize,
) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for target in targets {
        let connections = target.connect(clients.min(arguments.connections)).await?;
        (workload.prepare)(connections[0].clone()).await?;
        let mut rounds = Vec::new();
        for _ in 0..arguments.rounds.max(1) {
            let time = Duration::from_secs(arguments.seconds);
            rounds.push(load::run(target, workload, &connections, clients, time).await?);
        }
        rounds.sort_by(|a, b| a.rate.total_cmp(&b.rate));
        rows.push(rounds.swap_remove(rounds.len() / 2));
        print_last_row(&rows, target);
    }
    print_ratio(&rows);
    Ok(())
}

fn print_last_row(rows: &[Measurement], target: &Target) {
    if let Some(row) = rows.last() {
        println!("{row}  {}", target.name);
    }
}

fn print_ratio(rows: &[Measurement]) {
    if let [first, second] = rows {
        println!("{}", first.ratio(second));
    }
}
