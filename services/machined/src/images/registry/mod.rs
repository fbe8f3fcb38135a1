//! A read-only registry on the loopback interface, from which the container runtime pulls as from a mirror.
//!
//! The port is open only while the configuration needs it. Pods on the host network can reach it too, so a route that
//! serves more than every pod may read must check a secret.

mod blob;
mod imported;
mod path;
mod peers;

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use bytes::Bytes;
use daemon::backoff::Backoff;
use daemon::http::connection::{self, Handler};
use daemon::socket::{Listener, Socket};
use daemon::web::{self, Body};
use daemon::{Failure, task};
use futures_util::{Stream, TryStreamExt as _};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::server::conn::http1;
use machine_config::{Config, ContainerRuntime};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::machine::Machine;
use path::Target;
pub(crate) use peers::{SECRET, SECRET_HEADER};

pub(crate) const ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 10264));

fn is_needed(config: &Config) -> bool {
    let settings = &config.machine.settings;
    settings.registries.peers_enabled || settings.runtime == ContainerRuntime::Crio
}

pub(crate) async fn run(machine: Arc<Machine>, mut configs: watch::Receiver<Arc<Config>>) {
    while configs.wait_for(|config| is_needed(config)).await.is_ok() {
        tokio::select! {
            () = listen(&machine) => {}
            _ = configs.wait_for(|config| !is_needed(config)) => {}
        }
    }
}

async fn listen(machine: &Arc<Machine>) {
    let mut backoff = Backoff::default();
    let listener = loop {
        match TcpListener::bind(ADDRESS).await {
            Ok(listener) => break Listener::from(listener),
            Err(error) => tracing::warn!("the local registry cannot listen on {ADDRESS}: {error}"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    let mut connections = JoinSet::new();
    loop {
        let (socket, _) = listener.accept().await;
        while connections.try_join_next().is_some() {}
        connections.spawn(task::isolated(serve(machine.clone(), socket)));
    }
}

async fn serve(machine: Arc<Machine>, socket: Socket) {
    let limits = socket.pre_auth_limits();
    let handler = Handler::new(move |request| {
        let (machine, limits) = (machine.clone(), limits.clone());
        async move {
            let response = route(&machine, &request.into_parts().0).await;
            // A large blob takes longer than the limits allow.
            if response.status().is_success() {
                limits.lift();
            }
            response
        }
    });
    // Each request gets a connection of its own, so that the limits never end a connection that a client has reused.
    // Client disconnects are not worth logging.
    let _ = connection::serve_http1(http1::Builder::new().keep_alive(false), Box::new(socket), handler).await;
}

async fn route(machine: &Arc<Machine>, request: &Parts) -> Response<Body> {
    if ![Method::GET, Method::HEAD].contains(&request.method) {
        return status(StatusCode::METHOD_NOT_ALLOWED);
    }
    if crate::crio::is_selected(&machine.paths) {
        return imported::serve(machine, request).await;
    }
    match Target::parse(&request.uri) {
        Some(target) => peers::serve(machine, request, target).await,
        None => status(StatusCode::NOT_FOUND),
    }
}

/// Builds a response without a body.
fn status(code: StatusCode) -> Response<Body> {
    let mut response = Response::new(web::body(""));
    *response.status_mut() = code;
    response
}

/// Builds a body from chunks. An error breaks the connection off.
fn streamed(chunks: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static) -> Body {
    Body::new(StreamBody::new(chunks.map_ok(Frame::data)))
}
