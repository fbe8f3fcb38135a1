//! Member lifecycle in a simulated cluster: start, crash and exit.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use clap::Parser;
use daemon::Shutdown;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use tokio::task::JoinHandle;

use super::check::Applied;
use super::disk::{Defect, Disk};
use super::{Link, World};
use crate::config::Config;
use crate::member::{Member, ShutdownHandle};
use crate::raft::transport::REMOVED;
use crate::raft::writer::{Fatal, Faults};
use crate::server::Server;

/// A simulated cluster with its clients.
pub struct Cluster {
    pub world: Arc<World>,
    dir: PathBuf,
    nodes: Mutex<BTreeMap<String, Node>>,
    initial_members: usize,
    defect: Option<Defect>,
    counter: AtomicU64,
    /// Tells clients to stop.
    pub stop: AtomicBool,
}

enum Node {
    Starting,
    Up(Box<Up>),
    Down(PathBuf),
    Gone,
}

struct Up {
    member: Arc<Member>,
    closing: ShutdownHandle,
    server: Server,
    process: u64,
    dir: PathBuf,
    synced: (u64, usize),
    tasks: Vec<JoinHandle<()>>,
    ready: bool,
}

/// A member that serves clients.
#[derive(Clone)]
pub struct Serving {
    pub name: String,
    pub process: u64,
    pub member: Arc<Member>,
    server: Server,
}

impl Serving {
    /// Returns a Cluster API client for this member.
    pub fn cluster_client(&self) -> ClusterClient<Link> {
        ClusterClient::new(Link::Local(self.server.clone()))
    }
}

fn url(name: &str) -> String {
    format!("http://127.0.0.1:{}", 7000 + name[1..].parse::<u64>().unwrap())
}

/// A member's vote and log, for the trace.
fn standing(member: &Member) -> String {
    let metrics = member.consensus.raft().metrics();
    let metrics = metrics.borrow_watched();
    format!("vote {}, last {:?}, applied {:?}", metrics.vote, metrics.last_log_index, metrics.last_applied)
}

impl Cluster {
    /// Bootstraps the initial members; `dir` must outlive the runtime.
    pub fn found(world: Arc<World>, dir: &Path, initial_members: usize, defect: Option<Defect>) -> Arc<Self> {
        let cluster = Arc::new(Cluster {
            world,
            dir: dir.to_owned(),
            nodes: Mutex::default(),
            initial_members,
            defect,
            counter: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        });
        for _ in 0..initial_members {
            let name = cluster.new_name();
            cluster.start(&name, cluster.new_dir());
        }
        cluster
    }

    /// Returns a unique number.
    pub fn number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn new_dir(&self) -> PathBuf {
        self.dir.join(self.number().to_string())
    }

    /// The name of the next member.
    pub fn new_name(&self) -> String {
        let mut nodes = self.nodes.lock();
        let name = format!("n{}", nodes.len() + 1);
        nodes.insert(name.clone(), Node::Gone);
        name
    }

    /// Returns the peer URL of a member.
    pub fn url(name: &str) -> String {
        url(name)
    }

    /// Starts a member that was added.
    pub fn start_new(self: &Arc<Self>, name: &str) {
        self.start(name, self.new_dir());
    }

    fn start(self: &Arc<Self>, name: &str, dir: PathBuf) {
        self.nodes.lock().insert(name.to_owned(), Node::Starting);
        tokio::spawn(self.clone().open(name.to_owned(), dir));
    }

    fn config(&self, name: &str, dir: &Path) -> Config {
        let is_initial_member = name[1..].parse::<usize>().unwrap() <= self.initial_members;
        let nodes = self.nodes.lock();
        let all = nodes
            .keys()
            .filter(|other| !is_initial_member || other[1..].parse::<usize>().unwrap() <= self.initial_members);
        let pairs: Vec<String> = all.map(|name| format!("{name}={}", url(name))).collect();
        Config::try_parse_from([
            "store".to_owned(),
            format!("--name={name}"),
            format!("--data-dir={}", dir.display()),
            format!("--initial-advertise-peer-urls={}", url(name)),
            format!("--listen-peer-urls={}", url(name)),
            format!("--initial-cluster={}", pairs.join(",")),
            format!("--initial-cluster-state={}", if is_initial_member { "new" } else { "existing" }),
            "--snapshot-count=40".to_owned(),
            "--max-learners=2".to_owned(),
        ])
        .unwrap()
    }

    async fn open(self: Arc<Self>, name: String, dir: PathBuf) {
        let process = self.world.network.lock().start(&name);
        self.world.note(|| format!("{name} starts"));
        let fatal = Fatal::new();
        let (member, closing) = loop {
            let config = self.config(&name, &dir);
            match Member::open(config, fatal.clone(), Faults::default()).await {
                Ok(opened) => break opened,
                Err(error) if error.to_string().contains(REMOVED) => return self.gone(&name),
                // The peers that know the membership are unreachable.
                Err(error) if error.to_string().contains("cannot join") => {
                    self.world.note(|| format!("{name}: {error}"));
                }
                Err(error) => return self.world.fail(format!("{name} does not start: {error}")),
            }
        };
        self.world.note(|| format!("{name} is {:x}, {}", member.identity.member, standing(&member)));
        let (trigger, shutdown) = Shutdown::pair();
        let server = Server::for_peers(member.clone(), shutdown.clone());
        self.world.network.lock().listen(&name, &url(&name), server.clone());
        let cluster = self.clone();
        let running = member.clone();
        let mine = name.clone();
        let serve = tokio::spawn(async move {
            let _trigger = trigger;
            match running.join().await {
                Ok(()) => cluster.ready(&mine),
                Err(error) => cluster.world.note(|| format!("{mine} cannot join: {error}")),
            }
            running.lead(shutdown).await;
        });
        let cluster = self.clone();
        let mine = name.clone();
        let end = tokio::spawn(async move {
            let reason = fatal.wait().await;
            match reason == REMOVED {
                true => cluster.gone(&mine),
                false => cluster.world.fail(format!("{mine} stops: {reason}")),
            }
        });
        let synced = closing.durable();
        let up = Up { member, closing, server, process, dir, synced, tasks: vec![serve, end], ready: false };
        self.nodes.lock().insert(name, Node::Up(Box::new(up)));
    }

    fn ready(&self, name: &str) {
        self.world.note(|| format!("{name} serves"));
        if let Some(Node::Up(up)) = self.nodes.lock().get_mut(name) {
            up.ready = true;
        }
    }

    /// Marks a member as permanently stopped.
    fn gone(&self, name: &str) {
        self.world.note(|| format!("{name} ends"));
        self.world.network.lock().stop(name);
        if let Some(Node::Up(up)) = self.nodes.lock().insert(name.to_owned(), Node::Gone) {
            up.end();
        }
    }

    /// Simulates a power failure on a member.
    pub fn crash(&self, name: &str) {
        let image = self.new_dir();
        let up = match self.nodes.lock().get_mut(name) {
            Some(node @ Node::Up(_)) => std::mem::replace(node, Node::Down(image.clone())),
            _ => return,
        };
        let Node::Up(up) = up else { return };
        self.world.note(|| format!("{name} crashes, synced to {:x?}, {}", up.closing.durable(), standing(&up.member)));
        self.world.network.lock().stop(name);
        let disk =
            Disk { dir: &up.dir, engine: &up.member.engine, synced: up.closing.durable(), synced_before: up.synced };
        let term = |index| self.world.checks.lock().term(index);
        if let Err(error) = disk.cut_power(&self.world, &image, self.defect, term) {
            self.world.fail(format!("no image of {name}: {error}"));
        }
        up.end();
    }

    /// Starts a member that crashed.
    pub fn restart(self: &Arc<Self>, name: &str) {
        let image = match self.nodes.lock().get(name) {
            Some(Node::Down(image)) => image.clone(),
            _ => return,
        };
        self.start(name, image);
    }

    /// Restarts all crashed members.
    pub fn restart_all(self: &Arc<Self>) {
        let names: Vec<String> = self.nodes.lock().keys().cloned().collect();
        names.iter().for_each(|name| self.restart(name));
    }

    /// Lists the members that are running.
    pub fn up(&self) -> Vec<String> {
        self.nodes.lock().iter().filter(|(_, node)| matches!(node, Node::Up(_))).map(|(name, _)| name.clone()).collect()
    }

    /// Lists all members, including removed ones.
    pub fn names(&self) -> Vec<String> {
        self.nodes.lock().keys().cloned().collect()
    }

    /// Tells whether every member is running or removed.
    pub fn complete(&self) -> bool {
        self.nodes.lock().values().all(|node| match node {
            Node::Up(up) => up.ready,
            Node::Gone => true,
            Node::Starting | Node::Down(_) => false,
        })
    }

    /// Lists the members that serve clients.
    pub fn serving(&self) -> Vec<Serving> {
        let serving = |(name, node): (&String, &Node)| match node {
            Node::Up(up) if up.ready => Some(Serving {
                name: name.clone(),
                process: up.process,
                member: up.member.clone(),
                server: up.server.clone(),
            }),
            _ => None,
        };
        self.nodes.lock().iter().filter_map(serving).collect()
    }

    /// Returns the members' comparable states.
    pub fn states(&self) -> Result<Vec<Applied>, String> {
        self.serving().iter().map(|serving| Applied::read(&serving.member.engine, true)).collect()
    }
}

impl Up {
    /// Aborts the remaining tasks of a stopped process, which no longer have any effect.
    fn end(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        tokio::spawn(self.closing.close());
    }
}

/// Waits for a condition, up to the cluster recovery timeout.
pub async fn until(world: &World, description: &str, holds: impl Fn() -> bool) -> bool {
    for _ in 0..1200 {
        if holds() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    world.fail(format!("not within a minute: {description}"));
    false
}
