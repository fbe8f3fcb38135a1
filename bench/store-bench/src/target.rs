//! The cluster under test, either external or started by the benchmark.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tonic::transport::Channel;

use crate::Failure;
use crate::connection::Connection;
use crate::process::{Memory, Process};

/// Prefix that marks an endpoint as a program to start instead of a URL.
const START: &str = "start:";
/// The longest wait for a started member to become ready, for a leader, or for a successful write.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval between the writes that are sent during a failover. A write does not wait for the previous one.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster under test.
pub struct Target {
    /// Name of the cluster in the output.
    pub name: String,
    urls: Vec<String>,
    members: Members,
}

enum Members {
    /// An external cluster, with a process id if it is local.
    External(Option<Process>),
    /// The members that the benchmark has started, in the order of `Target::urls`.
    Own(Vec<OwnMember>),
}

/// A member started by the benchmark; killed on drop.
struct OwnMember {
    command: Vec<String>,
    child: Child,
}

impl Drop for OwnMember {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn spawn(command: &[String]) -> Result<Child, Failure> {
    let (program, arguments) = command.split_first().ok_or("no program")?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map_err(|e| format!("{program}: {e}").into())
}

/// Returns a currently unused port.
fn free_port() -> Result<u16, Failure> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

/// Returns the command that starts each member, with etcd's flags, and its client URL. `ports` holds each member's
/// client port and peer port.
fn commands(program: &str, dir: &Path, ports: &[(u16, u16)]) -> Vec<(Vec<String>, String)> {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let mut initial_cluster = Vec::new();
    for (index, (_, peer)) in ports.iter().enumerate() {
        initial_cluster.push(format!("m{index}={}", url(*peer)));
    }
    let mut commands = Vec::new();
    for (index, (client, peer)) in ports.iter().enumerate() {
        let command = vec![
            program.to_owned(),
            format!("--name=m{index}"),
            format!("--data-dir={}", dir.join(format!("m{index}")).display()),
            format!("--listen-client-urls={}", url(*client)),
            format!("--advertise-client-urls={}", url(*client)),
            format!("--listen-peer-urls={}", url(*peer)),
            format!("--initial-advertise-peer-urls={}", url(*peer)),
            format!("--initial-cluster={}", initial_cluster.join(",")),
        ];
        commands.push((command, url(*client)));
    }
    commands
}

impl Target {
    /// Parses an endpoint: comma-separated URLs of one cluster, or `start:PROGRAM` to start `members` members with
    /// their data in `dir`.
    ///
    /// # Errors
    /// Fails if the program does not start or become ready.
    pub async fn new(endpoint: &str, pid: Option<u32>, members: usize, dir: &Path) -> Result<Self, Failure> {
        let Some(program) = endpoint.strip_prefix(START) else {
            let urls = endpoint.split(',').map(str::to_owned).collect();
            return Ok(Target { name: endpoint.to_owned(), urls, members: Members::External(pid.map(Process)) });
        };
        let mut ports = Vec::new();
        for _ in 0..members {
            ports.push((free_port()?, free_port()?));
        }
        let mut target = Target { name: program.to_owned(), urls: Vec::new(), members: Members::Own(Vec::new()) };
        let mut own = Vec::new();
        for (command, url) in commands(program, dir, &ports) {
            own.push(OwnMember { child: spawn(&command)?, command });
            target.urls.push(url);
        }
        target.members = Members::Own(own);
        for url in &target.urls {
            wait_until_serving(url).await?;
        }
        Ok(target)
    }

    /// Opens connections to the members, round-robin.
    ///
    /// # Errors
    /// Fails if a connection cannot be established.
    pub async fn connect(&self, count: usize) -> Result<Vec<Connection>, Failure> {
        let mut connections = Vec::new();
        for url in self.urls.iter().cycle().take(count.max(1)) {
            connections.push(Connection::open(url).await?);
        }
        Ok(connections)
    }

    /// Opens connections for bidirectional streaming to the members, round-robin.
    ///
    /// # Errors
    /// Fails if a connection cannot be established.
    pub async fn streams(&self, count: usize) -> Result<Vec<Channel>, Failure> {
        let mut connections = Vec::new();
        for url in self.urls.iter().cycle().take(count.max(1)) {
            connections.push(Channel::from_shared(url.clone())?.tcp_nodelay(true).connect().await?);
        }
        Ok(connections)
    }

    fn processes(&self) -> Vec<Process> {
        match &self.members {
            Members::External(process) => process.iter().copied().collect(),
            Members::Own(own) => own.iter().map(|own| Process(own.child.id())).collect(),
        }
    }

    /// CPU time used so far by all members, in seconds, if their processes are known.
    ///
    /// # Errors
    /// Fails if a member has exited.
    pub fn cpu_seconds(&self) -> Result<Option<f64>, Failure> {
        let all: Vec<f64> = self.processes().iter().map(|process| process.cpu_seconds()).collect::<Result<_, _>>()?;
        Ok(if all.is_empty() { None } else { Some(all.iter().sum()) })
    }

    /// Each member's memory.
    ///
    /// # Errors
    /// Fails if a member has exited.
    pub fn memory(&self) -> Result<Vec<Memory>, Failure> {
        self.processes().iter().map(|process| process.memory()).collect()
    }

    /// Returns the total WAL fsync count of all members, if their metrics expose it.
    pub async fn syncs(&self) -> Option<f64> {
        let mut sum = 0.0;
        for url in &self.urls {
            sum += syncs(url).await?;
        }
        Some(sum)
    }

    /// Starts a separate cluster with a single member, which runs the same program as this cluster's members.
    ///
    /// # Errors
    /// Fails if the cluster is external, or the program does not become ready.
    pub async fn single_member(&self, dir: &Path) -> Result<Target, Failure> {
        let Members::Own(_) = &self.members else { return Err(format!("needs {START}PROGRAM").into()) };
        Target::new(&format!("{START}{}", self.name), None, 1, dir).await
    }

    /// Reorders the members so that the first connection goes to the leader.
    ///
    /// # Errors
    /// Fails if there is no leader.
    pub async fn put_leader_first(&mut self) -> Result<(), Failure> {
        let leader = self.leader().await?;
        self.urls.swap(0, leader);
        if let Members::Own(own) = &mut self.members {
            own.swap(0, leader);
        }
        Ok(())
    }

    /// Sends `signal` to the leader while writing through the followers, and returns the time until a new write
    /// succeeded. The former leader is restarted afterwards.
    ///
    /// # Errors
    /// Fails if the cluster is external, has a single member, or elects no new leader.
    pub async fn fail_over(&mut self, signal: Signal) -> Result<Duration, Failure> {
        self.put_leader_first().await?;
        let followers = self.streams(self.urls.len()).await?.split_off(1);
        let Members::Own(own) = &mut self.members else { return Err(format!("needs {START}PROGRAM").into()) };
        let [leader, _, _, ..] = own.as_mut_slice() else { return Err("needs --members=3 or more".into()) };
        // Write for a random time first, so that the signal can arrive at any phase of the members' Raft timers.
        let warm_up_end = Instant::now() + Duration::from_millis(rand::random_range(100..300));
        write_until_one_succeeds(&followers, warm_up_end).await?;
        kill(Pid::from_raw(i32::try_from(leader.child.id())?), signal)?;
        let start = Instant::now();
        write_until_one_succeeds(&followers, start + WRITE_INTERVAL / 2).await?;
        let took = start.elapsed();
        leader.child.kill()?;
        leader.child.wait()?;
        leader.child = spawn(&leader.command)?;
        wait_until_serving(&self.urls[0]).await?;
        Ok(took)
    }

    /// Returns the leader's index.
    async fn leader(&self) -> Result<usize, Failure> {
        let start = Instant::now();
        while start.elapsed() < TIMEOUT {
            for (index, url) in self.urls.iter().enumerate() {
                let mut maintenance = MaintenanceClient::new(Channel::from_shared(url.clone())?.connect().await?);
                let status = maintenance.status(pb::StatusRequest {}).await?.into_inner();
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok(index);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err("no leader".into())
    }
}

/// Writes through these members at a fixed rate until a write that began after `after` succeeds.
async fn write_until_one_succeeds(members: &[Channel], after: Instant) -> Result<(), Failure> {
    let mut writes = JoinSet::new();
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut members = members.iter().cycle();
    while after.elapsed() < TIMEOUT {
        tokio::select! {
            _ = ticks.tick() => {
                let mut kv = KvClient::new(members.next().ok_or("no members")?.clone());
                let put = pb::PutRequest { key: "/failover".into(), value: "v".into(), ..Default::default() };
                let is_late_enough = Instant::now() >= after;
                writes.spawn(async move { kv.put(put).await.is_ok() && is_late_enough });
            }
            Some(succeeded) = writes.join_next() => if succeeded? {
                // Let the pending writes finish. Cancelling them would reset their HTTP/2 streams, and a server could
                // mistake many resets for an attack.
                writes.detach_all();
                return Ok(());
            },
        }
    }
    Err("no write succeeds: no new leader was elected".into())
}

/// Waits until a member serves linearizable reads.
async fn wait_until_serving(url: &str) -> Result<(), Failure> {
    let start = Instant::now();
    let channel = Channel::from_shared(url.to_owned())?.connect_lazy();
    let mut kv = KvClient::new(channel);
    while kv.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.is_err() {
        if start.elapsed() > TIMEOUT {
            return Err(format!("{url} does not answer").into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns a member's WAL fsync count, if its metrics expose it.
async fn syncs(url: &str) -> Option<f64> {
    let address = url.split_once("://").map_or(url, |(_, rest)| rest);
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.ok()?;
    let text = String::from_utf8_lossy(&response).into_owned();
    text.lines()
        .find_map(|line| line.strip_prefix("etcd_disk_wal_fsync_duration_seconds_count "))
        .and_then(|count| count.trim().parse().ok())
}

/// A per-process temporary directory, removed on drop.
pub struct TempDir(PathBuf);

impl TempDir {
    /// Creates the directory under the given parent.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(parent: &Path) -> Result<Self, Failure> {
        let path = parent.join(format!("store-bench-{}", std::process::id()));
        std::fs::create_dir_all(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(TempDir(path))
    }

    /// Returns the data directory of a target.
    pub fn data_dir(&self, target: usize) -> PathBuf {
        self.0.join(target.to_string())
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("{}: {error}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_share_initial_cluster() {
        let commands = commands("etcd", Path::new("/d"), &[(1, 2), (3, 4)]);
        let (command, url) = &commands[1];
        assert_eq!(url, "http://127.0.0.1:3");
        assert_eq!(command[0], "etcd");
        for flag in [
            "--name=m1",
            "--data-dir=/d/m1",
            "--listen-peer-urls=http://127.0.0.1:4",
            "--initial-cluster=m0=http://127.0.0.1:2,m1=http://127.0.0.1:4",
        ] {
            assert!(command.iter().any(|argument| argument == flag), "{flag}");
        }
    }
}
