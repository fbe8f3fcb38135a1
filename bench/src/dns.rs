//! Compares Corten's cluster DNS server with CoreDNS: queries per CPU second, latency and memory. Both servers use the
//! same API server and the same upstream name server, and are measured alternately.

use std::fs::{self, File};
use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::resource;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use nix::unistd::Pid;
use qemu::ports;
use qemu::wait::Deadline;
use serde_json::json;
use tests::support::hollow::create_all;
use tests::support::name_server::NameServer;
use tests::support::packages;
use tests::support::stack::{Stack, memory_mb};

use crate::api::median;

/// The numbers of queries that a client sends before it reads the responses.
const BURSTS: [usize; 2] = [1, 32];
/// Number of measurements per server, of which the median is reported, because the speed of the host varies over time.
const ROUNDS: usize = 11;
/// The number of distinct names that each workload cycles through. It must fit in one byte, because [`send_queries`]
/// matches a response to its query by the low byte of the DNS message ID.
const NAMES: usize = 100;
/// Number of distinct names that are queried to fill the cache before memory is measured.
const FILLING_NAMES: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time from the start of the comparison until memory is measured. Within this time, the servers'
/// allocators release unused memory. The same duration is the time limit for a server to begin answering correctly.
const SETTLING: Duration = Duration::from_secs(32);

/// A title, a name pattern in which `#` stands for a number, and the expected response code (0 is NOERROR, 3 NXDOMAIN).
type Workload = (&'static str, &'static str, u8);

const WORKLOADS: [Workload; 3] = [
    ("cluster names", "s#.default.svc.cluster.local.", 0),
    ("search path", "www.example#.org.default.svc.cluster.local.", 3),
    ("cached outside names", "www.example#.org.", 0),
];

#[derive(clap::Args)]
pub struct Options {
    /// Number of Services, each with three endpoints.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(NAMES as i64..))]
    services: u16,
    /// Number of queries per measurement.
    #[arg(long, default_value_t = 10_000)]
    queries: usize,
}

/// A DNS server, killed on drop.
struct Server {
    child: Child,
    port: u16,
    log: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn run(runtime: &tokio::runtime::Runtime, options: &Options) -> Result<()> {
    let coredns = packages::programs(packages::COREDNS)?.context("CoreDNS needs micromamba")?.join("coredns");
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let upstream = socket.local_addr()?.to_string();
    runtime.spawn(Arc::new(NameServer::default()).serve_udp(socket));
    let stack = runtime.block_on(cluster(options.services.into(), &upstream))?;
    let [our_port, their_port, our_metrics, their_metrics] =
        [ports::free()?, ports::free()?, ports::free()?, ports::free()?];
    let file = |name: &str| stack.path(name).display().to_string();
    let mut ours = Command::new(crate::program::corten()?);
    ours.args(["cluster-dns", "--cluster-ip=127.0.0.1", "--kubeconfig", &file("admin.conf")]);
    ours.args([format!("--dns-port={our_port}"), format!("--metrics-bind-address=127.0.0.1:{our_metrics}")]);
    ours.args(["--resolv-conf=/dev/null", "--checkpoint", &file("checkpoint.json")]);
    // The plugins of kubeadm's Corefile that take part in a query.
    let corefile = format!(
        ".:{their_port} {{\nbind 127.0.0.1\nerrors\nkubernetes cluster.local in-addr.arpa ip6.arpa {{\n\
         kubeconfig {} bench\npods insecure\nfallthrough in-addr.arpa ip6.arpa\nttl 30\n}}\n\
         prometheus 127.0.0.1:{their_metrics}\nforward . {upstream}\ncache 30\nloadbalance\n}}\n",
        file("admin.conf")
    );
    stack.write("Corefile", &corefile)?;
    let mut theirs = Command::new(coredns);
    theirs.args(["-conf", &file("Corefile")]);
    let ours = Server::start(&mut ours, our_port, stack.path("cluster-dns.log"))?;
    compare(&ours, &Server::start(&mut theirs, their_port, stack.path("coredns.log"))?, options)
}

fn compare(ours: &Server, theirs: &Server, options: &Options) -> Result<()> {
    let start = Instant::now();
    let row = |name: &str, ours: f64, theirs: f64, target: &str| {
        println!("{name:<44}{ours:>10.1}{theirs:>10.1}{:>8.2}   {target}", ours / theirs);
    };
    println!("{:<44}{:>10}{:>10}{:>8}   target", "", "ours", "CoreDNS", "ratio");
    for (workload, burst) in WORKLOADS.into_iter().flat_map(|workload| BURSTS.map(|burst| (workload, burst))) {
        let mut our_results = Vec::new();
        let mut their_results = Vec::new();
        for _ in 0..ROUNDS {
            our_results.push(ours.measure(workload, options.queries, burst)?);
            their_results.push(theirs.measure(workload, options.queries, burst)?);
        }
        let (title, ..) = workload;
        println!("{title}, {burst} at a time");
        // Columns 0 and 1 are the two results of `Server::measure`.
        let [our_rate, our_p99] = [median(&our_results, 0), median(&our_results, 1)];
        let [their_rate, their_p99] = [median(&their_results, 0), median(&their_results, 1)];
        row("  answers per second of processor time", our_rate, their_rate, "at least 5");
        row("  p99, µs", our_p99, their_p99, "at most 0.5");
    }
    std::thread::sleep(SETTLING.saturating_sub(start.elapsed()));
    let [our_pss, our_anonymous, our_rss] = ours.memory()?;
    let [their_pss, their_anonymous, their_rss] = theirs.memory()?;
    row("resident memory (PSS), MB", our_pss, their_pss, "ours at most 12");
    row("  of which anonymous", our_anonymous, their_anonymous, "");
    row("  with all shared pages", our_rss, their_rss, "");
    Ok(())
}

async fn cluster(services: usize, upstream: &str) -> Result<Stack> {
    let range = "--service-cluster-ip-range=10.96.0.0/12".to_owned();
    let stack = Stack::start_api(&crate::program::corten()?, &[range], &[]).await?;
    let clients = [stack.client()?];
    let config_map = json!({"metadata": {"name": "cluster-dns"}, "data": {"forward": format!(". {upstream}")}});
    clients[0].create(resource::CONFIGMAPS, Some("kube-system"), &config_map).await?;
    // Even indexes create a Service, and odd indexes create its EndpointSlice.
    create_all(&clients, 2 * services, |at| {
        let number = at / 2;
        let ports = json!([{"name": "http", "port": 80}]);
        let name = format!("s{number}");
        if at % 2 == 0 {
            let service = json!({"metadata": {"name": name}, "spec": {"ports": ports}});
            return (resource::SERVICES, Some("default"), service);
        }
        let endpoints = [1, 2, 3].map(|n| json!({"addresses": [format!("10.{n}.{}.{}", number / 256, number % 256)]}));
        let metadata = json!({"name": name, "labels": {"kubernetes.io/service-name": name}});
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
        (resource::ENDPOINTSLICES, Some("default"), slice)
    })
    .await?;
    Ok(stack)
}

impl Server {
    fn start(command: &mut Command, port: u16, log: PathBuf) -> Result<Server> {
        let file = File::create(&log)?;
        let child = command.stdout(file.try_clone()?).stderr(file).spawn().with_context(|| format!("{command:?}"))?;
        Ok(Server { child, port, log })
    }

    /// Returns the answers per second of CPU time, and the 99th percentile in microseconds.
    fn measure(&self, (title, pattern, code): Workload, count: usize, burst: usize) -> Result<[f64; 2]> {
        let clock = nix::time::clock_getcpuclockid(Pid::from_raw(self.child.id().try_into()?))?;
        let queries = queries(pattern)?;
        let try_all_names = || Ok(send_queries(self.port, &queries, code, NAMES, 1).ok());
        let log = || format!("{title}: {}", fs::read_to_string(&self.log).unwrap_or_default());
        Deadline::after(SETTLING).until("correct answers", try_all_names).with_context(log)?;
        let before = Duration::from(clock.now()?);
        let mut times = send_queries(self.port, &queries, code, count, burst).with_context(log)?;
        let used = Duration::from(clock.now()?) - before;
        times.sort_unstable();
        let p99 = times.get(times.len() * 99 / 100).context("no queries")?;
        Ok([times.len() as f64 / used.as_secs_f64(), p99.as_secs_f64() * 1e6])
    }

    /// Fills the cache, runs each workload once, and returns the PSS, anonymous memory and RSS in MB.
    fn memory(&self) -> Result<[f64; 3]> {
        for round in 0..FILLING_NAMES / NAMES {
            send_queries(self.port, &queries(&format!("www{round}.example#.org."))?, 0, NAMES, 1)?;
        }
        for (_, pattern, code) in WORKLOADS {
            send_queries(self.port, &queries(pattern)?, code, NAMES, 1)?;
        }
        memory_mb(self.child.id())
    }
}

/// Encodes a query for each name, with its index as the identifier.
fn queries(pattern: &str) -> Result<Vec<Vec<u8>>> {
    let encode = |number: usize| {
        let mut message = Message::query();
        message.metadata.id = number.try_into()?;
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(pattern.replace('#', &number.to_string()))?, RecordType::A));
        Ok(message.to_vec()?)
    };
    (0..NAMES).map(encode).collect()
}

/// Sends at least `count` queries in bursts, checks each response, and returns their latencies. A response must have
/// the response code `code`, with one answer for NOERROR (0) and none otherwise.
fn send_queries(port: u16, queries: &[Vec<u8>], code: u8, count: usize, burst: usize) -> Result<Vec<Duration>> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut sent = [Instant::now(); NAMES];
    let mut times = Vec::with_capacity(count + burst);
    let mut response = [0; 512];
    while times.len() < count {
        for number in times.len()..times.len() + burst {
            sent[number % NAMES] = Instant::now();
            socket.send(&queries[number % NAMES])?;
        }
        for _ in 0..burst {
            socket.recv(&mut response)?;
            // In the DNS header, byte 1 is the low byte of the ID, the low four bits of byte 3 are the response code,
            // and byte 7 is the low byte of the number of answers.
            times.push(sent[usize::from(response[1]) % NAMES].elapsed());
            let found = response[3] & 0x0f;
            let answers = response[7];
            let expected_answers = if code == 0 { 1 } else { 0 };
            ensure!(
                found == code && answers == expected_answers,
                "got response code {found} with {answers} answers, expected code {code} with {expected_answers}"
            );
        }
    }
    Ok(times)
}
