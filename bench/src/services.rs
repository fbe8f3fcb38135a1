//! Benchmarks kube-proxy with growing numbers of Services. It measures the latency of a connection's first packet, the
//! time until an endpoint change takes effect, and memory. The proxy runs in a `Lab`, a test network made of network
//! namespaces, and can be compared with upstream's kube-proxy.

use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use netlink::nftables::{self, Batch, Connection, Key, Set, SetKind, Type};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, connect, socket};
use serde_json::json;
use tests::support::proxy_lab::Family::IPv4;
use tests::support::proxy_lab::{CLIENT_POD, CLUSTER_IPS, Host, LOCAL_ENDPOINTS, Lab, REMOTE_ENDPOINT, endpoints};
use tests::support::stack::memory_mb;

const TARGET_CHANGE_MS: f64 = 20.0;
const TARGET_MEMORY_MB: u64 = 15;
/// The number of Services up to which the latency and memory targets apply.
const TARGET_SERVICES: u32 = 5000;
/// Number of connection attempts over which the median latency of the first packet is taken.
const PACKETS: u32 = 5000;
/// Size of an unrelated nftables set, such as a firewall's blocklist. Endpoint changes are measured with and without
/// it.
const FOREIGN_ADDRESSES: u32 = 100_000;
/// Process age at which memory is measured. By then the allocator has released the memory of the initial sync.
const SETTLING_TIME: Duration = Duration::from_secs(33);
const CONCURRENT_CREATES: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout of one connection attempt. Attempts get no response until the proxy has installed its first rules.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(20);
/// The Service whose endpoints change.
const PROBE: Host = Host(CLUSTER_IPS, 2);

/// Measures at each number of Services in `counts`, with `changes` endpoint changes each time. `upstream` is the
/// directory with upstream's kube-proxy, if it is to be measured too.
pub fn run(counts: &[u32], changes: usize, upstream: Option<&Path>) -> Result<()> {
    ensure!(changes > 0, "--changes must be at least 1");
    let starts_above_zero = counts.first().is_some_and(|first| *first > 0);
    ensure!(starts_above_zero && counts.is_sorted(), "--counts must list positive numbers in ascending order");
    let corten = crate::program::corten()?;
    let proxies = [Some(("corten", corten.as_path())), upstream.map(|upstream| ("upstream", upstream))];
    Lab::run(|lab| {
        // The label multiplies the namespace's resource limits (see `docs/cluster/namespace-budgets.md`) by 100.
        let raised = client::Patch::Merge(json!({"metadata": {"labels": {(node_services::budget::LABEL): "100"}}}));
        lab.runtime.block_on(lab.client.patch(client::resource::NAMESPACES, None, "default", None, &raised))?;
        let spec = json!({"clusterIP": PROBE.address(IPv4)});
        lab.runtime.block_on(lab.create_service("probe", spec, &["TCP"], &[(IPv4, Vec::new())]))?;
        println!(
            "{:<9} {:>8} {:>8} {:>15} {:>21} {:>21} {:>24}",
            "",
            "Services",
            "start s",
            "first packet us",
            "change ms: p50, p99",
            "beside a large set",
            "MB: PSS, anonymous, RSS"
        );
        let mut created = 0;
        for &count in counts {
            let services = stream::iter(created..count).map(|number| create(lab, number));
            lab.runtime.block_on(services.buffer_unordered(CONCURRENT_CREATES).try_collect::<()>())?;
            created = count;
            for (name, programs) in proxies.into_iter().flatten() {
                print!("{name:<9} ");
                measure(lab, programs, count, changes)?;
            }
        }
        println!(
            "targets: the first packet takes the same time at every count. With up to {TARGET_SERVICES} Services,\n\
            - a change takes at most {TARGET_CHANGE_MS} ms at p99, timed from the request to the API server onward;\n\
            - the proxy uses at most {TARGET_MEMORY_MB} MB of memory."
        );
        Ok(())
    })
}

fn cluster_ip(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, CLUSTER_IPS, 1, 0).to_bits() + number)
}

/// Creates a Service with three endpoints on another node that does not exist, so that packets to it get no response.
async fn create(lab: &Lab, number: u32) -> Result<()> {
    // The addresses from 10.248.0.1 upward are within the lab's pod range, 10.240.0.0/12, but no pod has them.
    let address = |index| Ipv4Addr::from_bits(Ipv4Addr::new(10, 248, 0, 1).to_bits() + 3 * number + index);
    let endpoints = (0..3).map(|index| json!({"addresses": [address(index)], "nodeName": "there"})).collect();
    let spec = json!({"clusterIP": cluster_ip(number)});
    lab.create_service(&format!("service-{number}"), spec, &["TCP"], &[(IPv4, endpoints)]).await.map(drop)
}

/// Removes the previous proxy's nftables rules, starts a proxy, and prints one row of results for `count` Services.
fn measure(lab: &Lab, programs: &Path, count: u32, changes: usize) -> Result<()> {
    lab.start_proxy(&crate::program::corten()?, json!({}), &["--cleanup"])?.0.wait()?;
    lab.runtime.block_on(lab.set_endpoints("probe", IPv4, endpoints(&LOCAL_ENDPOINTS[..1], IPv4)))?;
    // `programs` is a directory for upstream's kube-proxy, and a file for Corten's. Upstream's proxy waits a second
    // between syncs by default, so that wait is shortened. Each of its syncs is slow, so fewer changes are measured.
    let (config, changes) = if programs.is_dir() {
        (json!({"nftables": {"minSyncPeriod": "1ms"}}), changes.min(20))
    } else {
        (json!({}), changes)
    };
    let start = Instant::now();
    let proxy = lab.start_proxy(programs, config, &[])?;
    let startup_time = lab.at(CLIENT_POD, || wait_for_answer(&LOCAL_ENDPOINTS[..1]))? - start;
    let first_packet = lab.at(CLIENT_POD, || first_packet_latency(count))?;
    let without_set = change_times(lab, changes)?;
    replace_foreign_set(lab, FOREIGN_ADDRESSES)?;
    let with_set = change_times(lab, changes)?;
    replace_foreign_set(lab, 0)?;
    std::thread::sleep(SETTLING_TIME.saturating_sub(start.elapsed()));
    let [pss, anonymous, rss] = memory_mb(proxy.0.id())?;
    let memory = format!("{pss:.1} {anonymous:>6.1} {rss:>6.1}");
    let startup_time = startup_time.as_secs_f64();
    let first_packet = first_packet.as_secs_f64() * 1e6;
    println!("{count:>8} {startup_time:>8.2} {first_packet:>15.1} {without_set:>21} {with_set:>21} {memory:>24}");
    Ok(())
}

/// Returns the median duration of a non-blocking connect(). The kernel passes the SYN packet through the node's rules
/// within that call.
fn first_packet_latency(count: u32) -> Result<Duration> {
    let mut times = Vec::new();
    for packet in 0..PACKETS {
        let socket = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_NONBLOCK, None)?;
        // Stepping by the prime 7919 spreads the connections over all Services.
        let target = SockaddrIn::from(SocketAddrV4::new(cluster_ip(packet * 7919 % count), 80));
        let start = Instant::now();
        let result = connect(socket.as_raw_fd(), &target);
        times.push(start.elapsed());
        ensure!(result == Err(Errno::EINPROGRESS), "{target}: {result:?}");
    }
    times.sort();
    Ok(times[times.len() / 2])
}

/// Switches the [`PROBE`] Service back and forth between two sets of endpoints. Returns the median and the 99th
/// percentile of the milliseconds until a connection reaches a new endpoint, formatted as table cells.
fn change_times(lab: &Lab, changes: usize) -> Result<String> {
    let [first, second] = LOCAL_ENDPOINTS;
    let mut times = Vec::new();
    let endpoint_sets: [&[Host]; 2] = [&[second, REMOTE_ENDPOINT], &[first]];
    for hosts in endpoint_sets.repeat(changes.div_ceil(2)) {
        let time = std::thread::scope(|scope| {
            let answer = scope.spawn(|| lab.at(CLIENT_POD, || wait_for_answer(hosts)));
            let start = Instant::now();
            lab.runtime.block_on(lab.set_endpoints("probe", IPv4, endpoints(hosts, IPv4)))?;
            let answered_at = answer.join().map_err(|_| anyhow!("the connecting thread panicked"))??;
            anyhow::Ok(answered_at - start)
        })?;
        times.push(time.as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    Ok(format!("{:.1} {:>8.1}", times[times.len() / 2], times[times.len() * 99 / 100]))
}

/// Connects to the [`PROBE`] Service until one of `hosts` answers, and returns the time of that connection.
fn wait_for_answer(hosts: &[Host]) -> Result<Instant> {
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        if let Ok(stream) = TcpStream::connect_timeout(&SocketAddr::new(PROBE.address(IPv4), 80), CONNECT_TIMEOUT) {
            let connected = Instant::now();
            let mut greeting = String::new();
            stream.set_read_timeout(Some(TIMEOUT))?;
            BufReader::new(stream).read_line(&mut greeting)?;
            // An endpoint greets each connection with a line that starts with its own address.
            if hosts.iter().any(|host| greeting.starts_with(&format!("{} ", host.address(IPv4)))) {
                return Ok(connected);
            }
        }
        // Leave CPU time to the processes that are being measured.
        std::thread::sleep(Duration::from_micros(250));
    }
    Err(anyhow!("no answer from {hosts:?}"))
}

/// Replaces the unrelated nftables table `foreign` with one that has an interval set of `size` addresses.
fn replace_foreign_set(lab: &Lab, size: u32) -> Result<()> {
    let family = nftables::Family::Ip;
    let mut batch = Batch::new(family, "foreign");
    batch.delete_table();
    batch.add_table();
    batch.add_set(&Set { name: "blocked".to_owned(), key: vec![Type::Address(family)], kind: SetKind::Intervals });
    for number in 0..size {
        // Use every second address, so that no two elements form one interval.
        let address = IpAddr::from(Ipv4Addr::from_bits(Ipv4Addr::new(100, 64, 0, 0).to_bits() + 2 * number));
        batch.add_element("blocked", &Key::new().network(address.into()), None);
    }
    Ok(lab.runtime.block_on(Connection::new()?.commit(batch))?)
}
