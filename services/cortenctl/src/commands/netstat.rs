//! `cortenctl netstat` lists the TCP and UDP sockets of machines, with the processes that own them.

use machine_api::v1::{NetstatRequest, Socket};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Netstat {
    /// Show only listening sockets
    #[arg(short, long)]
    listening: bool,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["PROTOCOL", "LOCAL", "REMOTE", "STATE", "RECV Q", "SEND Q", "PID", "PROCESS"];

pub(crate) async fn run(args: Netstat, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, async |client| {
        rows(client, NetstatRequest { listening: args.listening }).await
    })
    .await
}

pub(super) async fn rows(mut client: Client, request: NetstatRequest) -> anyhow::Result<Rows> {
    let row = |socket: Socket| {
        let pid = if socket.pid == 0 { String::new() } else { socket.pid.to_string() };
        let [receive, send] = [socket.receive_queue, socket.send_queue].map(|bytes| bytes.to_string());
        vec![socket.protocol, socket.local, socket.remote, socket.state, receive, send, pid, socket.process]
    };
    Ok(client.netstat(request).await?.into_inner().sockets.into_iter().map(row).collect())
}
