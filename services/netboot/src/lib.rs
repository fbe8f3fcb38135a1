//! netboot: the network boot server. It serves the cluster's system image to UEFI firmware.
//!
//! It runs ProxyDHCP, TFTP and HTTP on one network interface, next to the site's own DHCP server, and records which
//! machines have asked to boot. It must never hand out an IP address or a credential, call an API, or open a path that
//! a client names. Start reading at [`table`].

mod dhcp;
mod http;
mod link;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod tftp;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use daemon::{Outcome, Running, Shutdown};
use netboot_api::{CLIENTS_FILE, DHCP_PORT, HTTP_PORT, PXE_PORT, STATUS_FILE, TFTP_PORT};
use netlink::LinkMonitor;

use crate::dhcp::Via;
use crate::link::Link;
use crate::state::State;

/// The delay before binding the ports again. This has to poll, because there is no event for a port becoming free.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Parser)]
#[command(name = "netboot", about = "Serves network boot by ProxyDHCP, TFTP and HTTP")]
struct Flags {
    /// This machine's addresses in the cluster
    #[arg(long)]
    node_ip: Vec<IpAddr>,
    /// The network interface to serve. The default is the interface that has a node IP
    #[arg(long)]
    link: Option<String>,
    /// The source address of a DHCP relay whose requests are answered
    #[arg(long)]
    relay: Vec<Ipv4Addr>,
    /// Path to the JSON file that names the boot image and the machines to answer
    #[arg(long, default_value = CLIENTS_FILE)]
    clients_file: PathBuf,
    /// Path to the JSON file in which the server records the machines that have asked to boot
    #[arg(long, default_value = STATUS_FILE)]
    status_file: PathBuf,
}

/// Runs until `shutdown`.
///
/// # Errors
/// Fails if the arguments are invalid, or if the directory of the clients file or the status file is unusable.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(async move {
        let flags = Flags::try_parse_from(args)?;
        let state = Arc::new(State::restore(&flags.status_file));
        tokio::select! {
            biased;
            () = shutdown.wait() => Ok(state.save(&flags.status_file).await?),
            outcome = state.follow(&flags.clients_file) => outcome,
            outcome = follow_link(&flags, &state) => outcome,
            outcome = state.publish(&flags.status_file) => outcome,
        }
    })
}

/// Keeps serving on the interface as it comes and goes. A missing interface or a port in use is reported in the status
/// instead of ending the service, because a failing service would cause the rollback of a system upgrade.
async fn follow_link(flags: &Flags, state: &Arc<State>) -> Outcome {
    let mut monitor = LinkMonitor::new()?;
    loop {
        if let Err(error) = serve(flags, state, &mut monitor).await {
            state.set_link_error(Some(error.to_string()));
            tokio::time::sleep(RETRY_INTERVAL).await;
            // Replace the monitor. Nothing reads its events while `serve` keeps failing, so they would pile up.
            monitor = LinkMonitor::new()?;
        }
    }
}

/// Serves until the link is replaced or its address changes.
async fn serve(flags: &Flags, state: &Arc<State>, monitor: &mut LinkMonitor) -> io::Result<()> {
    let find = || Link::find(flags.link.as_deref(), &flags.node_ip);
    let link = find().await?;
    let address = link.address;
    // Broadcasts get their own socket, because they are more trustworthy than unicast: pods can send to the machine's
    // address, but cannot broadcast on the machine's interface.
    let broadcast = link.udp(Ipv4Addr::BROADCAST, DHCP_PORT)?;
    let relayed = link.udp(address, DHCP_PORT)?;
    let pxe = link.udp(address, PXE_PORT)?;
    let tftp = link.udp(address, TFTP_PORT)?;
    let http = link.tcp(HTTP_PORT)?;
    tracing::info!("serving on {} at {address}", link.name);
    state.set_link_error(None);
    let changed = async {
        while find().await? == link {
            monitor.changed().await;
        }
        Ok(())
    };
    tokio::select! {
        result = changed => result,
        result = dhcp::serve(broadcast, Via::Broadcast, address, state) => result,
        result = dhcp::serve(relayed, Via::Relay(&flags.relay), address, state) => result,
        result = dhcp::serve(pxe, Via::Pxe, address, state) => result,
        result = tftp::serve(tftp, &link, state) => result,
        () = http::serve(http, state) => Ok(()),
    }
}
