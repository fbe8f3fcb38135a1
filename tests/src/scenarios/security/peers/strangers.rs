//! Connections without credentials fill each port of a control plane, while its owner goes on working.

use std::io::{ErrorKind, Read as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::Method;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::time::timeout;

use super::LIMIT;
use crate::api::session::{Session, connect};
use crate::context::Context;

/// Each TCP port with the number of strangers that it holds.
const PORTS: [(u16, usize); 8] =
    [(50000, 256), (6443, 1024), (2379, 1024), (10250, 256), (10256, 256), (10248, 256), (10257, 256), (10259, 256)];
const MAX_GROWTH_MIB: u64 = 48;

pub fn run(context: &Context) -> Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most.min(1 << 16), most)?;
    daemon::tls::install_provider();
    let runtime = tokio::runtime::Runtime::new()?;
    let token = format!("Bearer {}", crate::scenarios::cluster::joining::create(context, &[])?);
    let api = SocketAddr::from(([127, 0, 0, 1], context.node().kubernetes_port));
    let mut session = runtime.block_on(Session::open(api, &Arc::new(pki::unverified_client())))?;
    let mut with_token = || {
        // Far more than a stranger may send.
        let body = Bytes::from(format!("{{{}}}", " ".repeat(1 << 20)));
        let headers = [("authorization", token.as_str()), ("content-type", "application/json")];
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        let reply = runtime.block_on(session.request_with(Method::POST, path, &headers, body))?;
        ensure!(reply.status == 201, "a client with a token gets {}", reply.json());
        Ok(())
    };
    with_token()?;
    for (port, places) in PORTS {
        fill(context, port, places).with_context(|| format!("port {port}"))?;
    }
    with_token()?;
    let before = memory_mib(context)?;
    for count in [100, 400] {
        let address = SocketAddr::from((context.node().address, machine_api::PORT));
        let flood = || runtime.block_on(async { timeout(LIMIT, unfinished_calls(address, count)).await? });
        linux::netns::run_in(&context.cluster.folder.join("segment.ns"), flood)??;
        let after = memory_mib(context)?;
        println!("  machined: {before} MiB at first, {after} MiB after {count} more strangers");
        ensure!(after < before + MAX_GROWTH_MIB, "machined has grown too much");
    }
    Ok(())
}

/// Opens more silent connections than the port holds, and sees the oldest give way long before its time is over.
fn fill(context: &Context, port: u16, places: usize) -> Result<()> {
    let network = context.cluster.folder.join(format!("{}.ns", context.node().name));
    let open = || (0..places + 8).map(|_| TcpStream::connect(("127.0.0.1", port))).collect::<Result<Vec<_>, _>>();
    context.within(LIMIT, "a listener", || {
        Ok(linux::netns::run_in(&network, || TcpStream::connect(("127.0.0.1", port)))?.map(drop)?)
    })?;
    let mut all = linux::netns::run_in(&network, open)??;
    all[0].set_read_timeout(Some(std::time::Duration::from_secs(8)))?;
    ensure!(!all[0].read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "all strangers stay");
    context.kubectl(&format!("get --raw /api/v1/nodes/{}/proxy/healthz", context.node().name))?;
    context.cortenctl_on(context.node(), &["store", "status"]).map(drop)
}

/// Begins calls of `Join` that lack their last byte: in turn of the longest message, and of a stranger's longest.
async fn unfinished_calls(address: SocketAddr, count: usize) -> Result<()> {
    let mut tls = pki::unverified_client();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let tls = Arc::new(tls);
    let messages = [4_u32 << 20, 32 << 10]
        .map(|size| Bytes::from([&[0][..], &size.to_be_bytes(), &vec![0; size as usize - 1]].concat()));
    for message in messages.iter().cycle().take(count) {
        let stream = TokioIo::new(connect(address, &tls).await?);
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let frames = stream::iter([Ok::<_, std::io::Error>(Frame::data(message.clone()))]).chain(stream::pending());
        let request = http::Request::post("http://machine/corten.machine.v1.MachineService/Join");
        let request = request.header("content-type", "application/grpc").body(StreamBody::new(frames))?;
        tokio::spawn(async move {
            let _answer = sender.send_request(request).await;
            std::future::pending::<()>().await;
        });
    }
    Ok(())
}

fn memory_mib(context: &Context) -> Result<u64> {
    let processes = context.resident_memory(context.node())?;
    Ok(processes.iter().find(|(name, _)| name == "machined").context("machined does not run")?.1 >> 20)
}
