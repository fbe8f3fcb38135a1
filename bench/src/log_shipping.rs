//! Compares the cost of shipping pod logs with that of Debian's rsyslog, which reads the same files at the same time.
//! Both send syslog over TCP to a receiver that only counts lines.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Pid;
use qemu::drivers::namespace::node_namespace;
use qemu::{DriverName, Hardware, down, up};
use serde_json::json;
use tests::context::Context;
use tests::support::plugin;
use tests::support::stack::memory_mb;

const CLUSTER: &str = "logbench";
/// Ports of the receivers for Corten and for rsyslog, in that order, on the node's loopback interface.
const PORTS: [u16; 2] = [6010, 6011];
/// Lines are written in this many batches per second, to approximate a steady rate.
const TICKS_PER_SECOND: u64 = 200;
/// The timeout for all written lines to arrive at both receivers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub struct Options {
    /// Total number of lines to write per second, across all files.
    #[arg(long, default_value_t = 20_000)]
    rate: u64,
    /// Number of log files.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    pods: u16,
    #[arg(long, default_value_t = 30)]
    seconds: u64,
}

/// The rsyslog process, which is killed on drop.
struct Rsyslog(Child);

impl Drop for Rsyslog {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

pub fn run(options: &Options) -> Result<()> {
    let artifacts = crate::program::image(&Hardware::default())?;
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, DriverName::Namespace, 1, &artifacts)?;
    Context { cluster, artifacts }.run_and_remove(|context| {
        let endpoint = format!("tcp://127.0.0.1:{}", PORTS[0]);
        let destination = json!({"endpoint": endpoint, "format": "syslog", "sources": ["pods"]});
        context.patch_configs(&json!({"machine": {"logging": {"destinations": [destination]}}}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        let network = node_namespace(&context.cluster, context.node());
        let counts = [receive(&network, PORTS[0])?, receive(&network, PORTS[1])?];
        let root = context.cluster.folder.join("rsyslog");
        let files = create_files(context, &root.join("logs"), options.pods)?;
        let rsyslog = start_rsyslog(&root, &network)?;
        let is_ours =
            |pid: &String| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "telemetry\n");
        let our_pid = plugin::children(&plugin::init_process(context)?)?.into_iter().find(is_ours);
        let pids = [our_pid.context("telemetry does not run")?.parse()?, rsyslog.0.id()];
        let mut written = 0;
        // Writes logs for `seconds` and waits until they arrive. Returns the total CPU time that Corten's telemetry
        // service and rsyslog have each used since they started.
        let mut ship = |seconds| {
            written += write(&files, options.rate, seconds)?;
            context.within(DELIVERY_TIMEOUT, "all lines", || {
                let counts = counts.each_ref().map(|count| count.load(Ordering::Relaxed));
                ensure!(counts == [written; 2], "{counts:?} of {written} have arrived");
                Ok(())
            })?;
            anyhow::Ok([processor_time(pids[0])?, processor_time(pids[1])?])
        };
        // The first two seconds are a warm-up.
        let [our_before, their_before] = ship(2)?;
        let [our_after, their_after] = ship(options.seconds)?;
        let millis_per_second = |used: Duration| used.as_secs_f64() * 1e3 / options.seconds as f64;
        let ours = millis_per_second(our_after - our_before);
        let theirs = millis_per_second(their_after - their_before);
        println!("{:<30}{:>10}{:>10}{:>8}   target", "", "ours", "rsyslog", "ratio");
        println!("{:<30}{ours:>10.1}{theirs:>10.1}{:>8.2}   at most 1", "processor time, ms a second", ours / theirs);
        // Element 1 of `memory_mb` is the anonymous memory.
        println!("{:<30}{:>10.1}{:>10.1}", "anonymous memory, MB", memory_mb(pids[0])?[1], memory_mb(pids[1])?[1]);
        println!("Ours is the whole service, with its history and alerts.");
        Ok(())
    })
}

/// Starts a TCP receiver in the network namespace `network`, and returns the counter of the lines that it receives.
fn receive(network: &Path, port: u16) -> Result<Arc<AtomicU64>> {
    let listener = linux::netns::run_in(network, || TcpListener::bind(("127.0.0.1", port)))??;
    let count = Arc::new(AtomicU64::new(0));
    let lines = Arc::clone(&count);
    std::thread::spawn(move || {
        let Ok((mut stream, _)) = listener.accept() else { return };
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = stream.read(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..length]);
            lines.fetch_add(text.matches('\n').count() as u64, Ordering::Relaxed);
        }
    });
    Ok(count)
}

/// Creates pod log files where the container runtime would, and hard-links them into `folder` for rsyslog.
fn create_files(context: &Context, folder: &Path, pods: u16) -> Result<Vec<File>> {
    fs::create_dir_all(folder)?;
    let data = context.cluster.folder.join(format!("{}.var", context.node().name));
    let create = |pod| {
        let directory = data.join(format!("log/pods/bench_p{pod}_{pod}/app"));
        fs::create_dir_all(&directory)?;
        let file = File::create(directory.join("0.log"))?;
        fs::hard_link(directory.join("0.log"), folder.join(format!("{pod}.log")))?;
        Ok(file)
    };
    (0..pods).map(create).collect()
}

fn start_rsyslog(root: &Path, network: &Path) -> Result<Rsyslog> {
    image::unpack_packages(&["rsyslog"], root)?;
    for folder in ["lib", "lib64"] {
        symlink(format!("usr/{folder}"), root.join(folder))?;
    }
    let configuration = format!(
        r#"global(workDirectory="/" net.enableDNS="off")
        module(load="imfile")
        input(type="imfile" file="/logs/*.log" tag="app")
        action(type="omfwd" target="127.0.0.1" port="{}" protocol="tcp" template="RSYSLOG_SyslogProtocol23Format")"#,
        PORTS[1]
    );
    fs::write(root.join("config"), configuration)?;
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", network.display())).arg("chroot").arg(root);
    command.args(["/usr/sbin/rsyslogd", "-n", "-iNONE", "-f", "/config"]).spawn().map(Rsyslog).context("nsenter")
}

/// Writes `rate` lines per second and returns their total number. Like the container runtime, it makes one write call
/// per line.
fn write(files: &[File], rate: u64, seconds: u64) -> Result<u64> {
    let (start, mut written) = (Instant::now(), 0);
    for tick in 1..=seconds * TICKS_PER_SECOND {
        let time = jiff::Timestamp::now();
        while written < rate * tick / TICKS_PER_SECOND {
            let line = format!(
                "{time:.9} stdout F 10.244.0.7 - - \"GET /api/v1/items/{written} HTTP/1.1\" 200 5120 \"a client\"\n"
            );
            let mut file = &files[written as usize % files.len()];
            file.write_all(line.as_bytes())?;
            written += 1;
        }
        std::thread::sleep(Duration::from_millis(1000 * tick / TICKS_PER_SECOND).saturating_sub(start.elapsed()));
    }
    Ok(written)
}

fn processor_time(pid: u32) -> Result<Duration> {
    Ok(nix::time::clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?.now()?.into())
}
