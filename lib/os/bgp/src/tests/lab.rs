//! The test environment: our BGP speaker on a node and a real router, each in its own network namespace, joined by a
//! veth pair. The test's thread runs in the node's namespace.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::routers::Router;
use crate::{BfdState, Config, Peer, Speaker, Status};

/// The `/usr` tree with the routers' programs.
const PROGRAMS: &str = concat!(env!("CARGO_WORKSPACE_DIR"), ".corten/routers/usr");
/// The directories and files that the routers need in their chroot.
const DIRECTORIES: &str = "usr dev proc tmp etc/frr etc/pam.d run/bird run/openbgpd var/run/frr var/tmp var/lib/frr";
const FILES: [(&str, &str); 4] = [
    ("etc/passwd", "root:x:0:0::/:/bin/sh\n_openbgpd:x:1:1::/tmp:/bin/sh\n"),
    ("etc/group", "root:x:0:\nfrrvty:x:0:root\n"),
    ("etc/pam.d/frr", "auth sufficient pam_permit.so\naccount sufficient pam_permit.so\n"),
    ("etc/frr/vtysh.conf", ""),
];

pub struct Lab {
    pub speaker: Speaker,
    pub config: Config,
    router: Router,
    process: Option<Child>,
    /// The router's network namespace.
    network: File,
    root: TempDir,
}

/// Moves this thread to a new network namespace, and returns a handle to the namespace.
pub fn new_namespace() -> File {
    unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
    // Without duplicate address detection, IPv6 addresses are usable at once.
    linux::sysctl::set("net.ipv6.conf.default.accept_dad", "0").unwrap();
    linux::sysctl::set("net.ipv6.conf.all.forwarding", "1").unwrap();
    File::open("/proc/thread-self/ns/net").unwrap()
}

pub async fn on_node(line: &str) -> String {
    let output = Command::new("sh").args(["-ec", line]).output().await.unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

impl Lab {
    /// Starts the router. The speaker is not configured yet.
    pub async fn new(router: Router, asn: u32, peer: Peer) -> Self {
        assert!(Path::new(PROGRAMS).exists(), "cargo verify makes {PROGRAMS}");
        let config = Config { asn, router_id: [10, 9, 0, 2].into(), peers: vec![peer] };
        let root = TempDir::new().unwrap();
        let path = |name: &str| root.path().join(name);
        for name in DIRECTORIES.split(' ') {
            fs::create_dir_all(path(name)).unwrap();
        }
        for name in ["bin", "lib", "lib64"] {
            symlink(format!("usr/{name}"), path(name)).unwrap();
        }
        for (name, text) in FILES {
            fs::write(path(name), text).unwrap();
        }
        fs::write(path("conf"), router.configuration(&config)).unwrap();
        let log = File::options().create(true).append(true).open(path("log")).unwrap();
        let mut lab =
            Lab { speaker: Speaker::default(), config, router, process: None, network: new_namespace(), root };
        // `lab.network` is the router's namespace. Create a second namespace for the node, in which this thread stays.
        new_namespace();
        let namespace = lab.namespace();
        on_node(&format!("ip link add up0 address 02:00:00:00:00:02 type veth peer down0 netns {namespace}")).await;
        // Each row has the `ip` command for one side, its end of the veth pair, and the last part of its addresses. The
        // router comes first, and then the node.
        for (ip, link, host) in [(format!("nsenter --net={namespace} ip"), "down0", 1), ("ip".to_owned(), "up0", 2)] {
            on_node(&format!("{ip} link set lo up; {ip} link set {link} up")).await;
            on_node(&format!("{ip} address add 10.9.0.{host}/24 dev {link}")).await;
            on_node(&format!("{ip} address add fd09::{host}/64 dev {link} nodad")).await;
        }
        // The shell exits when its stdin is closed, so the router stops even if the test is killed.
        let mut command = lab.command(&format!("({}) & read line", router.start()));
        lab.process = Some(command.stdin(Stdio::piped()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        lab
    }

    fn namespace(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.network.as_raw_fd())
    }

    /// Returns a command that runs the shell `line` in the router's network namespace and chroot.
    fn command(&self, line: &str) -> Command {
        // In this script, `$0` is `line` and `$1` is `PROGRAMS`.
        const ENTER: &str = r#"mount --bind -r "$1" usr && mount --bind /dev dev && chroot . sh -c "$0" 2>&1; exit"#;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace())).current_dir(self.root.path()).kill_on_drop(true);
        command.args(["unshare", "--pid", "--kill-child", "--mount-proc=proc", "sh", "-c", ENTER, line, PROGRAMS]);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin");
        command
    }

    pub async fn on_router(&self, line: &str) -> String {
        String::from_utf8(self.command(line).output().await.unwrap().stdout).unwrap()
    }

    /// Replaces the speaker. If the old speaker was not stopped first, the router sees a crash.
    pub async fn start_speaker(&mut self) {
        self.speaker = Speaker::default();
        self.speaker.configure(&self.config).await;
    }

    /// Returns the routes to the node in the router's kernel, as `PREFIX via ADDRESS`.
    pub async fn routes(&self) -> Vec<String> {
        let table = on_node(&format!("nsenter --net={} ip route show table all", self.namespace())).await;
        // A route with a next hop is printed as `PREFIX ... via [inet6] ADDRESS ...`.
        let route = |line: &str| {
            let prefix = line.split(' ').next()?;
            let (_, after_via) = line.split_once(" via ")?;
            let next_hop = after_via.trim_start_matches("inet6 ").split(' ').next()?;
            Some(format!("{prefix} via {next_hop}"))
        };
        table.lines().filter_map(route).collect()
    }

    pub async fn until_routes(&self, count: usize) {
        self.until(&format!("{count} routes"), async || self.routes().await.len() == count).await;
    }

    pub async fn until_status(&self, what: &str, condition: impl Fn(&Status) -> bool) {
        self.until(what, async || condition(&self.speaker.status()[0])).await;
    }

    pub async fn until_error(&self, part: &str) {
        self.until_status(part, |status| status.last_error.as_ref().is_some_and(|(_, text)| text.contains(part))).await;
    }

    /// Waits until both sides report BFD as up or not up, according to `is_up`. Returns at once if BFD is off.
    pub async fn until_bfd(&self, is_up: bool) {
        let agree = async || {
            let ours = self.speaker.status().iter().any(|status| status.bfd == Some(BfdState::Up));
            let [_, show_bfd, _] = self.router.queries();
            let theirs = self.on_router(show_bfd).await.to_lowercase();
            ours == is_up && theirs.split_whitespace().any(|word| word == "up") == is_up
        };
        if self.config.peers[0].bfd.is_some() {
            self.until(&format!("BFD up: {is_up}"), agree).await;
        }
    }

    /// Polls `condition`. After a minute, panics with the state of both sides and the end of the router's log.
    pub async fn until(&self, what: &str, condition: impl AsyncFn() -> bool) {
        let start = Instant::now();
        let mut ticks = tokio::time::interval(Duration::from_millis(200));
        while !condition().await {
            if start.elapsed() > Duration::from_secs(60) {
                let log = fs::read_to_string(self.root.path().join("log")).unwrap();
                let log = Vec::from_iter(log.lines().rev().take(25)).join("\n");
                let [_, show_bfd, show_bgp] = self.router.queries();
                let view = self.on_router(&[show_bfd, show_bgp].join("\n")).await;
                let routes = self.routes().await.join(", ");
                panic!("timed out: {what}\n{:?}\n{routes:.300}\n{view}\nnewest first:\n{log}", self.speaker.status());
            }
            ticks.reset();
            ticks.tick().await;
        }
    }
}
