//! Serves the state of the BGP sessions and routes on a Unix socket, which `machined` queries to answer its own API.
//!
//! The client sends one byte, which is nonzero if it wants the routes too. The reply is a [`Status`] in JSON.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bgp::{Community, Speaker};
use bgp_api::{Route, STATUS_SOCKET, Session, Status};
use daemon::task;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;

use crate::routes::{Entry, Table};

const TIMEOUT: Duration = Duration::from_secs(10);

pub fn serve(speaker: Arc<Speaker>, table: watch::Receiver<Table>) -> io::Result<impl Future<Output = ()>> {
    daemon::accept::unix(Path::new(STATUS_SOCKET), move |stream| {
        let answering = tokio::time::timeout(TIMEOUT, answer(stream, speaker.status(), table.clone()));
        // An error is not logged here, because the client reports it.
        async move { drop(answering.await) }
    })
}

async fn answer(mut stream: UnixStream, sessions: Vec<bgp::Status>, table: watch::Receiver<Table>) -> io::Result<()> {
    let wants_routes = stream.read_u8().await? != 0;
    // Encoding thousands of routes on this task's thread would delay the keepalives of the sessions.
    let json = task::blocking(move || {
        let table = table.borrow();
        serde_json::to_vec(&Status {
            sessions: sessions.into_iter().map(session).collect(),
            routes: if wants_routes { table.routes().map(route).collect() } else { Vec::new() },
            waiting_for: table.waiting_for().map(str::to_owned),
        })
    });
    stream.write_all(&json.await?).await
}

fn session(status: bgp::Status) -> Session {
    let time = |time: SystemTime| format!("{:.0}", jiff::Timestamp::try_from(time).unwrap_or_default());
    Session {
        peer: status.remote.to_string(),
        asn: status.asn,
        state: format!("{:?}", status.state),
        since: time(status.since),
        bfd: status.bfd.map(|state| format!("{state:?}")),
        graceful_restart: status.graceful_restart,
        advertised: status.advertised,
        withheld: status.withheld,
        last_error: status.last_error.map(|(at, error)| format!("{error} ({})", time(at))),
    }
}

pub fn route(entry: Entry<'_>) -> Route {
    let text = |community: &Community| match community {
        Community::Standard(asn, value) => format!("{asn}:{value}"),
        Community::Large(asn, function, parameter) => format!("{asn}:{function}:{parameter}"),
    };
    Route {
        prefix: entry.route.prefix.to_string(),
        source: match entry.service {
            Some(service) => format!("{}/{}", service.namespace, service.name),
            None => "pods".to_owned(),
        },
        communities: entry.route.communities.iter().map(text).collect(),
        withheld: entry.withheld.map(str::to_owned),
    }
}
