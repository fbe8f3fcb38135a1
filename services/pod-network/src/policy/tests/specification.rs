//! A plain reading of the NetworkPolicy specification on JSON objects, and random policies to try it on.
//!
//! It shares no code with the implementation. The scenario `network_policy` includes this file too.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};

/// Objects as the API has them.
#[derive(Clone, Debug, Default)]
pub struct World {
    pub namespaces: Vec<Value>,
    pub pods: Vec<Value>,
    pub policies: Vec<Value>,
}

#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    pub client: IpAddr,
    pub server: IpAddr,
    /// As the API spells it, or `ICMP`.
    pub protocol: &'a str,
    pub port: u16,
}

pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub fn addresses(pod: &Value) -> impl Iterator<Item = IpAddr> {
    items(&pod["status"]["podIPs"]).iter().filter_map(|entry| entry["ip"].as_str()?.parse().ok())
}

impl World {
    /// A connection needs the consent of both ends, except that a pod cannot block itself.
    pub fn allows(&self, connection: Connection<'_>) -> bool {
        connection.client == connection.server
            || self.consents(connection, connection.client, ("Egress", "egress", "to"), connection.server)
                && self.consents(connection, connection.server, ("Ingress", "ingress", "from"), connection.client)
    }

    pub fn pod_at(&self, address: IpAddr) -> Option<&Value> {
        let is_over = |pod: &Value| pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed";
        let mut pods = self.pods.iter().filter(|pod| pod["spec"]["hostNetwork"] != true && !is_over(pod));
        pods.find(|pod| addresses(pod).any(|own| own == address))
    }

    fn consents(&self, connection: Connection<'_>, own: IpAddr, fields: (&str, &str, &str), other: IpAddr) -> bool {
        let (kind, rules, peers) = fields;
        let Some(pod) = self.pod_at(own) else { return true };
        let namespace = &pod["metadata"]["namespace"];
        let applies = |policy: &&Value| {
            policy["metadata"]["namespace"] == *namespace
                && items(&policy["spec"]["policyTypes"]).contains(&json!(kind))
                && selects(&policy["spec"]["podSelector"], pod)
        };
        let policies: Vec<&Value> = self.policies.iter().filter(applies).collect();
        let allows = |rule: &Value| {
            let peers = items(&rule[peers]);
            let ports = items(&rule["ports"]);
            (peers.is_empty() || peers.iter().any(|peer| self.is_peer(peer, namespace, other)))
                && (ports.is_empty() || ports.iter().any(|port| self.is_port(port, connection)))
        };
        policies.is_empty() || policies.iter().flat_map(|policy| items(&policy["spec"][rules])).any(allows)
    }

    fn is_peer(&self, peer: &Value, own_namespace: &Value, address: IpAddr) -> bool {
        if let Some(block) = peer.get("ipBlock") {
            let network = |cidr: &Value| cidr.as_str().and_then(|text| text.parse::<IpNet>().ok());
            let covers = |cidr: &Value| network(cidr).is_some_and(|network| network.contains(&address));
            return covers(&block["cidr"]) && !items(&block["except"]).iter().any(covers);
        }
        let Some(pod) = self.pod_at(address) else { return false };
        let home = &pod["metadata"]["namespace"];
        let is_in_scope = match peer.get("namespaceSelector") {
            Some(selector) => self.namespaces.iter().any(|n| n["metadata"]["name"] == *home && selects(selector, n)),
            None => home == own_namespace,
        };
        is_in_scope && selects(&peer["podSelector"], pod)
    }

    fn is_port(&self, port: &Value, connection: Connection<'_>) -> bool {
        let has_protocol = |port: &Value| port["protocol"].as_str().unwrap_or("TCP") == connection.protocol;
        let number = u64::from(connection.port);
        let is_declared = |pod: &Value| {
            let sidecars = items(&pod["spec"]["initContainers"]).iter().filter(|c| c["restartPolicy"] == "Always");
            let mut all = items(&pod["spec"]["containers"]).iter().chain(sidecars).flat_map(|c| items(&c["ports"]));
            all.any(|own| own["name"] == port["port"] && has_protocol(own) && own["containerPort"] == number)
        };
        has_protocol(port)
            && match port["port"].as_u64() {
                Some(first) => first <= number && number <= port["endPort"].as_u64().unwrap_or(first),
                None => port["port"].is_null() || self.pod_at(connection.server).is_some_and(is_declared),
            }
    }
}

fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    let meets = |expression: &Value| {
        let value = &labels[expression["key"].as_str().unwrap_or_default()];
        match expression["operator"].as_str() {
            Some("In") => items(&expression["values"]).contains(value),
            Some("NotIn") => !items(&expression["values"]).contains(value),
            Some("Exists") => !value.is_null(),
            _ => value.is_null(),
        }
    };
    selector["matchLabels"].as_object().into_iter().flatten().all(|(key, value)| labels[key] == *value)
        && items(&selector["matchExpressions"]).iter().all(meets)
}

/// Writes valid policies for pods labelled `pod: a|b|c` in namespaces labelled `ns: x|y|z`, with ports around 80.
pub struct Generator<'a> {
    /// Returns a random number below its argument.
    pub below: &'a mut dyn FnMut(usize) -> usize,
    /// Addresses around which blocks are made.
    pub addresses: &'a [IpAddr],
}

impl Generator<'_> {
    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[(self.below)(choices.len())].clone()
    }

    fn some(&mut self, counts: &[usize], one: impl Fn(&mut Self) -> Value) -> Value {
        (0..self.pick(counts)).map(|_| one(self)).collect()
    }

    /// Returns the `spec` of a policy.
    pub fn policy(&mut self) -> Value {
        let rules = |this: &mut Self, peers: &str| {
            this.some(&[0, 1, 1, 2, 3], |this| {
                json!({peers: this.some(&[0, 1, 1, 2, 3], Self::peer), "ports": this.some(&[0, 1, 2, 3], Self::port)})
            })
        };
        json!({
            "podSelector": self.selector("pod", ["a", "b", "c"]),
            "policyTypes": self.pick(&[json!(["Ingress"]), json!(["Egress"]), json!(["Ingress", "Egress"])]),
            "ingress": rules(self, "from"),
            "egress": rules(self, "to"),
        })
    }

    fn selector(&mut self, key: &str, values: [&str; 3]) -> Value {
        let one = self.pick(&values);
        let other = self.pick(&values);
        let listing = json!({"key": key, "operator": self.pick(&["In", "NotIn"]), "values": [one, other]});
        let presence = json!({"key": self.pick(&[key, "extra"]), "operator": self.pick(&["Exists", "DoesNotExist"])});
        self.pick(&[
            json!({}),
            json!({}),
            json!({"matchLabels": {key: one}}),
            json!({"matchExpressions": [listing]}),
            json!({"matchExpressions": [presence]}),
            json!({"matchLabels": {key: other}, "matchExpressions": [presence]}),
        ])
    }

    fn peer(&mut self) -> Value {
        let pods = self.selector("pod", ["a", "b", "c"]);
        let namespaces = self.selector("ns", ["x", "y", "z"]);
        match (self.below)(4) {
            0 => json!({"podSelector": pods}),
            1 => json!({"namespaceSelector": namespaces}),
            2 => json!({"podSelector": pods, "namespaceSelector": namespaces}),
            _ => self.block(),
        }
    }

    fn block(&mut self) -> Value {
        let network = |this: &mut Self, host_bits: &[u8]| {
            let host = IpNet::from(this.pick(this.addresses));
            let length = host.prefix_len().saturating_sub(this.pick(host_bits));
            IpNet::new(host.addr(), length).unwrap_or(host).trunc()
        };
        let cidr = network(self, &[0, 2, 8, 16, 128, 128]);
        let holes = (0..self.pick(&[0, 2, 6])).map(|_| network(self, &[0, 0, 1, 8]));
        let except: Vec<_> = holes.filter(|hole| cidr.contains(hole) && *hole != cidr).map(|h| h.to_string()).collect();
        json!({"ipBlock": {"cidr": cidr.to_string(), "except": except}})
    }

    fn port(&mut self) -> Value {
        let protocol = self.pick(&["TCP", "TCP", "UDP", "UDP", "SCTP"]);
        let number = self.pick(&[53, 79, 80, 81]);
        match (self.below)(6) {
            0 => json!({"protocol": protocol}),
            1 => json!({"protocol": protocol, "port": number, "endPort": number + self.pick(&[0, 1, 27])}),
            2 | 3 => json!({"protocol": protocol, "port": self.pick(&["web", "stream", "dns", "dns-tcp"])}),
            _ => json!({"protocol": protocol, "port": number}),
        }
    }
}
