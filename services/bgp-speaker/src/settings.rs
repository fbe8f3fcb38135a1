//! Watches the settings file that `machined` writes, and applies each change to the running BGP sessions.
//!
//! Restarting the process instead would not be enough: after a graceful restart, a removed peer would keep our routes.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use bgp::{Bfd, Config, Peer, Remote, Speaker};
use bgp_api::{SETTINGS_FILE, Settings};
use daemon::Outcome;
use daemon::fs::{Events, Watcher, with_path};
use tokio::sync::watch;

use crate::apply;
use crate::routes::{Event, Table};

/// The time for which routers keep our routes during a graceful restart. If the machine dies in that time, the routers
/// keep sending traffic to the machine until this time has passed.
const RESTART_TIME: Duration = Duration::from_secs(30);
/// These settings for BFD (Bidirectional Forwarding Detection) detect a failure in under a second: after 3 * 300 ms.
const BFD: Bfd = Bfd { interval: Duration::from_millis(300), multiplier: 3 };

pub async fn follow(router_id: Ipv4Addr, speaker: &Speaker, table: &watch::Sender<Table>) -> Outcome {
    let (directory, name) = SETTINGS_FILE.rsplit_once('/').unwrap_or_default();
    let watcher = Watcher::new(Path::new(directory), Events::Complete)?;
    loop {
        match std::fs::read(SETTINGS_FILE) {
            // machined removes the file just before it stops this service.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            json => {
                let settings: Settings = serde_json::from_slice(&json.map_err(with_path(Path::new(SETTINGS_FILE)))?)?;
                let config =
                    Config { asn: settings.asn, router_id, peers: settings.peers.iter().map(session_config).collect() };
                apply(table, Event::Settings(settings));
                speaker.configure(&config).await;
            }
        }
        watcher.entry_changed(name).await?;
    }
}

fn session_config(peer: &bgp_api::Peer) -> Peer {
    Peer {
        remote: match &peer.remote {
            bgp_api::Remote::Address(address) => Remote::Address(*address),
            bgp_api::Remote::Link(name) => Remote::Link(name.clone()),
        },
        asn: peer.asn,
        password: peer.password.clone(),
        hold_time: peer.hold_time,
        restart_time: Some(RESTART_TIME),
        bfd: peer.bfd.then_some(BFD),
    }
}
