//! The network of a namespace cluster: a bridge for each segment, with a veth pair for each node.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use ipnet::{IpNet, Ipv4Net};
use netlink::{Handle, Link, VirtualLink};

/// Names the bridge of an address's segment.
fn bridge(address: Ipv4Addr) -> String {
    format!("br{}", address.octets()[2])
}

/// Creates the cluster's network namespace.
pub fn create_namespace(path: &Path) -> Result<()> {
    linux::netns::create(path)?;
    inside(path, async move |handle| Ok(handle.set_up(link(&handle, "lo").await?.index).await?))
}

/// Adds the bridge of a segment, with addresses that are usable at once.
pub fn add_bridge(path: &Path, address: Ipv4Addr, ipv6: Option<Ipv6Addr>) -> Result<()> {
    inside(path, async move |handle| {
        let name = bridge(address);
        handle.add_link(&name, VirtualLink::Bridge { stp: false }).await?;
        let index = link(&handle, &name).await?.index;
        // Otherwise a bridge takes the lowest address of its ports, and nodes lose their gateway when that port goes.
        handle.set_hardware_address(index, hardware_address(address)).await?;
        handle.set_up(index).await?;
        handle.add_address(index, IpNet::V4(Ipv4Net::new(address, 24)?)).await?;
        if let Some(address) = ipv6 {
            linux::sysctl::set(&format!("net.ipv6.conf.{name}.accept_dad"), "0")?;
            handle.add_unique_address(index, IpNet::new(address.into(), 64)?).await?;
        }
        Ok(())
    })
}

/// Forwards between the bridges. Like many routers, it drops IPv4 packets from sources to which it has no route.
pub fn route(path: &Path) -> Result<()> {
    let settings = ["net.ipv4.ip_forward", "net.ipv4.conf.all.rp_filter", "net.ipv6.conf.all.forwarding"];
    Ok(linux::netns::run_in(path, || settings.iter().try_for_each(|name| linux::sysctl::set(name, "1")))??)
}

/// Creates a node's network namespace, with `eth0` attached to the bridge.
pub fn attach_node(segment: &Path, node: &Path, address: Ipv4Addr) -> Result<()> {
    remove(node)?;
    linux::netns::create(node)?;
    let [.., number] = address.octets();
    let port = format!("port{number}");
    let plug = format!("plug{number}");
    let namespace = std::fs::File::open(node).with_context(|| node.display().to_string())?;
    let plug_name = plug.clone();
    inside(segment, async move |handle| {
        // The previous boot's veth is deleted with its namespace, but asynchronously.
        if let Some(old) = handle.link_by_name(&port).await? {
            handle.delete_link(old.index).await?;
        }
        handle.add_veth(&port, &plug_name).await?;
        let bridge = link(&handle, &bridge(address)).await?;
        let port = link(&handle, &port).await?;
        let plug = link(&handle, &plug_name).await?;
        handle.set_master(port.index, Some(bridge.index)).await?;
        handle.set_up(port.index).await?;
        // Keep the MAC address stable across boots, or the neighbours' ARP entries would be stale.
        handle.set_hardware_address(plug.index, hardware_address(address)).await?;
        handle.move_to_namespace(plug.index, namespace.as_fd()).await?;
        Ok(())
    })?;
    inside(node, async move |handle| {
        let plug = link(&handle, &plug).await?;
        handle.rename(plug.index, "eth0").await?;
        Ok(())
    })
}

/// Attaches the tap of a virtual machine to the bridge.
pub fn attach_tap(segment: &Path, tap: String, address: Ipv4Addr) -> Result<()> {
    inside(segment, async move |handle| {
        let port = link(&handle, &tap).await?.index;
        handle.set_master(port, Some(link(&handle, &bridge(address)).await?.index)).await?;
        Ok(handle.set_up(port).await?)
    })
}

fn hardware_address(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [2, 0, a, b, c, d]
}

/// Pins a node's neighbour entry for `to`: to the right hardware address, or to one that nobody has.
pub fn set_path(node: &Path, to: Ipv4Addr, open: bool) -> Result<()> {
    let hardware = hardware_address(if open { to } else { Ipv4Addr::UNSPECIFIED });
    inside(node, async move |handle| {
        let plug = link(&handle, "eth0").await?;
        Ok(handle.set_permanent_neighbour(plug.index, to.into(), &hardware).await?)
    })
}

/// Assigns an address to an unconfigured machine, since the segment has no DHCP server.
pub fn lease(node: &Path, address: Ipv4Addr) -> Result<()> {
    inside(node, async move |handle| {
        let plug = link(&handle, "eth0").await?;
        handle.add_address(plug.index, IpNet::V4(Ipv4Net::new(address, 24)?)).await?;
        Ok(())
    })
}

/// Removes a network namespace, if it exists.
pub fn remove(path: &Path) -> Result<()> {
    if !path.exists() {
        return Ok(());
    }
    if linux::mount::is_mount_point(path)? {
        linux::netns::remove(path)?;
    } else {
        std::fs::remove_file(path).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

async fn link(handle: &Handle, name: &str) -> Result<Link> {
    handle.link_by_name(name).await?.ok_or_else(|| anyhow!("there is no interface {name}"))
}

/// Runs a task with an rtnetlink socket of the namespace.
fn inside<T: Send>(path: &Path, task: impl AsyncFnOnce(Handle) -> Result<T> + Send) -> Result<T> {
    let shown: PathBuf = path.to_owned();
    linux::netns::run_in(path, move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { task(Handle::new()?).await })
    })?
    .with_context(|| shown.display().to_string())
}
