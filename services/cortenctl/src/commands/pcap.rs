//! `cortenctl pcap` captures the packets on a network interface of a machine, in the format of tcpdump and Wireshark.

use std::io::{IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use machine_api::v1::{PacketCaptureRequest, PacketProtocol};

use super::create_new_secret;
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Pcap {
    /// Name of the network interface, as shown by `links`
    #[arg(long, value_name = "NAME")]
    interface: String,
    /// Stop after this duration, such as 30s or 5m [default: no limit]
    #[arg(long, value_parser = apimachinery::duration::parse)]
    duration: Option<Duration>,
    /// Stop after this many packets [default: no limit]
    #[arg(short, long)]
    count: Option<u64>,
    /// Capture only packets from or to this IP address
    #[arg(long, value_name = "ADDR")]
    host: Option<IpAddr>,
    /// Capture only packets from or to this port
    #[arg(long)]
    port: Option<u16>,
    /// Capture only packets of this protocol
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
    /// Path of the file to write, which must not exist, or - for standard output
    #[arg(short, long, default_value = "-", value_name = "FILE")]
    output: PathBuf,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Protocol {
    Tcp,
    Udp,
    Icmp,
    Arp,
}

pub(crate) async fn run(args: Pcap, global: &Global) -> anyhow::Result<()> {
    let path = if args.output == Path::new("-") { None } else { Some(&args.output) };
    ensure!(path.is_some() || !std::io::stdout().is_terminal(), "a capture is binary: use --output FILE or a pipe");
    let mut client = Machines::find(global).await?.connect_single().await?;
    let mut stream = client.packet_capture(request(&args)).await?.into_inner();
    let name = || args.output.display().to_string();
    let mut file = path.map(|path| create_new_secret(path)).transpose().with_context(name)?;
    let mut dropped = 0;
    while let Some(message) = stream.message().await? {
        // Warn as soon as the first packet is dropped, because Ctrl-C usually ends a capture before the summary below.
        if dropped == 0 && message.dropped > 0 {
            eprintln!("cortenctl: the capture cannot keep up, so it lacks some packets");
        }
        dropped = message.dropped;
        match &mut file {
            Some(file) => file.write_all(&message.bytes).with_context(name)?,
            None => {
                let is_output_open = output::send(&message.bytes)?;
                if !is_output_open {
                    break;
                }
            }
        }
    }
    if dropped > 0 {
        eprintln!("cortenctl: at least {dropped} packets on the interface were dropped");
    }
    Ok(())
}

fn request(args: &Pcap) -> PacketCaptureRequest {
    let protocol = match args.protocol {
        None => PacketProtocol::Unspecified,
        Some(Protocol::Tcp) => PacketProtocol::Tcp,
        Some(Protocol::Udp) => PacketProtocol::Udp,
        Some(Protocol::Icmp) => PacketProtocol::Icmp,
        Some(Protocol::Arp) => PacketProtocol::Arp,
    };
    PacketCaptureRequest {
        interface: args.interface.clone(),
        duration_ms: args.duration.map(|duration| duration.as_millis().try_into().unwrap_or(u64::MAX)),
        count: args.count,
        host: args.host.map(|host| host.to_string()),
        port: args.port.map(u32::from),
        protocol: protocol.into(),
    }
}
