//! Hardening of a fresh machine: CIS benchmark, open ports, executables and confinement as listed in
//! `docs/security/hardening.md`, encryption at rest and audit log.

mod benchmark;
mod confinement;
mod tenant;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::context::Context;
use crate::support::inspector::{run as on_node, with_inspector};

const FOLDERS: &[&str] =
    &["/etc/kubernetes", "/run/corten", "/run/cni/net.d", "/var/lib/corten", "/var/lib/store", "/var/log/services"];
const SECURITY: &str = include_str!("../../../../../docs/security/hardening.md");
const PORTS: &str = include_str!("../../../../../docs/reference/ports.md");
/// Start of the ephemeral port range (ip_local_port_range).
const CHOSEN: u16 = 32768;
/// Marker stored in a Secret. The store compresses what repeats, so neither marker has a word or a part of the other.
const HIDDEN: &str = "Qz7Xk2Vw9Jp4Hm";
/// Marker stored in a ConfigMap.
const PLAIN: &str = "Yb3Rf8Tn5Gc6Ld";

pub fn run(context: &Context) -> Result<()> {
    confinement::executables(context)?;
    with_inspector(context, || {
        let text = on_node(context, &[&["node", "exposure"][..], FOLDERS].concat())?;
        let exposure = Exposure::parse(&text)?;
        benchmark::check(context, &exposure)?;
        confinement::services(context)?;
        ports(context, &exposure)
    })?;
    tenant::run(context)?;
    encryption_and_audit(context)
}

struct Port {
    program: String,
    protocol: String,
    address: SocketAddr,
}

/// A file or directory of the node.
struct File {
    path: String,
    is_folder: bool,
    mode: u32,
    /// The owning user and group.
    owner: String,
}

/// The node's process arguments, open ports and file modes.
#[derive(Default)]
struct Exposure {
    /// Pairs of program and argument.
    arguments: Vec<(String, String)>,
    ports: Vec<Port>,
    files: Vec<File>,
}

impl Exposure {
    fn parse(text: &str) -> Result<Self> {
        let mut all = Exposure::default();
        for line in text.lines() {
            let words: Vec<&str> = line.splitn(5, ' ').collect();
            match words.as_slice() {
                ["argument", program, argument @ ..] => {
                    all.arguments.push(((*program).to_owned(), argument.join(" ")));
                }
                ["listens", program, protocol, address] => all.ports.push(Port {
                    program: (*program).to_owned(),
                    protocol: (*protocol).to_owned(),
                    address: address.parse()?,
                }),
                [kind, mode, user, group, path] => all.files.push(File {
                    path: (*path).to_owned(),
                    is_folder: *kind == "folder",
                    mode: u32::from_str_radix(mode, 8).with_context(|| line.to_owned())?,
                    owner: format!("{user} {group}"),
                }),
                _ => {}
            }
        }
        Ok(all)
    }

    fn arguments(&self, program: &str) -> impl Iterator<Item = &str> {
        self.arguments.iter().filter(move |(name, _)| name == program).map(|(_, argument)| argument.as_str())
    }

    fn ports(&self, program: &str) -> impl Iterator<Item = &Port> {
        self.ports.iter().filter(move |port| port.program == program)
    }

    /// Returns the entry at `path`, or all files that a `*` in it matches, recursively.
    fn files(&self, path: &str) -> impl Iterator<Item = &File> {
        let pattern = path.split_once('*');
        self.files.iter().filter(move |file| match pattern {
            Some((start, end)) => !file.is_folder && file.path.starts_with(start) && file.path.ends_with(end),
            None => file.path == path,
        })
    }
}

/// The node's open ports are those that the document lists, on the addresses that it names.
fn ports(context: &Context, exposure: &Exposure) -> Result<()> {
    let service = context.get("service kube-dns -n kube-system")?["spec"]["clusterIP"].as_str().map(str::parse);
    let dns: IpAddr = service.context("cluster DNS has no address")??;
    let row = |port: &Port| {
        let address = match port.address.ip() {
            ip if ip.is_unspecified() => "all",
            ip if ip.is_loopback() => "loopback",
            ip if ip == dns => "cluster DNS",
            _ => "node address",
        };
        let number = port.address.port();
        let number = if number < CHOSEN || number == 50000 { number.to_string() } else { "any".to_owned() };
        (format!("{number}/{}", port.protocol), port.program.clone(), address.to_owned())
    };
    // A UDP client opens an ephemeral port for the reply.
    let is_answer = |port: &&Port| port.protocol == "udp" && port.address.port() >= CHOSEN;
    let mut open: BTreeSet<_> = exposure.ports.iter().filter(|port| !is_answer(port)).map(row).collect();
    open.retain(|(port, ..)| !DHCP.contains(&port.as_str()));
    let listed = listed();
    let unlisted: Vec<_> = open.difference(&listed).collect();
    ensure!(unlisted.is_empty(), "open, and not in docs/reference/ports.md: {unlisted:?}");
    let closed: Vec<_> = listed.difference(&open).collect();
    ensure!(closed.is_empty(), "in docs/reference/ports.md, and not open: {closed:?}");
    Ok(())
}

/// Open only on machines that use DHCP.
const DHCP: [&str; 2] = ["68/udp", "546/udp"];

/// Returns the port, program and address of everything that the reference lists for a control plane node.
fn listed() -> BTreeSet<(String, String, String)> {
    let rows = rows(PORTS, "Ports of all nodes").chain(rows(PORTS, "Ports of control plane nodes"));
    rows.map(|row| (row[0].to_owned(), row[1].to_owned(), row[2].to_owned())).collect()
}

/// The cells of each row of the table below a heading.
fn rows<'a>(document: &'a str, heading: &str) -> impl Iterator<Item = Vec<&'a str>> + use<'a> {
    let section = document.split("\n## ").find(|section| section.starts_with(heading)).unwrap_or_default();
    let rows = section.lines().filter(|line| line.starts_with("| ")).skip(1);
    rows.map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
}

/// A store snapshot reveals a ConfigMap's data but not a Secret's. The audit log records who created and read the
/// Secret.
fn encryption_and_audit(context: &Context) -> Result<()> {
    context.kubectl(&format!("create secret generic hardening --from-literal=text={HIDDEN}"))?;
    context.kubectl(&format!("create configmap hardening --from-literal=text={PLAIN}"))?;
    let secret = context.kubectl("get secret hardening -o jsonpath={.data.text}")?;
    let file = context.cluster.folder.join("hardening.snapshot");
    context.cortenctl(&["store", "snapshot", &file.display().to_string()])?;
    let snapshot = std::fs::read(&file)?;
    std::fs::remove_file(&file)?;
    let shows = |text: &str| {
        // LZ4 can take a marker's ends into a match with the JSON around it.
        let middle = &text.as_bytes()[3..text.len() - 3];
        snapshot.windows(middle.len()).any(|bytes| bytes == middle)
    };
    ensure!(shows(PLAIN), "the snapshot lacks the unencrypted control value");
    ensure!(!shows(&secret) && !shows(HIDDEN), "the snapshot contains a Secret in plain text");

    let log = context.cortenctl(&["logs", "audit", "--tail", "200"])?;
    let events: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    for verb in ["create", "get"] {
        let secrets = |uri: &str| uri.starts_with("/api/v1/namespaces/default/secrets");
        let found =
            events.iter().find(|event| event["verb"] == verb && event["requestURI"].as_str().is_some_and(secrets));
        let event = found.with_context(|| format!("the audit log has no {verb} of a Secret: {log}"))?;
        ensure!(event["user"]["username"] == "admin" && event["level"] == "Metadata", "{event}");
    }
    ensure!(!log.contains(&secret), "the audit log contains a Secret's data");
    context.kubectl("delete secret/hardening configmap/hardening").map(drop)
}
