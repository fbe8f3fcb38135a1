//! LoadBalancer Services get addresses from the configured pool, are announced on the network and are reachable from
//! outside.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use netlink::Handle;
use serde_json::{Value, json};

use super::access::FORGER;
use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::scenarios::pods::workload;

const SERVICES: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: outside}
spec:
  type: LoadBalancer
  loadBalancerIP: 10.5.0.210
  loadBalancerSourceRanges: [10.5.0.0/16]
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: guarded}
spec:
  type: LoadBalancer
  loadBalancerIP: 10.5.0.211
  loadBalancerSourceRanges: [198.51.100.0/24]
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: any}
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: near}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: impossible}
spec:
  type: LoadBalancer
  loadBalancerIP: 198.51.100.1
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: foreign}
spec:
  type: LoadBalancer
  loadBalancerClass: example.com/other
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
"#;

/// The bridge's address, which stands in for an external client.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 1);
/// Timeout for one response.
pub const TIMEOUT: Duration = Duration::from_secs(3);

pub fn run(context: &Context) -> Result<()> {
    workload::bring_up(context)?;
    context.apply(SERVICES)?;
    context.eventually("addresses", || {
        ensure!(address(context, "outside")? == "10.5.0.210" && !address(context, "any")?.is_empty());
        Ok(())
    })?;
    let events = context.eventually("the reason of the refusal", || {
        let events = context.kubectl("get events --field-selector involvedObject.name=impossible")?;
        ensure!(events.contains("198.51.100.1 is in none of the address pools"), "{events}");
        Ok(())
    });
    events?;
    ensure!(address(context, "foreign")?.is_empty(), "another class's Service has an address");
    for name in ["outside", "any", "near"] {
        context.eventually("an answer from outside", || {
            let ip: IpAddr = address(context, name)?.parse()?;
            let response = ask(context, SocketAddr::new(ip, 80), TIMEOUT)?;
            ensure!(response.contains("200 OK"), "{ip}: {response}");
            Ok(())
        })?;
    }
    let node = context.get(&format!("node {}", context.node().name))?;
    let ip: IpAddr = node["status"]["addresses"][0]["address"].as_str().unwrap_or_default().parse()?;
    guarded(context, ip)?;
    sharing(context)?;
    forgeries(context)?;
    late_link(context)?;
    readdress(context)?;
    context.eventually("an answer after the node has its address again", || {
        let response = ask(context, SocketAddr::new(address(context, "near")?.parse()?, 80), TIMEOUT)?;
        ensure!(response.contains("200 OK"), "{response}");
        Ok(())
    })?;
    // External load balancers use the health check node port.
    let near = context.get("service near")?;
    let port = near["spec"]["healthCheckNodePort"].as_u64().context("near has no healthCheckNodePort")?;
    let check = SocketAddr::new(ip, u16::try_from(port)?);
    let health = ask(context, check, TIMEOUT)?;
    ensure!(health.contains("200 OK") && health.contains(r#""localEndpoints":2"#), "{check}: {health}");
    // The provider ID identifies the machine.
    let id = node["spec"]["providerID"].as_str().unwrap_or_default();
    ensure!(id.starts_with("metal://"), "providerID: {id:?}");
    context
        .kubectl("delete service/outside service/any service/near service/guarded service/impossible service/foreign --timeout=60s")?;
    workload::take_down(context)
}

/// Services with the annotations of MetalLB and kube-vip share an address, which outlasts the first of them.
fn sharing(context: &Context) -> Result<()> {
    const SHARED: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 218);
    let create = |name: &str, port: u16| {
        let annotations = json!({"metallb.io/allow-shared-ip": "web", "metallb.universe.tf/loadBalancerIPs": SHARED,
            "kube-vip.io/egress": "true"});
        let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "selector": {"app": "web"},
            "ports": [{"port": port, "targetPort": "http"}]});
        let metadata = json!({"name": name, "annotations": annotations});
        context.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string())
    };
    let answers = |port: u16| contains(&ask(context, (SHARED, port).into(), TIMEOUT)?, "200 OK");
    create("first", 80)?;
    create("second", 81)?;
    context.eventually("both ports of a shared address", || answers(80).and_then(|()| answers(81)))?;
    create("third", 80)?;
    context.eventually("Events about a port in use and an annotation", || {
        let events = context.kubectl("get events --field-selector involvedObject.name=third")?;
        contains(&events, "another Service has its TCP port 80").and(contains(&events, "kube-vip.io/egress"))
    })?;
    context.kubectl("delete service first")?;
    context.eventually("the port's next user", || {
        contains(&address(context, "third")?, &SHARED.to_string())?;
        answers(80).and_then(|()| answers(81))
    })?;
    context.kubectl("delete service second third").map(drop)
}

/// Checks that datagrams with a forged source do not leave the node.
fn forgeries(context: &Context) -> Result<()> {
    let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 7007));
    let outside = linux::netns::run_in(&context.cluster.folder.join("segment.ns"), bind)??;
    outside.set_read_timeout(Some(TIMEOUT))?;
    let others = context.get("pod client")?["status"]["podIP"].as_str().unwrap_or_default().to_owned();
    context.apply(FORGER)?;
    context.kubectl("wait --for=condition=Ready pod/forger --timeout=120s")?;
    context.kubectl(&format!("exec forger -- /test-web forge {OUTSIDE} 7007 {others} 198.51.100.9"))?;
    let mut text = [0; 64];
    let length = outside.recv(&mut text).context("the genuine datagram")?;
    let first = String::from_utf8_lossy(&text[..length]);
    ensure!(first == "end", "a pod reaches a machine outside from the address {first}");
    context.kubectl("delete pod forger --timeout=60s").map(drop)
}

/// Removes the node's address for a moment, as happens when a DHCP server is silent for too long. The kernel then
/// deletes all routes that need it. The default route is restored here, as a new lease would do.
fn readdress(context: &Context) -> Result<()> {
    let node = context.cluster.folder.join(format!("{}.ns", context.node().name));
    in_namespace(&node, async |handle: Handle| {
        let link = index_of(&handle, "eth0").await?;
        let default = handle.routes().await?.into_iter().find(|r| r.destination.to_string() == "0.0.0.0/0");
        let addresses = handle.addresses(link).await?;
        let address = addresses.into_iter().find(|a| a.addr().is_ipv4()).context("eth0 has no address")?;
        handle.delete_address(link, address).await?;
        handle.add_address(link, address).await?;
        if let Some(route) = default {
            handle.replace_route(&netlink::Route::new(route.destination, route.gateway, Some(link))).await?;
        }
        Ok(())
    })
}

/// Connects the client to the node by a new link, whose small subnet has the address of the Service `outside`. The
/// client then asks for that address on this link alone, and no Service has changed.
fn late_link(context: &Context) -> Result<()> {
    let node = context.cluster.folder.join(format!("{}.ns", context.node().name));
    let segment = context.cluster.folder.join("segment.ns");
    let far_side = File::open(&segment)?;
    in_namespace(&node, async |handle: Handle| {
        handle.add_veth("late0", "late1").await?;
        Ok(handle.move_to_namespace(index_of(&handle, "late1").await?, far_side.as_fd()).await?)
    })?;
    for (namespace, name, address) in [(&node, "late0", "10.5.0.212/29"), (&segment, "late1", "10.5.0.213/29")] {
        in_namespace(namespace, async |handle: Handle| {
            let link = index_of(&handle, name).await?;
            handle.add_address(link, address.parse()?).await?;
            Ok(handle.set_up(link).await?)
        })?;
    }
    let answered = context.eventually("an answer on a new link", || {
        let response = ask(context, SocketAddr::new(address(context, "outside")?.parse()?, 80), TIMEOUT)?;
        ensure!(response.contains("200 OK"), "{response}");
        Ok(())
    });
    in_namespace(&node, async |handle: Handle| Ok(handle.delete_link(index_of(&handle, "late0").await?).await?))?;
    answered.map(drop)
}

fn in_namespace(namespace: &Path, task: impl AsyncFnOnce(Handle) -> Result<()> + Send) -> Result<()> {
    linux::netns::run_in(namespace, move || -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async move { task(Handle::new()?).await })
    })?
}

async fn index_of(handle: &Handle, name: &str) -> Result<u32> {
    Ok(handle.link_by_name(name).await?.with_context(|| format!("there is no link {name}"))?.index)
}

/// Source ranges restrict the load balancer's address but not the node port.
fn guarded(context: &Context, node: IpAddr) -> Result<()> {
    let service = context.get("service guarded")?;
    let node_port =
        u16::try_from(service["spec"]["ports"][0]["nodePort"].as_u64().context("guarded has no nodePort")?)?;
    context.eventually("an answer of the node port", || {
        let response = ask(context, SocketAddr::new(node, node_port), TIMEOUT)?;
        ensure!(response.contains("200 OK"), "{response}");
        Ok(())
    })?;
    let address = SocketAddr::new(address(context, "guarded")?.parse()?, 80);
    ensure!(ask(context, address, Duration::from_secs(1)).is_err(), "{address} answers somebody outside its ranges");
    Ok(())
}

pub fn address(context: &Context, name: &str) -> Result<String> {
    let service: Value = context.get(&format!("service {name}"))?;
    Ok(service["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().unwrap_or_default().to_owned())
}

/// Sends a request from the nodes' network segment, as an external client would.
pub fn ask(context: &Context, address: SocketAddr, timeout: Duration) -> Result<String> {
    let segment = context.cluster.folder.join("segment.ns");
    linux::netns::run_in(&segment, || {
        let mut stream = TcpStream::connect_timeout(&address, timeout).context("connect")?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(b"GET / HTTP/1.0\r\nHost: outside\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response).context("read")?;
        Ok(response)
    })?
}
