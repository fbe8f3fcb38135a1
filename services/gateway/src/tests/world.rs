//! A fake cluster in memory for the gateway's tests. The elected gateway instance (the leader) writes Services,
//! EndpointSlices and statuses, and here those writes take effect at once.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use apimachinery::{meta, tree};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gateway_class::claims;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Key, Reference, SERVICE_NAME, is_remote};
use crate::compile::{Compiled, Memos, compile};
use crate::frontend::{self, NAMESPACE};
use crate::leader::plan::{Node, Write, plan};
use crate::model::Certificate;

pub static CA: LazyLock<pki::Ca> = LazyLock::new(|| pki::Ca::generate("ca").unwrap());

pub fn issue(common_name: &str, names: &[&str]) -> pki::Issued {
    let common_name = common_name.to_owned();
    let dns_names = names.iter().map(|name| (*name).to_owned()).collect();
    let usage = pki::Usage::Server;
    CA.issue(pki::IssueRequest { common_name, dns_names, usage, valid_for_days: 1, ..Default::default() }).unwrap()
}

#[derive(Clone)]
pub struct World {
    /// Keyed by kind and by `NAMESPACE/NAME`, or `NAME` for a cluster-scoped object.
    objects: BTreeMap<(String, String), Arc<Value>>,
    /// The one loopback address that endpoints may have.
    ip: IpAddr,
    /// A counter that serves as both the time and the resource version.
    clock: u32,
    pub nodes: Vec<Node>,
    /// True if a host name belongs to the namespace that claimed it first.
    pub host_ownership: bool,
}

impl Cluster for World {
    fn iter(&self, kind: &str, namespace: Option<&str>) -> Box<dyn Iterator<Item = Arc<Value>>> {
        let is_wanted = |o: &&Arc<Value>| meta::kind(o) == kind && namespace.is_none_or(|n| n == meta::namespace(o));
        Box::new(self.objects.values().filter(is_wanted).cloned().collect::<Vec<_>>().into_iter())
    }

    fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.find(kind, format!("{namespace}/{name}").trim_start_matches('/'))
    }

    fn referent(&self, (referent, (namespace, name)): &Reference) -> Option<Arc<Value>> {
        let kind = if referent.secret_type().is_some() { "Secret" } else { "ConfigMap" };
        self.get(kind, namespace, name)
    }

    fn certificate(&self, (namespace, name): &Key) -> Option<Arc<Certificate>> {
        Certificate::from_secret(&*self.get("Secret", namespace, name)?).map(Arc::new)
    }

    fn may_dial(&self, address: IpAddr) -> bool {
        address == self.ip || is_remote(address)
    }
}

impl World {
    pub fn new(ip: IpAddr) -> World {
        let addresses = ["192.0.2.1", "2001:db8::1"].map(|text| text.parse().unwrap()).to_vec();
        let nodes = vec![Node { name: "n1".to_owned(), addresses, serves: Some(true) }];
        World { objects: BTreeMap::new(), ip, clock: 0, nodes, host_ownership: false }
    }

    pub fn find(&self, kind: &str, key: &str) -> Option<Arc<Value>> {
        self.objects.get(&(kind.to_owned(), key.to_owned())).cloned()
    }

    pub fn remove(&mut self, kind: &str, key: &str) {
        self.objects.remove(&(kind.to_owned(), key.to_owned())).unwrap();
    }

    /// Creates or updates an object from the line `KIND KEY YAML`. The YAML is the object's spec, or the whole object
    /// if it has a `metadata` or `spec` field. If the YAML is a list of DNS names, the object is a TLS Secret with a
    /// certificate for them.
    pub fn put(&mut self, line: &str) {
        let [kind, key, text] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let (mut object, _) =
            apimachinery::yaml::parse(text.as_bytes()).unwrap_or_else(|error| panic!("{line}: {error}"));
        if let Some(names) = object.as_array() {
            let issued = issue(key, &names.iter().filter_map(Value::as_str).collect::<Vec<_>>());
            object = json!({"data": {
                "tls.crt": STANDARD.encode(issued.cert_pem),
                "tls.key": STANDARD.encode(issued.key_pem),
            }});
        } else if !tree::has(&object, "metadata") && !tree::has(&object, "spec") {
            object = json!({"spec": object});
        }
        self.store(kind, key, object);
    }

    /// Creates an Ingress with one path, and its IngressClass, from the line `NAME CLASS HOST PATH TYPE SERVICE KEY:
    /// VALUE, …`.
    ///
    /// NAME is in the namespace `edge` unless it has the form `NAMESPACE/NAME`. The HOST `-` means no host, and the
    /// path TYPE `Other` means ImplementationSpecific. The pairs are annotations; a KEY without a prefix gets
    /// ingress-nginx's prefix.
    pub fn put_ingress(&mut self, line: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        let [name, class, host, path, kind, service, rest @ ..] = &words[..] else { panic!("{line}") };
        let (pairs, _) = apimachinery::yaml::parse(format!("{{{}}}", rest.join(" ")).as_bytes()).expect(line);
        let full_key = |key: &str| {
            let prefix = if key.contains('/') { "" } else { gateway_class::NGINX_PREFIX };
            format!("{prefix}{key}")
        };
        let annotations: Value =
            pairs.as_object().unwrap().iter().map(|(key, value)| (full_key(key), value.clone())).collect();
        let backend = json!({"service": {"name": service, "port": {"number": 80}}});
        let path =
            json!({"path": path, "pathType": kind.replace("Other", "ImplementationSpecific"), "backend": backend});
        let spec =
            json!({"ingressClassName": class, "rules": [{"host": host.trim_matches('-'), "http": {"paths": [path]}}]});
        self.store("IngressClass", class, json!({"spec": {"controller": gateway_class::CONTROLLER}}));
        let key = if name.contains('/') { (*name).to_owned() } else { format!("edge/{name}") };
        self.store("Ingress", &key, json!({"metadata": {"annotations": annotations}, "spec": spec}));
    }

    /// Stores an object as the API server would: fills in its metadata, and keeps the previous status.
    fn store(&mut self, kind: &str, key: &str, mut object: Value) {
        let old = self.find(kind, key).unwrap_or_default();
        let (namespace, name) = meta::split_key(key);
        self.clock += 1;
        let created = old["metadata"]["creationTimestamp"].as_str().map_or(format!("{:06}", self.clock), str::to_owned);
        let metadata = json!({
            "namespace": namespace,
            "name": name,
            "generation": meta::generation(&old) + 1,
            "creationTimestamp": created,
        });
        merge(
            &mut object,
            &json!({"kind": kind, "metadata": metadata, "status": old.get("status").unwrap_or(&json!({}))}),
        );
        object["metadata"]["resourceVersion"] = self.clock.to_string().into();
        // Record the Ingress's claims to host names, as the API server does on admission.
        if self.host_ownership && kind == "Ingress" {
            let others = self.iter(kind, Some(namespace)).map(Arc::unwrap_or_clone);
            let record = claims::record(&object, Some(&old), others, &format!("{:06}", self.clock));
            meta::set_annotation(&mut object, claims::ANNOTATION, &record.unwrap_or_default());
        }
        self.objects.insert((kind.to_owned(), key.to_owned()), Arc::new(object));
    }

    /// Adds a Service whose port 80 leads to these addresses.
    pub fn serve(&mut self, key: &str, protocol: Option<&str>, endpoints: &[SocketAddr]) {
        self.store("Service", key, json!({"spec": {"ports": [{"name": "web", "port": 80, "appProtocol": protocol}]}}));
        for (index, address) in endpoints.iter().enumerate() {
            let slice = json!({"metadata": {"labels": {SERVICE_NAME: meta::split_key(key).1}},
                "ports": [{"name": "web", "port": address.port()}], "endpoints": [{"addresses": [address.ip()]}]});
            self.store("EndpointSlice", &format!("{key}-{index}"), slice);
        }
    }

    fn patch(&mut self, kind: &str, key: &str, patch: &Value) {
        merge(Arc::make_mut(self.objects.get_mut(&(kind.to_owned(), key.to_owned())).unwrap()), patch);
    }

    /// Plays the leader, the API server and the load balancer until nothing changes any more.
    pub fn settle(&mut self) -> Compiled {
        let mut memos = Memos::default();
        // The leader converges within a few rounds. If it needs more, it is stuck in a loop of writes.
        for _ in 0..6 {
            self.clock += 1;
            let compiled = compile(self, self.host_ownership, &self.clock.to_string(), &mut memos);
            let services = self.list("Service", Some(NAMESPACE));
            let slices = self.list("EndpointSlice", Some(NAMESPACE));
            let writes = plan(&compiled, services, &slices, &self.nodes);
            if writes.is_empty() && compiled.statuses.is_empty() {
                return compiled;
            }
            for (object, status) in &compiled.statuses {
                self.patch(meta::kind(object), &meta::key(object), &json!({"status": status}));
            }
            for write in writes {
                match write {
                    Write::Create(resource, mut object) => {
                        if resource.kind == "Service" {
                            assign_addresses(&mut object);
                        }
                        self.store(resource.kind, &format!("{NAMESPACE}/{}", meta::name(&object)), object);
                    }
                    Write::Patch(resource, name, patch) => {
                        self.patch(resource.kind, &format!("{NAMESPACE}/{name}"), &patch)
                    }
                    Write::Delete(resource, name) => self.remove(resource.kind, &format!("{NAMESPACE}/{name}")),
                }
            }
        }
        panic!("the leader still makes changes after the last round")
    }

    /// Returns the Service that exposes the Gateway with this key. The key `ingress` selects the Service of all
    /// Ingresses.
    pub fn frontend(&self, gateway: &str) -> Option<Arc<Value>> {
        let name = if gateway == "ingress" {
            frontend::INGRESS.into()
        } else {
            frontend::name_for(&*self.find("Gateway", gateway)?)
        };
        self.get("Service", NAMESPACE, &name)
    }
}

/// Acts as the API server and the load balancer for a new Service. Assigns both IP families, and the requested address
/// if that is in the pool 198.51.100.0/24.
fn assign_addresses(service: &mut Value) {
    let ip = meta::annotation(service, "corten.dev/load-balancer-ips").unwrap_or("198.51.100.1").to_owned();
    service["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
    if ip.starts_with("198.51.100.") {
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
    }
}

fn merge(object: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => {
            for (name, value) in fields {
                merge(&mut object[name], value);
            }
        }
        None => *object = patch.clone(),
    }
}
