//! Resolves the `[http:|https:]name[:port]` of a pod, service or node to a backend endpoint.

use super::backend::{Endpoint, Scheme};
use super::machine::Machine;
use api_resources::errors::ApiError;
use apimachinery::meta;
use apimachinery::tree::{items, str_at};
use serde_json::Value;
use std::net::IpAddr;

/// The parsed name segment of a proxy path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemeNamePort<'a> {
    pub scheme: Scheme,
    pub name: &'a str,
    /// Port number or name; empty for the default.
    pub port: &'a str,
}

impl<'a> SchemeNamePort<'a> {
    /// `kind` is used only in the error message.
    pub fn parse(kind: &str, id: &'a str) -> Result<Self, ApiError> {
        let parts: Vec<&str> = id.split(':').collect();
        let (scheme, name, port) = match parts.as_slice() {
            [name] => ("", *name, ""),
            [name, port] => ("", *name, *port),
            [scheme, name, port] => (*scheme, *name, *port),
            _ => ("?", "", ""),
        };
        let scheme = match scheme {
            "" | "http" => Scheme::Http,
            "https" => Scheme::Https,
            _ => return Err(invalid(kind, id)),
        };
        if name.is_empty() { Err(invalid(kind, id)) } else { Ok(Self { scheme, name, port }) }
    }

    fn port_number(&self) -> Option<u16> {
        self.port.parse().ok().filter(|p| *p > 0)
    }
}

fn invalid(kind: &str, id: &str) -> ApiError {
    ApiError::bad_request(format!("invalid {kind} request {id:?}"))
}

fn not_allowed() -> ApiError {
    ApiError::bad_request("address not allowed")
}

/// Parses a node or pod address and rejects it if this server must not dial it.
fn allowed(text: &str, node: &str, machine: &Machine) -> Result<IpAddr, ApiError> {
    text.parse().ok().filter(|address| machine.admits(node, *address)).ok_or_else(not_allowed)
}

/// Resolves a pod. The port defaults to the first declared container port.
pub fn pod(pod: &Value, requested: &SchemeNamePort<'_>, machine: &Machine) -> Result<Endpoint, ApiError> {
    let address = allowed(pod["status"]["podIP"].as_str().unwrap_or_default(), node_of(pod), machine)?;
    let mut ports = pod["spec"]["containers"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|c| c["ports"].as_array())
        .flatten()
        .filter_map(|p| {
            Some((p["name"].as_str().unwrap_or_default(), u16::try_from(p["containerPort"].as_u64()?).ok()?))
        });
    let default = if requested.scheme == Scheme::Https { 443 } else { 80 };
    let port = match (requested.port, requested.port_number()) {
        ("", _) => Some(ports.next().map_or(default, |(_, number)| number)),
        (_, Some(number)) => Some(number),
        (name, None) => ports.find(|(n, _)| *n == name).map(|(_, number)| number),
    };
    let port = port
        .ok_or_else(|| ApiError::bad_request(format!("pod {:?} has no port {:?}", requested.name, requested.port)))?;
    Ok(Endpoint { scheme: requested.scheme.clone(), address, port })
}

fn node_of(pod: &Value) -> &str {
    pod["spec"]["nodeName"].as_str().unwrap_or_default()
}

/// A service endpoint and the pod that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub endpoint: Endpoint,
    /// Namespace and name of the pod.
    pub pod: (String, String),
}

impl Candidate {
    /// Checks that the pod has the address and may use it, so that a hand-written slice cannot redirect the proxy.
    pub fn belongs_to(&self, pod: &Value, machine: &Machine) -> bool {
        let text = self.endpoint.address.to_string();
        let ips = pod["status"]["podIPs"].as_array().into_iter().flatten().filter_map(|ip| ip["ip"].as_str());
        machine.admits(node_of(pod), self.endpoint.address)
            && pod["status"]["podIP"].as_str().into_iter().chain(ips).any(|ip| ip == text)
    }
}

/// Lists the ready pod endpoints of a service port; 503 if there are none.
pub fn service(
    service: &Value,
    slices: &[Value],
    id: &str,
    requested: &SchemeNamePort<'_>,
) -> Result<Vec<Candidate>, ApiError> {
    let mut name = requested.port;
    if let Ok(number) = requested.port.parse::<i64>() {
        let ports = service["spec"]["ports"].as_array().into_iter().flatten();
        let port = ports.into_iter().find(|p| p["port"].as_i64() == Some(number)).ok_or_else(|| {
            ApiError::unavailable(format!("no service port {number} found for service {:?}", requested.name))
        })?;
        name = port["name"].as_str().unwrap_or_default();
    }
    let mut found = Vec::new();
    for slice in slices {
        let port = items(slice, &["ports"]).iter().find(|port| str_at(port, &["name"]) == name);
        let Some(port) = port.and_then(|port| u16::try_from(port["port"].as_u64()?).ok()) else { continue };
        let ready = items(slice, &["endpoints"]).iter().filter(|endpoint| endpoint["conditions"]["ready"] != false);
        found.extend(ready.filter_map(|endpoint| candidate(endpoint, port, requested)));
    }
    // A dual-stack Service lists each pod twice, and only its first family is sure to be routed from here.
    if let Some(family) = service["spec"]["ipFamilies"][0].as_str() {
        found.retain(|candidate| candidate.endpoint.address.is_ipv6() == (family == "IPv6"));
    }
    if found.is_empty() { Err(no_endpoints(id)) } else { Ok(found) }
}

fn candidate(listed: &Value, port: u16, requested: &SchemeNamePort<'_>) -> Option<Candidate> {
    let target = &listed["targetRef"];
    let text = |v: &Value| v.as_str().map(str::to_owned);
    if target["kind"] != "Pod" {
        return None;
    }
    let address = listed["addresses"][0].as_str()?.parse().ok()?;
    let endpoint = Endpoint { scheme: requested.scheme.clone(), address, port };
    Some(Candidate { endpoint, pod: (text(&target["namespace"])?, text(&target["name"])?) })
}

/// Returns the 503 for a service without endpoints.
pub fn no_endpoints(id: &str) -> ApiError {
    ApiError::unavailable(format!("no endpoints available for service {id:?}"))
}

/// Resolves a node. The port defaults to the kubelet's.
pub fn node(node: &Value, requested: &SchemeNamePort<'_>, machine: &Machine) -> Result<Endpoint, ApiError> {
    let kubelet = kubelet(node, machine)?;
    if requested.port.is_empty() || requested.port_number() == Some(kubelet.port) {
        return Ok(kubelet);
    }
    let port =
        requested.port_number().ok_or_else(|| invalid("node", &format!("{}:{}", requested.name, requested.port)))?;
    Ok(Endpoint { scheme: requested.scheme.clone(), port, ..kubelet })
}

/// Returns the kubelet's endpoint: the node's InternalIP, or else its ExternalIP.
pub fn kubelet(node: &Value, machine: &Machine) -> Result<Endpoint, ApiError> {
    let name = meta::name(node);
    let addresses = node["status"]["addresses"].as_array().map(Vec::as_slice).unwrap_or_default();
    let of = |kind: &str| {
        let mut addresses = addresses.iter().filter(|address| address["type"] == kind);
        addresses.find_map(|address| address["address"].as_str()?.parse::<IpAddr>().ok())
    };
    let address = of("InternalIP").or_else(|| of("ExternalIP")).ok_or_else(|| {
        ApiError::internal(format!("no preferred addresses found; known addresses: [] of node {name}"))
    })?;
    if !machine.admits(name, address) {
        return Err(not_allowed());
    }
    let port =
        node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64().and_then(|p| u16::try_from(p).ok());
    Ok(Endpoint { scheme: Scheme::Kubelet(name.into()), address, port: port.filter(|p| *p > 0).unwrap_or(10250) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn endpoint(scheme: Scheme, address: &str, port: u16) -> Endpoint {
        Endpoint { scheme, address: address.parse().expect("address"), port }
    }

    /// An address of the machine that the server runs on.
    const OWN: &str = "192.0.2.1";

    fn machine() -> Machine {
        Machine { name: "cp".into(), addresses: vec![OWN.parse().expect("address")], ..Machine::default() }
    }

    fn requested(id: &str) -> SchemeNamePort<'_> {
        SchemeNamePort::parse("test", id).expect("valid")
    }

    #[test]
    fn names() {
        let table = [
            ("web", Some((Scheme::Http, "web", ""))),
            ("web:80", Some((Scheme::Http, "web", "80"))),
            ("https:web:admin", Some((Scheme::Https, "web", "admin"))),
            ("http:web:", Some((Scheme::Http, "web", ""))),
            ("ftp:web:21", None),
            (":80", None),
            ("", None),
            ("a:b:c:d", None),
        ];
        for (id, want) in table {
            let got = SchemeNamePort::parse("pod", id).ok().map(|w| (w.scheme, w.name, w.port));
            assert_eq!(got, want, "{id}");
        }
        let error = SchemeNamePort::parse("service", "a:b:c:d").expect_err("invalid");
        assert_eq!((error.code(), error.to_string().as_str()), (400, "invalid service request \"a:b:c:d\""));
    }

    #[test]
    fn pods() {
        let object = |ip: &str| {
            json!({"spec": {"containers": [{}, {"ports": [{"containerPort": 8080}, {"name": "adm", "containerPort": 9}]}]},
                "status": {"podIP": ip}})
        };
        let table = [
            ("p", Some(endpoint(Scheme::Http, "10.0.0.1", 8080))),
            ("p:81", Some(endpoint(Scheme::Http, "10.0.0.1", 81))),
            ("https:p:adm", Some(endpoint(Scheme::Https, "10.0.0.1", 9))),
            ("p:none", None),
        ];
        for (id, want) in table {
            assert_eq!(pod(&object("10.0.0.1"), &requested(id), &machine()).ok(), want, "{id}");
        }
        let bare = json!({"status": {"podIP": "10.0.0.1"}});
        assert_eq!(pod(&bare, &requested("p"), &machine()).map(|p| p.port), Ok(80));
        for ip in ["127.0.0.1", "169.254.169.254", OWN, ""] {
            let error = pod(&object(ip), &requested("p"), &machine()).expect_err(ip);
            assert_eq!((error.code(), error.to_string().as_str()), (400, "address not allowed"), "{ip}");
        }
    }

    #[test]
    fn services() {
        let object = json!({"spec": {"ipFamilies": ["IPv4"], "ports": [{"name": "web", "port": 80}, {"port": 443}]}});
        let of = |name: &str| json!({"kind": "Pod", "namespace": "n", "name": name});
        let pod =
            |ip: &str, ready: bool| json!({"addresses": [ip], "conditions": {"ready": ready}, "targetRef": of("p")});
        let web = json!([{"name": "web", "port": 8080}]);
        let slices = [
            json!({"endpoints": [pod("10.0.0.1", true), {"addresses": ["10.9.9.9"]}, pod("", true)], "ports": web}),
            json!({"endpoints": [pod("10.0.0.2", true)], "ports": [{"name": "web", "port": 8081}, {"port": 8443}]}),
            json!({"endpoints": [pod("10.0.0.3", false), pod("fd00::1", true)], "ports": web}),
        ];
        let get = |id: &str| {
            service(&object, &slices, id, &requested(id))
                .map(|c| c.iter().map(|c| c.endpoint.clone()).collect::<Vec<_>>())
        };
        let one = endpoint(Scheme::Http, "10.0.0.1", 8080);
        let two = endpoint(Scheme::Http, "10.0.0.2", 8081);
        assert_eq!(get("s:web"), Ok(vec![one, two]), "pods only, ready ones only");
        assert_eq!(get("s:80"), get("s:web"));
        assert_eq!(get("https:s:443"), Ok(vec![endpoint(Scheme::Https, "10.0.0.2", 8443)]));
        assert_eq!(get("s").map(|p| p.len()), Ok(1), "the port without a name");
        let text = |r: Result<Vec<Endpoint>, ApiError>| r.map_err(|e| (e.code(), e.to_string())).expect_err("refused");
        assert_eq!(text(get("s:81")), (503, "no service port 81 found for service \"s\"".into()));
        assert_eq!(text(get("s:other")), (503, "no endpoints available for service \"s:other\"".into()));
    }

    #[test]
    fn an_endpoint_must_belong_to_its_pod() {
        let candidate = Candidate { endpoint: endpoint(Scheme::Http, "10.0.0.1", 1), pod: ("n".into(), "p".into()) };
        let both = json!({"podIP": "fd00::1", "podIPs": [{"ip": "fd00::1"}, {"ip": "10.0.0.1"}]});
        for (status, want) in
            [(json!({"podIP": "10.0.0.1"}), true), (both, true), (json!({"podIP": "10.0.0.2"}), false)]
        {
            assert_eq!(candidate.belongs_to(&json!({"status": status}), &machine()), want, "{status}");
        }
        let here = Candidate { endpoint: endpoint(Scheme::Http, OWN, 1), ..candidate };
        let pod = |node: &str| json!({"spec": {"nodeName": node}, "status": {"podIP": OWN}});
        assert!(
            here.belongs_to(&pod("cp"), &machine()) && !here.belongs_to(&pod("n1"), &machine()),
            "this machine's address"
        );
    }

    #[test]
    fn nodes() {
        let at = |ip: &str| {
            json!({"metadata": {"name": "n"}, "status": {"daemonEndpoints": {"kubeletEndpoint": {"Port": 10255}},
                "addresses": [{"type": "Hostname", "address": "x"}, {"type": "InternalIP", "address": ip}]}})
        };
        let get = |object: &Value, id: &str| node(object, &requested(id), &machine());
        let object = at("10.0.0.1");
        let kubelet = endpoint(Scheme::Kubelet("n".into()), "10.0.0.1", 10255);
        assert_eq!(get(&object, "n").as_ref(), Ok(&kubelet));
        assert_eq!(get(&object, "n:10255"), Ok(kubelet));
        assert_eq!(get(&object, "https:n:9100"), Ok(endpoint(Scheme::Https, "10.0.0.1", 9100)));
        assert!(get(&object, "n:metrics").is_err());
        assert!(get(&json!({"status": {}}), "n").is_err());
        for ip in ["127.0.0.1", OWN] {
            for id in ["n", "n:10255", "n:22"] {
                assert_eq!(get(&at(ip), id), Err(not_allowed()), "{id} claims to be this machine at {ip}");
            }
        }
    }
}
