//! Applies the planned changes of links, addresses and routes to the kernel, one step at a time.

use linux::sysctl;
use netlink::Handle;

use super::plan::Step;
use super::snapshot::{ACCEPT_RA, ipv6_sysctl};
use crate::host::blocking::NETWORK;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Sysctl(#[from] linux::Error),
}

pub(super) async fn apply(handle: &Handle, link: &str, step: &Step) -> Result<(), Error> {
    match *step {
        Step::Create(kind) => handle.add_link(link, kind).await?,
        Step::Delete(index) => handle.delete_link(index).await?,
        Step::Join(index, master) => {
            // A link must be down to join a bond. Taking it down also clears its addresses from SLAAC.
            handle.set_down(index).await?;
            handle.set_master(index, Some(master)).await?;
            handle.set_up(index).await?;
        }
        Step::Leave(index) => handle.set_master(index, None).await?,
        Step::Up(index) => handle.set_up(index).await?,
        Step::Down(index) => handle.set_down(index).await?,
        Step::Mtu(index, mtu) => handle.set_mtu(index, mtu).await?,
        Step::HardwareAddress(index, address) => handle.set_hardware_address(index, address).await?,
        Step::Primary(index, member) => handle.set_primary(index, member).await?,
        Step::Slaac(on) => {
            let link = link.to_owned();
            NETWORK.run(move || slaac(&link, on)).await?;
        }
        Step::AddAddress(index, address) => handle.add_address(index, address).await?,
        Step::DeleteAddress(index, address) => handle.delete_address(index, address).await?,
        Step::AddRoute(ref route) => handle.replace_route(route).await?,
        Step::DeleteRoute(ref route) => handle.delete_route(route).await?,
    }
    Ok(())
}

/// Switches SLAAC on or off, and restarts IPv6 on the link. Only a restart makes the kernel solicit routers, or forget
/// what the routers have advertised.
fn slaac(link: &str, on: bool) -> Result<(), linux::Error> {
    sysctl::set(&ipv6_sysctl(link, "accept_ra"), if on { ACCEPT_RA } else { "0" })?;
    // Restart IPv6 by disabling and enabling it, unless it is disabled on this link anyway.
    let disabled = ipv6_sysctl(link, "disable_ipv6");
    if sysctl::get(&disabled)? == "0" {
        sysctl::set(&disabled, "1")?;
        sysctl::set(&disabled, "0")?;
    }
    Ok(())
}
