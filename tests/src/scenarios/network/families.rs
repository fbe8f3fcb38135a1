//! Whole clusters with IPv6: one with both families, and one whose machines have no IPv4 address. Every step runs for
//! each family of its cluster.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::node_namespace;
use qemu::{Families, Node, Size, up};
use serde_json::{Value, json};

use super::load_balancer::{TIMEOUT, ask};
use crate::context::Context;
use crate::scenarios::pods::streams;

/// Load balancers that both pods serve. The election depends only on addresses, and with this many the worker wins some
/// of each family.
const SHARED: usize = 9;
/// Shorter than the time for which Linux trusts a neighbour, so only an announcement can end the outage.
const FAILOVER: Duration = Duration::from_secs(14);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);

struct Trial<'a> {
    context: &'a Context,
    families: Families,
    /// The first control plane and the worker, each with the name of its pod.
    places: [(&'a Node, &'static str); 2],
}

pub fn dual_stack(context: &Context) -> Result<()> {
    context.on_cluster("e2edual", Size::from(2), |context| run(context, Families::Dual))
}

/// Dual stack with IPv6 as the primary family.
pub fn ipv6_first(context: &Context) -> Result<()> {
    context.on_cluster("e2edual", Size::from(2), |context| run(context, Families::DualIpv6First))
}

/// Has a second control plane, so that the store replicates over IPv6 too.
pub fn ipv6(context: &Context) -> Result<()> {
    context.on_cluster("e2eipv6", Size { control_planes: 2, workers: 1 }, |context| run(context, Families::Ipv6))
}

fn run(context: &Context, families: Families) -> Result<()> {
    let start = Instant::now();
    context.use_families(families)?;
    up::boot(&context.cluster, &context.artifacts, start)?;
    context.prepare()?;
    let worker = context.cluster.nodes.last().context("a worker")?;
    let trial = Trial { context, families, places: [(context.node(), "web-near"), (worker, "web-far")] };
    let steps: [(&str, &dyn Fn() -> Result<()>); 7] = [
        ("nodes have an address and a pod CIDR of each family", &|| trial.nodes()),
        ("pods know their addresses", &|| trial.pods()),
        ("pods reach pods and the API", &|| trial.traffic()),
        ("Services follow their family policy", &|| trial.services()),
        ("logs, proxies and port forwarding", &|| trial.inspection()),
        ("node ports and load balancers answer from outside", &|| trial.entrances()),
        ("load balancers fail over", &|| trial.failover()),
    ];
    for (text, step) in steps {
        up::progress(start, text);
        step().inspect_err(|_| trial.explain())?;
    }
    Ok(())
}

impl Trial<'_> {
    fn names(&self) -> Vec<&'static str> {
        self.families.select("IPv4", "IPv6")
    }

    fn exec(&self, pod: &str, words: &str) -> Result<String> {
        Ok(self.context.kubectl(&format!("exec {pod} -- /test-web {words}"))?.trim().to_owned())
    }

    fn fetch(&self, pod: &str, ip: IpAddr, port: u16, path: &str) -> Result<String> {
        self.exec(pod, &format!("get http://{}{path}", SocketAddr::new(ip, port)))
    }

    fn until(&self, description: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
        self.context.within(CONVERGENCE_TIMEOUT, description, check).map(drop)
    }

    fn pod_ips(&self, pod: &str) -> Result<Vec<IpAddr>> {
        Ok(ips(&self.context.get(&format!("pod {pod}"))?["status"]["podIPs"], "/ip"))
    }

    fn nodes(&self) -> Result<()> {
        for node in &self.context.cluster.nodes {
            let object = self.context.get(&format!("node {}", node.name))?;
            let addresses = ips(&object["status"]["addresses"], "/address");
            ensure!(addresses == self.families.addresses(node.address), "{}: {addresses:?}", node.name);
            let cidrs = object["spec"]["podCIDRs"].as_array().into_iter().flatten();
            let sizes: Vec<&str> = cidrs.filter_map(|cidr| Some(cidr.as_str()?.split_once('/')?.1)).collect();
            ensure!(sizes == self.families.select("24", "64"), "{}", object["spec"]);
        }
        Ok(())
    }

    fn pods(&self) -> Result<()> {
        let (worker, _) = self.places[1];
        let mut pods = self.places.map(|(node, name)| pod(name, node)).to_vec();
        let mut host = pod("host", worker);
        (host["spec"]["hostNetwork"], host["metadata"]["labels"]) = (true.into(), json!({}));
        pods.push(host);
        self.context.apply(&list(&pods))?;
        self.context.kubectl("wait --for=condition=Ready pod --all --timeout=120s")?;
        for (node, name) in self.places {
            let own = self.pod_ips(name)?;
            let host = self.families.addresses(node.address);
            ensure!(family_names(&own) == self.names(), "{name} has {own:?}");
            let variables = self.exec(name, "env")?;
            for expected in [format!("POD_IPS={}", joined(&own)), format!("HOST_IPS={}", joined(&host))] {
                ensure!(variables.lines().any(|line| line == expected), "{name} lacks {expected}: {variables}");
            }
            let hosts = self.exec(name, "cat /etc/hosts")?;
            ensure!(own.iter().all(|ip| hosts.contains(&format!("{ip}\t{name}"))), "{hosts}");
        }
        let own = self.pod_ips("host")?;
        ensure!(own == self.families.addresses(worker.address), "a pod in the host's network has {own:?}");
        Ok(())
    }

    fn traffic(&self) -> Result<()> {
        let near = self.pod_ips("web-near")?;
        let far = self.pod_ips("web-far")?;
        for (near, far) in near.into_iter().zip(far) {
            for (name, from, to) in [("web-near", near, far), ("web-far", far, near)] {
                self.until("a pod on the other node", || {
                    let seen = self.fetch(name, to, 8080, "/client")?;
                    ensure!(seen == from.to_string(), "{to} sees {from} as {seen}");
                    Ok(())
                })?;
            }
            self.fetch("host", near, 8080, "/")?;
        }
        let api = self.context.get("service kubernetes")?;
        let api = ips(&api["spec"]["clusterIPs"], "");
        ensure!(family_names(&api) == self.names()[..1], "the Service kubernetes has {api:?}");
        let host = self.exec("web-far", "env KUBERNETES_SERVICE_HOST")?;
        ensure!(host == joined(&api), "KUBERNETES_SERVICE_HOST is {host}");
        // The machines of the control plane listen in every family, and so does the kubelet.
        let own = self.families.addresses(self.context.node().address);
        let own = own.into_iter().flat_map(|ip| [6443, 10250].map(|port| SocketAddr::new(ip, port)));
        for to in own.chain([SocketAddr::new(api[0], 443)]) {
            self.until(&format!("a connection to {to}"), || {
                // The test image has no TLS, so the best that it gets is a connection that the server ends.
                let refusal = self.fetch("web-far", to.ip(), to.port(), "/").err().context("an answer without TLS")?;
                let refusal = format!("{refusal:#}");
                ensure!(
                    ["not HTTP", "reset by peer", "Broken pipe"].iter().any(|end| refusal.contains(end)),
                    "{refusal}"
                );
                Ok(())
            })?;
        }
        // A client outside verifies the certificate against the Service's address.
        let name = format!("--tls-server-name={}", api[0]);
        self.context.kubectl(&format!("{name} get --raw /version")).map(drop)
    }

    fn services(&self) -> Result<()> {
        let names = self.names();
        let last = &names[names.len() - 1..];
        let cases = [
            ("plain", json!({}), &names[..1]),
            ("chosen", json!({"ipFamilies": last}), last),
            ("prefer", json!({"ipFamilyPolicy": "PreferDualStack"}), &names[..]),
        ];
        let headless = service("headless", &json!({"clusterIP": "None", "ipFamilyPolicy": "PreferDualStack"}));
        let services: Vec<Value> = cases.iter().map(|(name, spec, _)| service(name, spec)).chain([headless]).collect();
        self.context.apply(&list(&services))?;
        for (name, _, expected) in cases {
            self.check_service(name, expected)?;
        }
        let pods = [self.pod_ips("web-near")?, self.pod_ips("web-far")?].concat();
        self.resolves("headless", &pods)?;
        let reversed: Vec<&str> = names.iter().rev().copied().collect();
        let required = service("require", &json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": reversed}));
        let applied = self.context.apply(&required.to_string());
        if names.len() == 1 {
            let refusal = format!("{:#}", applied.err().context("a dual-stack Service was accepted")?);
            ensure!(refusal.contains("not configured for dual-stack"), "{refusal}");
            return Ok(());
        }
        applied?;
        self.check_service("require", &reversed)?;
        for (policy, expected) in [("RequireDualStack", &names[..]), ("SingleStack", &names[..1])] {
            self.context.kubectl(&format!("patch service plain -p {}", json!({"spec": {"ipFamilyPolicy": policy}})))?;
            self.check_service("plain", expected)?;
        }
        Ok(())
    }

    /// Checks a Service's addresses, its Endpoints and its names.
    fn check_service(&self, name: &str, expected: &[&str]) -> Result<()> {
        let addresses = ips(&self.context.get(&format!("service {name}"))?["spec"]["clusterIPs"], "");
        ensure!(family_names(&addresses) == expected, "{name} has {addresses:?}");
        self.until(&format!("the Endpoints of {name}"), || {
            let endpoints = ips(&self.context.get(&format!("endpoints {name}"))?["subsets"][0]["addresses"], "/ip");
            ensure!(family_names(&endpoints) == [expected[0]; 2], "{endpoints:?}");
            Ok(())
        })?;
        self.resolves(name, &addresses)?;
        for ip in addresses {
            self.until(&format!("an answer from {name}"), || self.fetch("web-far", ip, 80, "/").map(drop))?;
            let found = self.exec("web-near", &format!("resolve {ip}"))?;
            ensure!(found.starts_with(&format!("{name}.default.svc.cluster.local")), "{ip} is named {found}");
        }
        Ok(())
    }

    fn resolves(&self, name: &str, expected: &[IpAddr]) -> Result<()> {
        self.until(&format!("the addresses of {name}"), || {
            let found = self.exec("web-near", &format!("resolve {name}"))?;
            let found: BTreeSet<IpAddr> = found.lines().filter_map(|line| line.parse().ok()).collect();
            ensure!(found == expected.iter().copied().collect(), "{found:?} instead of {expected:?}");
            Ok(())
        })
    }

    fn inspection(&self) -> Result<()> {
        let log = self.context.kubectl("logs web-far")?;
        ensure!(log.contains("GET /client"), "{log}");
        for path in ["pods/web-far:8080", "services/chosen:80"] {
            let answer = self.context.kubectl(&format!("get --raw /api/v1/namespaces/default/{path}/proxy/"))?;
            ensure!(answer.starts_with("web-"), "{path}: {answer}");
        }
        streams::forwarding(self.context, "pod/web-far", "true")
    }

    fn entrances(&self) -> Result<()> {
        let spec = json!({"type": "LoadBalancer", "ipFamilyPolicy": "PreferDualStack"});
        self.context.apply(&service("outside", &spec).to_string())?;
        let balancers = self.balancers("outside")?.into_iter().map(|ip| SocketAddr::new(ip, 80));
        let port = self.context.get("service outside")?["spec"]["ports"][0]["nodePort"].as_u64();
        let port = u16::try_from(port.context("a node port")?)?;
        let nodes = self.places.iter().flat_map(|(node, _)| self.families.addresses(node.address));
        for address in balancers.chain(nodes.map(|ip| SocketAddr::new(ip, port))) {
            let mut seen = BTreeSet::new();
            self.until(&format!("both pods behind {address}"), || {
                seen.insert(self.pod_behind(address, TIMEOUT)?);
                ensure!(seen.len() == 2, "only {seen:?}");
                Ok(())
            })?;
        }
        Ok(())
    }

    fn failover(&self) -> Result<()> {
        let spec =
            json!({"type": "LoadBalancer", "ipFamilyPolicy": "PreferDualStack", "externalTrafficPolicy": "Local"});
        let names: Vec<String> = (0..SHARED).map(|n| format!("shared-{n}")).collect();
        self.context.apply(&list(&names.iter().map(|name| service(name, &spec)).collect::<Vec<_>>()))?;
        let addresses = names.iter().map(|name| self.balancers(name)).collect::<Result<Vec<_>>>()?.concat();
        let (worker, far) = self.places[1];
        let mut moving = Vec::new();
        self.until("addresses of each family on the worker", || {
            moving.clear();
            for ip in &addresses {
                // With this policy, the pod that answers tells the announcer.
                moving.extend((self.pod_behind(SocketAddr::new(*ip, 80), TIMEOUT)? == far).then_some(*ip));
            }
            ensure!(self.names().iter().all(|family| family_names(&moving).contains(family)), "only {moving:?}");
            self.has_joined_groups(worker, &moving)
        })?;
        self.context.driver().power_off(&self.context.cluster, worker)?;
        let took = self.context.within(FAILOVER, "answers from the other machine", || {
            let answer = |ip: &IpAddr| self.pod_behind(SocketAddr::new(*ip, 80), Duration::from_millis(200)).map(drop);
            moving.iter().try_for_each(answer)
        })?;
        println!("  {} addresses answered elsewhere after {took:.2?}", moving.len());
        Ok(())
    }

    /// Checks that a switch that snoops would deliver the solicitations for these addresses.
    fn has_joined_groups(&self, node: &Node, addresses: &[IpAddr]) -> Result<()> {
        let read = || std::fs::read_to_string("/proc/thread-self/net/igmp6");
        let groups = linux::netns::run_in(&node_namespace(&self.context.cluster, node), read)??;
        for ip in addresses {
            let IpAddr::V6(ip) = ip else { continue };
            let group = format!("ff0200000000000000000001ff{:06x}", ip.to_bits() & 0xff_ffff);
            ensure!(groups.contains(&group), "no group for {ip}: {groups}");
        }
        Ok(())
    }

    /// Waits for a Service's external addresses, one of each family.
    fn balancers(&self, name: &str) -> Result<Vec<IpAddr>> {
        let mut addresses = Vec::new();
        self.until(&format!("the external addresses of {name}"), || {
            addresses = ips(&self.context.get(&format!("service {name}"))?["status"]["loadBalancer"]["ingress"], "/ip");
            ensure!(family_names(&addresses) == self.names(), "{addresses:?}");
            Ok(())
        })?;
        Ok(addresses)
    }

    /// Asks from outside, and returns the name of the pod that answers.
    fn pod_behind(&self, address: SocketAddr, timeout: Duration) -> Result<String> {
        let response = ask(self.context, address, timeout).with_context(|| address.to_string())?;
        ensure!(response.contains("200 OK"), "{address}: {response}");
        Ok(response.lines().last().unwrap_or_default().to_owned())
    }

    fn explain(&self) {
        let shown = |outcome: Result<String>| outcome.unwrap_or_else(|error| format!("{error:#}"));
        for words in ["get nodes,pods,services,endpointslices -A -o wide", "get events --field-selector type=Warning"] {
            println!("--- kubectl {words}\n{}", shown(self.context.kubectl(words)));
        }
        for service in ["pod-network", "kube-proxy", "cluster-dns", "metal-controller-manager"] {
            println!("--- {service}\n{}", shown(self.context.cortenctl(&["logs", service, "--tail", "15"])));
        }
    }
}

/// Collects the addresses at a JSON pointer in each item of a list.
fn ips(list: &Value, pointer: &str) -> Vec<IpAddr> {
    list.as_array().into_iter().flatten().filter_map(|item| item.pointer(pointer)?.as_str()?.parse().ok()).collect()
}

fn family_names(ips: &[IpAddr]) -> Vec<&'static str> {
    ips.iter().map(|ip| if ip.is_ipv4() { "IPv4" } else { "IPv6" }).collect()
}

fn joined(ips: &[IpAddr]) -> String {
    ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn list(items: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
}

fn pod(name: &str, node: &Node) -> Value {
    let variable = |name, path| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    let container = json!({
        "name": "web",
        "image": "corten.local/test-web:v1",
        "env": [variable("POD_IPS", "status.podIPs"), variable("HOST_IPS", "status.hostIPs")],
        "readinessProbe": {"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1, "timeoutSeconds": 10},
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"nodeName": node.name, "containers": [container]}})
}

fn service(name: &str, spec: &Value) -> Value {
    let mut spec = spec.clone();
    spec["selector"] = json!({"app": "web"});
    spec["ports"] = json!([{"port": 80, "targetPort": 8080}]);
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}
