//! A step of the scenario `gateway`: Ingresses of the class `nginx` beside Debian's nginx, request by request.
//!
//! Clients, backends and nginx are on the nodes' segment. `cases.txt` has the requests and the known differences.

mod exchange;

use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::segment;
use serde_json::{Value, json};

use self::exchange::{Seen, ask, observe};
use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::support::nginx::Nginx;

const BRIDGE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 5, 0, 1));
const HOST: &str = "parity.example";
/// The port of the backend that the test plays, and those at which nginx is one.
const PLAYED: u16 = 7100;
const TLS: u16 = 7101;
const H2C: u16 = 7102;

/// The Ingresses that correspond to `nginx.conf`, by host, path and annotations.
const COMPARED: [(&str, &str, &str); 5] = [
    (HOST, "/", ""),
    ("", "/nameless", ""),
    (HOST, "/small", "proxy-body-size=4"),
    (HOST, "/large", "proxy-body-size=0"),
    (HOST, "/hasty", "proxy-read-timeout=1"),
];

/// The Ingresses that lead to nginx, by port, annotations and a part of the answer.
const PROTOCOLS: [(u16, &str, &str); 8] = [
    (TLS, "backend-protocol=HTTPS", "https HTTP/1.1 name= client= for=10.5.0.1."),
    (TLS, "backend-protocol=GRPCS", "https HTTP/2.0"),
    (H2C, "backend-protocol=GRPC", "http HTTP/2.0"),
    (TLS, "ssl-passthrough=true", ".example client= for=."),
    (TLS, "ssl-passthrough=true whitelist-source-range=192.0.2.0/24", "client 500"),
    (TLS, "backend-protocol=HTTPS proxy-ssl-secret=parity/client", "client=CN=parity.example"),
    (
        TLS,
        "backend-protocol=HTTPS proxy-ssl-secret=parity/client proxy-ssl-verify=on proxy-ssl-name=parity.example \
        proxy-ssl-server-name=on",
        "name=parity.example",
    ),
    (
        TLS,
        "backend-protocol=HTTPS proxy-ssl-secret=parity/client proxy-ssl-verify=on proxy-ssl-name=other.example",
        "the TLS handshake with the backend has failed",
    ),
];

pub fn run(context: &Context) -> Result<()> {
    let folder = context.cluster.folder.display().to_string();
    let segment = segment(&context.cluster);
    context.kubectl("create namespace parity")?;
    create_secrets(context, &folder)?;
    let _nginx = Nginx::start(Some(&segment), &include_str!("nginx.conf").replace("FOLDER", &folder))?;
    context.apply(&objects().to_string())?;
    let gateway: IpAddr =
        crate::scenarios::network::load_balancer::address(context, "gateway-ingress -n kube-system")?.parse()?;
    for (index, (_, annotations, expected)) in PROTOCOLS.into_iter().enumerate() {
        let host = format!("protocol{index}.example");
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
        context.eventually(annotations, || {
            let seen = linux::netns::run_in(&segment, || ask(gateway, Some(&host), &request))??;
            contains(&seen.lines.join("\n"), expected)
        })?;
    }
    context.eventually("the same as with nginx", || linux::netns::run_in(&segment, || compare(gateway))?)?;
    context.kubectl("delete ingresses --all -n parity --wait=false").map(drop)
}

/// Makes one self-signed certificate, for servers and clients and as their authority.
fn create_secrets(context: &Context, folder: &str) -> Result<()> {
    image::ensure_tools(&[image::Tool::new("openssl", "openssl")])?;
    let words = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout parity.key -out parity.crt \
        -subj /CN={HOST} -addext subjectAltName=DNS:{HOST}"
    );
    let made = Command::new("openssl").args(words.split(' ')).current_dir(folder).output()?;
    ensure!(made.status.success(), "openssl: {}", String::from_utf8_lossy(&made.stderr));
    let file = format!("{folder}/parity");
    context.kubectl(&format!("create secret tls server -n parity --cert={file}.crt --key={file}.key"))?;
    let files = format!("tls.crt={file}.crt,tls.key={file}.key,ca.crt={file}.crt");
    context.kubectl(&format!("create secret generic client -n parity --from-file={files}")).map(drop)
}

fn objects() -> Value {
    let ports = [PLAYED, TLS, H2C].map(|port| json!({"name": format!("p{port}"), "port": port}));
    let metadata = json!({"name": "bridge", "namespace": "parity", "labels": {"kubernetes.io/service-name": "bridge"}});
    let mut items = vec![
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "nginx"},
            "spec": {"controller": "corten.dev/gateway"}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": ports}}),
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": [BRIDGE]}]}),
    ];
    for (index, (host, path, annotations)) in COMPARED.into_iter().enumerate() {
        items.push(ingress(&format!("compared{index}"), host, path, PLAYED, annotations));
    }
    for (index, (port, annotations, _)) in PROTOCOLS.into_iter().enumerate() {
        items.push(ingress(&format!("protocol{index}"), &format!("protocol{index}.example"), "/", port, annotations));
    }
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

fn ingress(name: &str, host: &str, path: &str, port: u16, annotations: &str) -> Value {
    let pairs = annotations.split(' ').filter_map(|word| word.split_once('=')).chain([("ssl-redirect", "false")]);
    let annotations: Value = pairs.map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), value)).collect();
    let backend = json!({"service": {"name": "bridge", "port": {"number": port}}});
    let rule = json!({"host": host, "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]}});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "namespace": "parity", "annotations": annotations},
        "spec": {"ingressClassName": "nginx", "tls": [{"hosts": [HOST], "secretName": "server"}], "rules": [rule]}})
}

fn compare(gateway: IpAddr) -> Result<()> {
    let backend = TcpListener::bind((BRIDGE, PLAYED))?;
    let mut faults = Vec::new();
    for case in include_str!("cases.txt").split("\n\n") {
        let find = |mark: &str| case.lines().find_map(|line| line.strip_prefix(mark));
        let Some(request) = find("> ").or(find("} ")) else { continue };
        let response = expand(find("< ").unwrap_or("HTTP/1.1 200 OK|Content-Length: 2||ok"));
        let through = |proxy| {
            let client = || ask(proxy, find("} ").map(|_| HOST), &expand(request));
            observe(&backend, &response, client).with_context(|| format!("{request} through {proxy}"))
        };
        let found = differences(&through(BRIDGE)?, &through(gateway)?);
        if !found.iter().eq(case.lines().filter(|line| line.starts_with(['-', '+']))) {
            faults.push(format!("{case}\nhas the differences {found:#?}"));
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

fn expand(text: &str) -> String {
    let text = text.replace('@', &format!("HTTP/1.1|Host: {HOST}")).replace('|', "\r\n");
    text.replace("KILO", &"k".repeat(1 << 10)).replace("MEGA", &"m".repeat(1 << 20))
}

fn differences(nginx: &Seen, gateway: &Seen) -> Vec<String> {
    if nginx.status != gateway.status {
        return vec![format!("- status {}", nginx.status), format!("+ status {}", gateway.status)];
    }
    let only = |mark, one: &Seen, other: &Seen| -> Vec<String> {
        let count = |seen: &Seen, line| seen.lines.iter().filter(|each| *each == line).count();
        let surplus = one.lines.iter().filter(|line| count(one, *line) > count(other, *line));
        surplus.map(|line| format!("{mark} {line}")).collect()
    };
    [only('-', nginx, gateway), only('+', gateway, nginx)].concat()
}
