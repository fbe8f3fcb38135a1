//! Follows the file of settings. A restart would do for most changes, but a removed peer would keep its routes.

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

/// Routers keep the routes this long for a speaker that has ended. A machine that dies meanwhile is not noticed sooner.
const RESTART_TIME: Duration = Duration::from_secs(30);
/// The slowest of the usual settings that notices a failure within a second.
const BFD: Bfd = Bfd { interval: Duration::from_millis(300), multiplier: 3 };

pub async fn follow(router_id: Ipv4Addr, speaker: &Speaker, table: &watch::Sender<Table>) -> Outcome {
    let (folder, name) = SETTINGS_FILE.rsplit_once('/').unwrap_or_default();
    let watcher = Watcher::new(Path::new(folder), Events::Complete)?;
    loop {
        match std::fs::read(SETTINGS_FILE) {
            // machined is about to switch the service off.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            json => {
                let settings: Settings = serde_json::from_slice(&json.map_err(with_path(Path::new(SETTINGS_FILE)))?)?;
                let config = Config { asn: settings.asn, router_id, peers: settings.peers.iter().map(peer).collect() };
                apply(table, Event::Settings(settings));
                speaker.configure(&config).await;
            }
        }
        watcher.entry_changed(name).await?;
    }
}

fn peer(peer: &bgp_api::Peer) -> Peer {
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
