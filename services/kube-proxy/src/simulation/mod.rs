//! Random histories of Services and EndpointSlices. After every change, the compiled rules must handle packets as
//! specified, and the real kernel must accept the batch.

mod kernel;
mod specification;
mod world;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::discriminant;

use apimachinery::config_file::without_nulls;
use client::follow::{Delta, Identity};
use netlink::nftables::{Connection, Contents, Family};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::config::Config;
use crate::network::{FAMILIES, Network, NodeState};
use crate::node::Node;
use crate::rules::{Object, TABLE};
use crate::table::{Changes, Table};
use kernel::Kernel;
use world::{CLUSTER_IPS, Generator, NODE, NODES, PODS, World, local_addresses, range};

/// A world, and the state of a proxy that follows it.
struct History {
    random: Generator,
    world: World,
    cluster: Cluster,
    /// Each family's table, and the objects that its changes add up to.
    tables: [(Table, BTreeSet<Object>); 2],
}

impl History {
    fn new(seed: u64) -> Self {
        let mut random = Generator(StdRng::seed_from_u64(seed));
        let world = World {
            zone: random.pick(&["a", "a", ""]),
            knows_pods: random.chance(85),
            masquerades_all: random.chance(15),
            has_node_ports_everywhere: random.chance(30),
            ..World::default()
        };
        let ranges =
            |is_set: bool, network| [false, true].map(|v6| range(v6, network))[..2 * usize::from(is_set)].to_vec();
        let config = Config {
            cluster_cidrs: ranges(world.knows_pods, PODS),
            masquerades_all: world.masquerades_all,
            node_port_ranges: ranges(world.has_node_ports_everywhere, NODES),
            ..Config::default()
        };
        let node_state = NodeState {
            node: Node { addresses: local_addresses().into(), zone: world.zone.to_owned(), ..Node::default() },
            service_cidrs: ranges(true, CLUSTER_IPS),
            configured_service_cidrs: ranges(true, CLUSTER_IPS),
            local_addresses: local_addresses().into(),
        };
        let tables = FAMILIES.map(|(family, _)| {
            let mut table = Table::new(Network::new(family, &config, &node_state));
            let objects = table.full_sync().added;
            (table, objects)
        });
        History { random, world, cluster: Cluster::new(NODE), tables }
    }

    /// Changes a few objects, and returns the changes of each table.
    fn step(&mut self) -> [Changes; 2] {
        for _ in 0..=self.random.below(5) {
            let is_deleted = self.random.chance(12);
            if self.random.chance(30) {
                self.cluster.on_service(event(&mut self.world.services, self.random.service(), is_deleted));
            } else {
                self.cluster.on_slice(event(&mut self.world.slices, self.random.slice(), is_deleted));
            }
        }
        self.sync()
    }

    fn sync(&mut self) -> [Changes; 2] {
        let changed = self.cluster.take_changed();
        self.tables.each_mut().map(|(table, objects)| {
            let replacements = table.update(&self.cluster, &changed);
            let changes = table.changes(&replacements);
            changes.removed.iter().for_each(|object| assert!(objects.remove(object), "absent: {object:?}"));
            changes.added.iter().for_each(|object| assert!(objects.insert(object.clone()), "present: {object:?}"));
            changes
        })
    }

    /// Computes a table as a proxy that has just started would.
    fn restarted(&self, index: usize) -> Changes {
        let mut table = Table::new(self.tables[index].0.network.clone());
        table.update(&self.cluster, &self.cluster.names().cloned().collect());
        table.full_sync()
    }
}

fn event<T: DeserializeOwned>(objects: &mut BTreeMap<String, Value>, object: Value, is_deleted: bool) -> Delta<T> {
    let name = object["metadata"]["name"].as_str().unwrap().to_owned();
    if is_deleted {
        objects.remove(&name);
        return Delta::Deleted(Identity { namespace: "n".into(), name: name.into(), ..Identity::default() });
    }
    objects.insert(name, object.clone());
    Delta::Applied(serde_json::from_value(without_nulls(object)).unwrap())
}

#[test]
fn packets_fare_as_the_specification_says_after_every_change() {
    check_packets(20);
}

#[test]
#[ignore = "too slow for cargo verify; cargo long-runs runs it"]
fn soak_packets() {
    check_packets(1000);
}

fn check_packets(seeds: u64) {
    let mut seen = HashSet::new();
    let mut spread = 0;
    let mut widest = 0;
    let nothing = BTreeSet::new();
    for seed in 0..seeds {
        let mut history = History::new(seed);
        for step in 0..30 {
            history.step();
            for (index, (_, objects)) in history.tables.iter().enumerate() {
                assert_eq!(*objects, history.restarted(index).added, "seed {seed}, step {step}");
            }
            let tables = history.tables.each_ref();
            let mut kernels =
                tables.map(|(table, objects)| Kernel::new(if table.is_needed() { objects } else { &nothing }));
            for _ in 0..40 {
                let packet = history.random.packet();
                let kernel = &mut kernels[usize::from(packet.source.is_ipv6())];
                let found = kernel.outcomes(packet);
                let (expected, is_sticky) = specification::outcomes(&history.world, packet);
                let case = || format!("seed {seed}, step {step}: {packet:?} in {:?}", history.world);
                assert_eq!(found.keys().copied().collect::<BTreeSet<_>>(), expected, "{}", case());
                assert!(found.values().all(|p| (p * found.len() as f64 - 1.0).abs() < 1e-9), "{found:?}: {}", case());
                let first = kernel.send(packet, history.random.below(3).into());
                let next: BTreeSet<_> = kernel.outcomes(packet).into_keys().collect();
                assert_eq!(next, if is_sticky { BTreeSet::from([first]) } else { expected }, "{}", case());
                kernel.remembered.clear();
                seen.insert(discriminant(&first));
                spread += usize::from(is_sticky && found.len() > 1);
                widest = widest.max(if is_sticky { 0 } else { found.len() });
            }
        }
    }
    assert!(seen.len() == 5 && spread > 100 && widest > 4, "the histories are too dull: {seen:?}, {spread}, {widest}");
}

#[test]
#[ignore = "needs root and nft"]
#[expect(clippy::disallowed_methods, reason = "a test may block")]
fn the_kernel_accepts_every_batch() {
    let folder = tempfile::tempdir().unwrap();
    let namespace = folder.path().join("namespace");
    linux::netns::create(&namespace).expect("this test needs root");
    let connection = linux::netns::run_in(&namespace, Connection::new).unwrap().unwrap();
    linux::netns::remove(&namespace).unwrap();
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        for seed in 0..5 {
            let mut history = History::new(seed);
            for step in 0..40 {
                for (index, changes) in history.step().into_iter().enumerate() {
                    let family = FAMILIES[index].0;
                    let batch = if step % 10 == 0 {
                        history.restarted(index).batch_replacing(&contents(&connection, family).await)
                    } else {
                        changes.batch()
                    };
                    connection.commit(batch).await.unwrap_or_else(|error| panic!("seed {seed}, step {step}: {error}"));
                    let expected = names(&history.tables[index].1);
                    assert_eq!(contents(&connection, family).await, expected, "seed {seed}, step {step}");
                }
            }
            connection.commit(history.restarted(0).batch_recreating()).await.unwrap();
        }
    });
}

async fn contents(connection: &Connection, family: Family) -> Contents {
    let mut contents = connection.contents(family, TABLE).await.unwrap();
    contents.chains.sort();
    contents.sets.sort();
    contents
}

fn names(objects: &BTreeSet<Object>) -> Contents {
    let mut contents = Contents::default();
    for object in objects {
        match object {
            Object::Set(set) => contents.sets.push(set.name.clone()),
            Object::Chain(chain) => contents.chains.push(chain.name.clone()),
            Object::Element(..) => {}
        }
    }
    contents
}

#[test]
fn an_endpoint_changes_only_the_elements_of_its_service() {
    let mut history = History::new(0);
    let mut set = |number: u8, hosts: &[u8]| {
        let name = format!("s{number}");
        let metadata = json!({"namespace": "n", "name": name, "labels": {"kubernetes.io/service-name": name}});
        let spec = json!({"clusterIP": format!("10.96.0.{number}"), "ports": [{"port": 80}]});
        let endpoints: Value =
            hosts.iter().map(|host| json!({"addresses": [format!("10.244.{number}.{host}")]})).collect();
        let object = json!({"metadata": metadata, "spec": spec, "ports": [{"port": 8080}], "endpoints": endpoints});
        history.cluster.on_service(event(&mut history.world.services, object.clone(), false));
        history.cluster.on_slice(event(&mut history.world.slices, object, false));
        let [ipv4, ipv6] = history.sync();
        assert!(ipv6.batch().is_empty());
        let set = |object| if let Object::Element(set, ..) = object { set } else { "no element" };
        ipv4.removed.into_iter().chain(ipv4.added).map(set).collect::<Vec<_>>()
    };
    let costly = |set: &&str| ["no element", "verdicts"].contains(set);
    assert!((1..50).all(|number| !set(number, &[1, 2]).iter().any(costly)), "a Service has no chain and no verdict");
    assert_eq!(set(7, &[1, 3]), ["endpoints", "hairpins", "endpoints", "hairpins"]);
    assert_eq!(set(7, &[1, 3, 4, 5]), ["endpoints", "endpoints", "hairpins", "hairpins"]);
    assert_eq!(set(7, &[1, 3, 4, 5, 6]), ["no element", "endpoints", "hairpins", "verdicts"]);
}
