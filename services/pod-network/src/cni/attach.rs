//! Attaches a pod's network namespace to the node and detaches it.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use ipnet::{IpNet, Ipv4Net};
use netlink::{Handle, Link, Route};
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use serde_json::{Value, json};

use super::config::{self, Network, Request};
use super::ipam::Allocator;
use super::{Error, code, host_ports};
use crate::{GATEWAY, INTERFACE_PREFIX};

/// State directory of the IP allocator.
const ADDRESSES: &str = "/run/cni/corten";
const DEFAULT_MTU: u32 = 1500;

fn network(error: impl ToString) -> Error {
    Error::new(code::NETWORK, error)
}

/// Returns the attachment's key, which owns its address and determines the host interface name.
fn owner(request: &Request) -> String {
    format!("{} {}", request.container, request.interface)
}

/// Derives a stable name for the host side of the veth pair, of at most 15 bytes (IFNAMSIZ).
fn host_interface(owner: &str) -> String {
    let mut hasher = DefaultHasher::new();
    owner.hash(&mut hasher);
    format!("{INTERFACE_PREFIX}{:010x}", hasher.finish() & 0xff_ffff_ffff)
}

fn single(address: Ipv4Addr) -> IpNet {
    IpNet::V4(Ipv4Net::from(address))
}

pub async fn add(request: &Request) -> Result<Value, Error> {
    let subnet = request
        .network
        .subnet
        .ok_or_else(|| Error::new(code::INVALID_CONFIG, "subnet is missing from the network configuration"))?;
    let owner = owner(request);
    let addresses = Allocator::open(Path::new(ADDRESSES)).map_err(|e| Error::new(code::IO, e))?;
    let allocate = || addresses.allocate(subnet, &owner).map_err(|e| Error::new(code::IO, e));
    let mut free = allocate()?;
    if free.is_none() {
        // Only ENODEV proves that the owner is gone.
        let is_alive = |owner: &str| if_nametoindex(host_interface(owner).as_str()) != Err(Errno::ENODEV);
        addresses.reclaim(is_alive).map_err(|e| Error::new(code::IO, e))?;
        free = allocate()?;
    }
    let address = free.ok_or_else(|| Error::new(code::TRY_AGAIN, format!("no free address in {subnet}")))?;
    let attached = async {
        let ends = connect(request, &host_interface(&owner), address).await?;
        host_ports::set(address, &ends.0.name, &request.network).await.map_err(network)?;
        Ok(ends)
    };
    let attached = attached.await;
    if attached.is_err() {
        // The runtime does not call DEL after every failure, so release the address here.
        let _ = release(&addresses, &owner, &request.network).await;
    }
    let (host, pod) = attached?;
    Ok(json!({
        "cniVersion": config::VERSION,
        "interfaces": [
            {"name": host.name, "mac": mac(&host.address)},
            {"name": request.interface, "mac": mac(&pod.address), "sandbox": request.namespace},
        ],
        "ips": [{"address": single(address), "gateway": GATEWAY, "interface": 1}],
        "routes": [{"dst": "0.0.0.0/0", "gw": GATEWAY}],
        "dns": {},
    }))
}

/// Creates the veth pair, moves one end into the pod, and adds routes in both directions.
async fn connect(request: &Request, host_name: &str, address: Ipv4Addr) -> Result<(Link, Link), Error> {
    let namespace = File::open(&request.namespace)
        .map_err(|e| Error::new(code::INVALID_ENVIRONMENT, format!("{}: {e}", request.namespace.display())))?;
    let node = Handle::new().map_err(network)?;
    // The pod's end gets its final name only inside the pod: `eth0` exists on the node already.
    let peer_name = format!("p{}", &host_name[1..]);
    node.add_veth(host_name, &peer_name).await.map_err(network)?;
    let host = existing(&node, host_name).await?;
    let mtu = request.network.mtu.unwrap_or(DEFAULT_MTU);
    node.set_mtu(host.index, mtu).await.map_err(network)?;
    if let Some(peer) = node.link_by_name(&peer_name).await.map_err(network)? {
        node.move_to_namespace(peer.index, namespace.as_fd()).await.map_err(network)?;
    }
    let setup = PodSide {
        peer_name,
        interface: request.interface.clone(),
        address,
        mtu,
        gateway_hardware: host.address.clone(),
    };
    let pod = in_namespace(request.namespace.clone(), move || setup.run()).await?;
    set_up_node_side(&node, &host, &pod, address, request.network.node_address).await?;
    Ok((host, pod))
}

/// Brings the node's end up, for IPv4 only: over IPv6 a pod could reach the node's services and be forwarded past all
/// rules. The neighbour entry is permanent and ARP is off, so that a pod cannot fill the neighbour table that all pods
/// share.
async fn set_up_node_side(
    node: &Handle,
    host: &Link,
    pod: &Link,
    address: Ipv4Addr,
    node_address: Option<Ipv4Addr>,
) -> Result<(), Error> {
    match linux::sysctl::set(&format!("net.ipv6.conf.{}.disable_ipv6", host.name), "1") {
        // A kernel without IPv6.
        Err(error) if error.is(Errno::ENOENT) => {}
        set => set.map_err(network)?,
    }
    node.disable_arp(host.index).await.map_err(network)?;
    node.set_up(host.index).await.map_err(network)?;
    node.set_permanent_neighbour(host.index, IpAddr::V4(address), &pod.address).await.map_err(network)?;
    node.replace_route(&pod_route(address, host, node_address)).await.map_err(network)
}

/// Route to a pod. The node's own connections to the pod use the node's address as their source.
fn pod_route(pod: Ipv4Addr, host: &Link, node_address: Option<Ipv4Addr>) -> Route {
    let mut route = Route::new(single(pod), None, Some(host.index));
    route.source = node_address.map(IpAddr::V4);
    route
}

/// Restores the routes to this node's pods, which the kernel deletes together with the node's address.
///
/// # Errors
/// The kernel refused a route, or the addresses in use cannot be read.
pub async fn restore_routes(node: &Handle, node_address: Option<Ipv4Addr>) -> io::Result<()> {
    for (pod, owner) in Allocator::open(Path::new(ADDRESSES))?.all()? {
        // A pod that is starting or terminating may have an address but no interface.
        if let Some(host) = node.link_by_name(&host_interface(&owner)).await.map_err(io::Error::other)?.filter(|l| l.up)
        {
            node.replace_route(&pod_route(pod, &host, node_address)).await.map_err(io::Error::other)?;
        }
    }
    Ok(())
}

async fn existing(handle: &Handle, name: &str) -> Result<Link, Error> {
    let link = handle.link_by_name(name).await.map_err(network)?;
    link.ok_or_else(|| network(format!("interface {name} not found")))
}

/// The pod's end of the pair.
struct PodSide {
    peer_name: String,
    interface: String,
    address: Ipv4Addr,
    mtu: u32,
    gateway_hardware: Vec<u8>,
}

impl PodSide {
    async fn run(self) -> Result<Link, Error> {
        let pod = Handle::new().map_err(network)?;
        if let Some(peer) = pod.link_by_name(&self.peer_name).await.map_err(network)? {
            pod.rename(peer.index, &self.interface).await.map_err(network)?;
        }
        let link = existing(&pod, &self.interface).await?;
        pod.set_mtu(link.index, self.mtu).await.map_err(network)?;
        pod.add_address(link.index, single(self.address)).await.map_err(network)?;
        pod.set_up(link.index).await.map_err(network)?;
        let gateway = IpAddr::V4(GATEWAY);
        pod.set_permanent_neighbour(link.index, gateway, &self.gateway_hardware).await.map_err(network)?;
        pod.replace_route(&Route::new(single(GATEWAY), None, Some(link.index))).await.map_err(network)?;
        let default = IpNet::V4(Ipv4Net::default());
        pod.replace_route(&Route::new(default, Some(gateway), Some(link.index))).await.map_err(network)?;
        Ok(link)
    }
}

pub async fn delete(request: &Request) -> Result<(), Error> {
    let owner = owner(request);
    let node = Handle::new().map_err(network)?;
    // Deleting one end deletes the other and all routes through either.
    if let Some(host) = node.link_by_name(&host_interface(&owner)).await.map_err(network)? {
        node.delete_link(host.index).await.map_err(network)?;
    }
    let addresses = Allocator::open(Path::new(ADDRESSES)).map_err(|e| Error::new(code::IO, e))?;
    release(&addresses, &owner, &request.network).await
}

/// Releases the owner's addresses. Removes their host ports first, since another pod may reuse an address immediately.
async fn release(addresses: &Allocator, owner: &str, config: &Network) -> Result<(), Error> {
    for address in addresses.of(owner).map_err(|e| Error::new(code::IO, e))? {
        host_ports::unset(address, config).await.map_err(network)?;
    }
    addresses.release(owner).map(|_| ()).map_err(|e| Error::new(code::IO, e))
}

pub async fn check(request: &Request) -> Result<(), Error> {
    let owner = owner(request);
    let addresses = Allocator::open(Path::new(ADDRESSES)).map_err(|e| Error::new(code::IO, e))?;
    let owned = addresses.of(&owner).map_err(|e| Error::new(code::IO, e))?;
    if owned.is_empty() {
        return Err(network(format!("container {} has no address", request.container)));
    }
    existing(&Handle::new().map_err(network)?, &host_interface(&owner)).await.map(|_| ())
}

/// Brings up `lo` in the pod.
pub async fn loopback(request: &Request) -> Result<Value, Error> {
    in_namespace(request.namespace.clone(), || async {
        let pod = Handle::new().map_err(network)?;
        let lo = existing(&pod, "lo").await?;
        pod.set_up(lo.index).await.map_err(network)
    })
    .await?;
    Ok(json!({
        "cniVersion": config::VERSION,
        "interfaces": [{"name": "lo", "mac": "00:00:00:00:00:00", "sandbox": request.namespace}],
        "ips": [{"address": "127.0.0.1/8", "interface": 0}],
        "dns": {},
    }))
}

/// Runs a future on a dedicated thread in the network namespace, because sockets belong to the namespace they are
/// created in.
async fn in_namespace<T, F, M>(path: PathBuf, make: M) -> Result<T, Error>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>>,
    M: FnOnce() -> F + Send + 'static,
{
    let work = move || {
        let inner = move || -> io::Result<Result<T, Error>> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            Ok(runtime.block_on(make()))
        };
        linux::netns::run_in(&path, inner)
    };
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(Ok(result))) => result,
        Ok(Ok(Err(error))) => Err(Error::new(code::IO, error)),
        Ok(Err(error)) => Err(Error::new(code::IO, error)),
        Err(error) => Err(Error::new(code::IO, error)),
    }
}

fn mac(address: &[u8]) -> String {
    address.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names_are_unique_and_fit_kernel_limit() {
        let names = [host_interface("a eth0"), host_interface("b eth0"), host_interface("a eth1")];
        assert!(names.iter().all(|name| name.len() < 16));
        assert!(names[0] != names[1] && names[0] != names[2]);
        assert_eq!(host_interface("a eth0"), names[0]);
    }
}
