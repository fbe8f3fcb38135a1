//! A node made of network namespaces, with an API server and a kube-proxy but no kubelet, so that a test decides every
//! endpoint and sends from anywhere. Every link has both families.
//!
//! ```text
//! Server pods (.2 .3) ──┐
//!                      Node (.1 on each link) ── Outside (.2 to .5; also the pod .2 of another node)
//! Client pod (.2) ──────┘
//! ```

use std::fs::{self, File};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::process::Child;

use anyhow::{Context as _, Result, anyhow};
use client::{Client, DeleteParams, Patch, resource};
use ipnet::IpNet;
use netlink::{Handle, Route};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, UdpSocket};
use tokio::runtime::Runtime;

use super::stack::{Stack, applet};

pub const NODE: &str = "here";
/// The port of all endpoints, for TCP and UDP.
pub const TARGET_PORT: u16 = 8080;
pub const NAMESPACE: Option<&str> = Some("default");

/// A network, by its number, and a host in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Host(pub u8, pub u8);

/// The numbers of the networks. Those from 240 up belong to pods.
pub const LAN: u8 = 5;
pub const CLUSTER_IPS: u8 = 96;
pub const SERVERS: u8 = 241;
pub const CLIENTS: u8 = 242;
const REMOTE_PODS: u8 = 243;

pub const NODE_ADDRESS: Host = Host(LAN, 1);
pub const LOCAL_ENDPOINTS: [Host; 2] = [Host(SERVERS, 2), Host(SERVERS, 3)];
pub const REMOTE_ENDPOINT: Host = Host(REMOTE_PODS, 2);
pub const CLIENT_POD: Host = Host(CLIENTS, 2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    IPv4,
    IPv6,
}

pub const FAMILIES: [Family; 2] = [Family::IPv4, Family::IPv6];

impl Host {
    pub fn address(self, family: Family) -> IpAddr {
        match family {
            Family::IPv4 => [10, self.0, 0, self.1].into(),
            Family::IPv6 => Ipv6Addr::new(0xfd00, 0, 0, self.0.into(), 0, 0, 0, self.1.into()).into(),
        }
    }

    /// Returns the address with the prefix length of its network.
    pub fn on_link(self, family: Family) -> Result<IpNet> {
        Ok(IpNet::new(self.address(family), if family == Family::IPv4 { 24 } else { 64 })?)
    }
}

/// A network namespace, which ends with its last user.
struct Place(File);

impl Place {
    fn new() -> Result<Place> {
        let make = || -> Result<File> {
            unshare(CloneFlags::CLONE_NEWNET).context("a network namespace needs root")?;
            linux::sysctl::set("net.ipv6.conf.default.accept_dad", "0")?;
            // A new namespace inherits the host's settings for IPv4.
            linux::sysctl::set("net.ipv4.ip_forward", "0")?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        };
        Ok(Place(std::thread::spawn(make).join().map_err(|_| anyhow!("panicked"))??))
    }

    fn run<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        linux::netns::run_in(Path::new(&format!("/proc/self/fd/{}", self.0.as_raw_fd())), work)?
    }
}

/// A proxy's process, which is killed on drop.
pub struct Proxy(pub Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The thread that has a lab, and its runtime, are in the node's namespace.
pub struct Lab {
    pub client: Client,
    pub stack: Stack,
    node: Place,
    servers: Place,
    client_pod: Place,
    outside: Place,
    pub runtime: Runtime,
}

impl Lab {
    /// Runs `trial` in a new lab, and prints the log of its kube-proxy if it fails.
    pub fn run(trial: impl FnOnce(&Lab) -> Result<()> + Send) -> Result<()> {
        let node = Place::new()?;
        let corten = Stack::corten()?;
        Place(node.0.try_clone()?).run(|| {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            runtime.block_on(async { Handle::new()?.set_up(1).await })?;
            let flags = [
                format!("--service-cluster-ip-range=10.{CLUSTER_IPS}.0.0/16,fd00:0:0:{CLUSTER_IPS:x}::/112"),
                // The rules must keep the machine's ports without the help of admission.
                "--disable-admission-plugins=MachinePorts".to_owned(),
                "--service-node-port-range=10250-32767".to_owned(),
            ];
            let stack = runtime.block_on(Stack::start_api(&corten, &flags, &[]))?;
            let servers = Place::new()?;
            let client_pod = Place::new()?;
            let outside = Place::new()?;
            let lab = Lab { client: stack.client()?, stack, node, servers, client_pod, outside, runtime };
            lab.runtime.block_on(lab.furnish())?;
            trial(&lab).inspect_err(|_| {
                let log = fs::read_to_string(lab.stack.path("kube-proxy.log")).unwrap_or_default();
                println!("--- kube-proxy\n{log}");
            })
        })
    }

    /// Runs `work` in the namespace of a host.
    pub fn at<T: Send>(&self, host: Host, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let place = match host {
            Host(_, 1) => &self.node,
            Host(SERVERS, _) => &self.servers,
            Host(CLIENTS, _) => &self.client_pod,
            _ => &self.outside,
        };
        place.run(|| {
            let _entered = self.runtime.enter();
            work()
        })
    }

    async fn furnish(&self) -> Result<()> {
        for forwarding in ["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"] {
            linux::sysctl::set(forwarding, "1")?;
        }
        self.link(&self.servers, &LOCAL_ENDPOINTS).await?;
        self.link(&self.client_pod, &[CLIENT_POD]).await?;
        self.link(&self.outside, &[Host(LAN, 2), Host(LAN, 3), Host(LAN, 4), Host(LAN, 5), REMOTE_ENDPOINT]).await?;
        for family in FAMILIES {
            Handle::new()?.replace_route(&default_route(Host(LAN, 2), family)?).await?;
            for endpoint in LOCAL_ENDPOINTS.into_iter().chain([REMOTE_ENDPOINT]) {
                self.at(endpoint, || serve(SocketAddr::new(endpoint.address(family), TARGET_PORT)))?;
            }
        }
        let addresses = FAMILIES.map(|family| json!({"type": "InternalIP", "address": NODE_ADDRESS.address(family)}));
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}});
        self.client.create(resource::NODES, None, &node).await?;
        let status = Patch::Merge(json!({"status": {"addresses": addresses}}));
        self.client.patch(resource::NODES, None, NODE, Some("status"), &status).await?;
        Ok(())
    }

    /// Connects a namespace with these hosts to the node. The first host names the link's network.
    async fn link(&self, place: &Place, hosts: &[Host]) -> Result<()> {
        let gateway = Host(hosts[0].0, 1);
        let name = format!("net{}", hosts[0].0);
        let near = Handle::new()?;
        let far = self.at(hosts[0], || Ok(Handle::new()?))?;
        near.add_veth(&name, "eth0").await?;
        near.move_to_namespace(index(&near, "eth0").await?, place.0.as_fd()).await?;
        for (handle, name, hosts) in [(&near, name.as_str(), &[gateway][..]), (&far, "eth0", hosts)] {
            let index = index(handle, name).await?;
            handle.set_up(index).await?;
            for (host, family) in hosts.iter().flat_map(|host| FAMILIES.map(|family| (host, family))) {
                handle.add_unique_address(index, host.on_link(family)?).await?;
            }
        }
        far.set_up(1).await?;
        for family in FAMILIES {
            far.replace_route(&default_route(gateway, family)?).await?;
        }
        Ok(())
    }

    /// Starts the kube-proxy of the multi-call binary, or that in a directory, with these fields of its configuration.
    pub fn start_proxy(&self, programs: &Path, mut config: Value, flags: &[&str]) -> Result<Proxy> {
        config["apiVersion"] = "kubeproxy.config.k8s.io/v1alpha1".into();
        config["kind"] = "KubeProxyConfiguration".into();
        config["mode"] = "nftables".into();
        config["clientConnection"]["kubeconfig"] = json!(self.stack.path("admin.conf"));
        config["clusterCIDR"] = "10.240.0.0/12,fd00:0:0:f0::/60".into();
        config["hostnameOverride"] = NODE.into();
        // The size of the table is the host's.
        config["conntrack"]["maxPerCore"] = 0.into();
        let path = self.stack.path("kube-proxy.json");
        fs::write(&path, config.to_string())?;
        let log = File::options().create(true).append(true).open(self.stack.path("kube-proxy.log"))?;
        let mut command = applet(programs, "kube-proxy");
        command.arg("--config").arg(path).args(flags).stdout(log.try_clone()?).stderr(log);
        Ok(Proxy(command.spawn().with_context(|| format!("{command:?}"))?))
    }

    /// Changes a Service by a merge patch.
    pub fn patch_service(&self, name: &str, subresource: Option<&str>, patch: Value) -> Result<Value> {
        let patch = Patch::Merge(patch);
        Ok(self.runtime.block_on(self.client.patch(resource::SERVICES, NAMESPACE, name, subresource, &patch))?)
    }

    pub fn delete_service(&self, name: &str) -> Result<()> {
        self.runtime.block_on(self.client.delete(resource::SERVICES, NAMESPACE, name, &DeleteParams::default()))?;
        Ok(())
    }

    /// Creates a Service with port 80 for each protocol, and a slice with the endpoints of each of its families.
    pub async fn create_service(
        &self,
        name: &str,
        mut spec: Value,
        protocols: &[&str],
        slices: &[(Family, Vec<Value>)],
    ) -> Result<Value> {
        let ports = |port: u16| -> Value {
            protocols.iter().map(|name| json!({"name": name.to_lowercase(), "protocol": name, "port": port})).collect()
        };
        for (family, endpoints) in slices {
            let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                "metadata": {"name": slice_name(name, *family), "labels": {"kubernetes.io/service-name": name}},
                "addressType": format!("{family:?}"), "ports": ports(TARGET_PORT), "endpoints": endpoints});
            self.client.create(resource::ENDPOINTSLICES, NAMESPACE, &slice).await?;
        }
        spec["ports"] = ports(80);
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        Ok(self.client.create(resource::SERVICES, NAMESPACE, &service).await?)
    }

    pub async fn set_endpoints(&self, service: &str, family: Family, endpoints: Vec<Value>) -> Result<()> {
        let name = slice_name(service, family);
        let patch = Patch::Merge(json!({"endpoints": endpoints}));
        self.client.patch(resource::ENDPOINTSLICES, NAMESPACE, &name, None, &patch).await?;
        Ok(())
    }
}

/// Describes ready endpoints for a slice.
pub fn endpoints(hosts: &[Host], family: Family) -> Vec<Value> {
    let node = |host: &Host| if host.0 == SERVERS { NODE } else { "there" };
    hosts.iter().map(|host| json!({"addresses": [host.address(family)], "nodeName": node(host)})).collect()
}

fn slice_name(service: &str, family: Family) -> String {
    format!("{service}-{family:?}").to_lowercase()
}

async fn index(handle: &Handle, name: &str) -> Result<u32> {
    Ok(handle.link_by_name(name).await?.with_context(|| format!("no link {name}"))?.index)
}

fn default_route(gateway: Host, family: Family) -> Result<Route> {
    let gateway = gateway.address(family);
    Ok(Route::new(IpNet::new(gateway, 0)?.trunc(), Some(gateway), None))
}

/// Greets each TCP connection and answers each datagram with the line `OWN-ADDRESS CLIENT-ADDRESS`. A connection then
/// echoes.
pub fn serve(address: SocketAddr) -> Result<()> {
    let greeting = move |client: SocketAddr| format!("{} {}\n", address.ip(), client.ip());
    let listener = std::net::TcpListener::bind(address)?;
    let socket = std::net::UdpSocket::bind(address)?;
    listener.set_nonblocking(true)?;
    socket.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let socket = UdpSocket::from_std(socket)?;
    tokio::spawn(async move {
        while let Ok((mut stream, client)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(greeting(client).as_bytes()).await?;
                let (mut reader, mut writer) = stream.split();
                tokio::io::copy(&mut reader, &mut writer).await
            });
        }
    });
    tokio::spawn(async move {
        while let Ok((_, client)) = socket.recv_from(&mut [0; 1]).await {
            // The client notices if this fails.
            let _ = socket.send_to(greeting(client).as_bytes(), client).await;
        }
    });
    Ok(())
}
