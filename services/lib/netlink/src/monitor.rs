//! Notifications about routes, links and addresses.

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::route::RouteProtocol;
use rtnetlink::MulticastGroup;

use crate::{Error, Link};

/// Reports when an interface has come up or got an IPv4 address, which shows in the connected routes that the kernel
/// adds then. When an interface goes down or loses an address, the kernel deletes every route that needs it, without a
/// notification, and does not restore it.
pub struct Monitor(BoxStream<'static, ()>);

impl Monitor {
    /// Subscribes in the current thread's network namespace. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// No socket could be opened.
    pub fn new() -> Result<Monitor, Error> {
        subscribe(&[MulticastGroup::Ipv4Route], |message| is_connected_route(&message).then_some(())).map(Monitor)
    }

    /// Waits for the next such change.
    pub async fn changed(&mut self) {
        self.0.next().await;
    }
}

/// Reports when an interface or an address has appeared, changed or gone.
pub struct LinkMonitor(BoxStream<'static, Option<Link>>);

impl LinkMonitor {
    /// Subscribes in the current thread's network namespace. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// No socket could be opened.
    pub fn new() -> Result<LinkMonitor, Error> {
        use RouteNetlinkMessage::{DelLink, NewAddress, NewLink};
        let groups = [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
        let changes = subscribe(&groups, |message| match message.payload {
            NetlinkPayload::InnerMessage(NewLink(link) | DelLink(link)) => Some(Some(link.into())),
            // The kernel reports each renewal by `hold_address`.
            NetlinkPayload::InnerMessage(NewAddress(address)) if address.header.scope == AddressScope::Host => None,
            _ => Some(None),
        });
        changes.map(LinkMonitor)
    }

    /// Waits for the next change. Returns the interface, or `None` if an address changed or messages were lost.
    pub async fn changed(&mut self) -> Option<Link> {
        self.0.next().await.flatten()
    }
}

/// Returns an endless stream of the notifications that `select` keeps.
fn subscribe<T: Send + 'static>(
    groups: &[MulticastGroup],
    select: fn(NetlinkMessage<RouteNetlinkMessage>) -> Option<T>,
) -> Result<BoxStream<'static, T>, Error> {
    let (connection, handle, messages) = rtnetlink::new_multicast_connection(groups).map_err(Error::Socket)?;
    tokio::spawn(connection);
    let changes = messages.filter_map(move |(message, _)| {
        // The connection ends with the last handle.
        let _open = &handle;
        std::future::ready(select(message))
    });
    // Only the end of the process closes the socket.
    Ok(changes.chain(futures_util::stream::pending()).boxed())
}

fn is_connected_route(message: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    match &message.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route)) => {
            route.header.protocol == RouteProtocol::Kernel
        }
        // Messages were lost; one of them may have been such a route.
        NetlinkPayload::Overrun(_) => true,
        _ => false,
    }
}
