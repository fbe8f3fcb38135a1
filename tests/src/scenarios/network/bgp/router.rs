//! FRR on the cluster's bridge, and a client on a network behind it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::stat::Mode;
use qemu::Node;
use qemu::drivers::namespace::{gateway, ip, segment};
use qemu::kubectl::output;

use crate::context::Context;
use crate::scenarios::network::pod_network::pods::PORT;
use crate::scenarios::operations::site::servers::{Server, Site};

pub const PASSWORD: &str = "open-sesame";
pub const CLIENT: [&str; 2] = ["203.0.113.2", "2001:db8:c::2"];
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Without mgmtd, zebra fills its log. The daemons end with the shell, which waits at the pipe.
const START: &str = "for name in mgmtd zebra bfdd bgpd; do
    /lib/frr/$name -d -u root -g root -P 0 --limit-fds 1024 --log file:/$name.log
done
vtysh -f /router.conf
read nothing </pipe";

/// By default Linux hashes only addresses, and one client would always reach the same node.
const SYSCTLS: [&str; 4] = [
    "net.ipv4.ip_forward",
    "net.ipv6.conf.all.forwarding",
    "net.ipv4.fib_multipath_hash_policy",
    "net.ipv6.fib_multipath_hash_policy",
];

pub struct Router<'a> {
    pub context: &'a Context,
    pub site: Site,
    pub client: PathBuf,
    _frr: Server,
    /// Keeps the namespace of the client. A mount would outlast a test that is killed.
    _client: fs::File,
}

impl<'a> Router<'a> {
    pub fn start(context: &'a Context, bfd_interval_ms: u32) -> Result<Self> {
        // The list of the crate `bgp`, whose tests thus share the download.
        let site = Site::unpack(&context.cluster, &["frr", "bird2", "openbgpd"])?;
        // Its files include others that only an installation makes.
        fs::remove_dir_all(site.root.join("etc/pam.d"))?;
        for folder in ["etc/pam.d", "var/run/frr", "var/lib/frr", "var/tmp"] {
            fs::create_dir_all(site.root.join(folder))?;
        }
        fs::write(
            site.root.join("etc/pam.d/frr"),
            "auth sufficient pam_permit.so\naccount sufficient pam_permit.so\n",
        )?;
        fs::write(site.root.join("etc/group"), "root:x:0:\nfrrvty:x:0:root\n")?;
        fs::write(site.root.join("router.conf"), configuration(context, bfd_interval_ms))?;
        nix::unistd::mkfifo(&site.root.join("pipe"), Mode::S_IRUSR)?;
        let (here, mount) = (segment(&context.cluster), context.cluster.folder.join("client.net"));
        linux::netns::run_in(&here, || SYSCTLS.iter().try_for_each(|name| linux::sysctl::set(name, "1")))??;
        linux::netns::create(&mount)?;
        let held = fs::File::open(&mount)?;
        linux::netns::remove(&mount)?;
        let client = format!("/proc/{}/fd/{}", std::process::id(), held.as_raw_fd()).into();
        let router = Router { context, _frr: site.start("sh", "/sh.conf", START)?, site, client, _client: held };
        ip(&here, &format!("link add outside type veth peer name outside netns {}", router.client.display()))?;
        let gateways = ["203.0.113.1", "2001:db8:c::1"];
        for (side, [ipv4, ipv6]) in [(&here, gateways), (&router.client, CLIENT)] {
            ip(side, "link set outside up")?;
            ip(side, &format!("address add {ipv4}/24 dev outside"))?;
            ip(side, &format!("address add {ipv6}/64 dev outside nodad"))?;
        }
        for gateway in gateways {
            ip(&router.client, &format!("route add default via {gateway}"))?;
        }
        Ok(router)
    }

    pub fn show(&self, what: &str) -> Result<String> {
        output(&mut self.site.command(&format!("vtysh -c 'show {what}'")))
    }

    /// Checks that the router's kernel sends a prefix to exactly these nodes.
    pub fn has_route(&self, prefix: &str, nodes: &[&Node]) -> Result<()> {
        let family = if prefix.contains(':') { 6 } else { 4 };
        let route = ip(&segment(&self.context.cluster), &format!("-{family} route show {prefix}"))?;
        let hops = route.split("via ").skip(1).filter_map(|rest| rest.split(' ').next()?.parse().ok());
        // All addresses of a node end alike, the link-local one too.
        let last_byte = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => ip.octets()[3],
            IpAddr::V6(ip) => ip.octets()[15],
        };
        let expected: BTreeSet<u8> = nodes.iter().map(|node| node.address.octets()[3]).collect();
        ensure!(expected == hops.map(last_byte).collect(), "{prefix} does not lead to {expected:?}: {route}");
        Ok(())
    }

    pub fn expect(&self, prefixes: &[&str], nodes: &[&Node]) -> Result<()> {
        let check = || prefixes.iter().try_for_each(|prefix| self.has_route(prefix, nodes));
        self.context.within(TIMEOUT, "the router's routes", check).map(drop)
    }

    /// Makes one request as the client. The answer has the pod's name, and the address that it saw.
    pub fn ask(&self, address: &str) -> Result<String> {
        let ask = || -> Result<String> {
            let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address.parse()?, PORT), TIMEOUT / 4)?;
            let mut answer = String::new();
            stream.set_read_timeout(Some(TIMEOUT / 4))?;
            stream.write_all(&[0, 0, 0, 1, 0])?;
            stream.read_to_string(&mut answer)?;
            ensure!(answer.starts_with("pod-"), "{answer:?}");
            Ok(answer.trim().to_owned())
        };
        linux::netns::run_in(&self.client, ask)?.with_context(|| format!("a request to {address}"))
    }
}

fn configuration(context: &Context, bfd_interval_ms: u32) -> String {
    let neighbor = |node: &Node| format!("neighbor {} peer-group nodes", node.address);
    let neighbors = context.cluster.nodes.iter().map(neighbor).collect::<Vec<_>>().join("\n");
    format!(
        "bfd
          profile nodes
            receive-interval {bfd_interval_ms}
            transmit-interval {bfd_interval_ms}
          exit
        exit
        router bgp 64500
          bgp router-id {}
          bgp log-neighbor-changes
          no bgp ebgp-requires-policy
          neighbor nodes peer-group
          neighbor nodes remote-as 64512
          neighbor nodes password {PASSWORD}
          neighbor nodes passive
          neighbor nodes bfd profile nodes
          {neighbors}
          address-family ipv6 unicast
            neighbor nodes activate
          exit-address-family
        exit\n",
        gateway(context.node())
    )
}
