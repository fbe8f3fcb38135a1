//! Runs the controller that assigns addresses to LoadBalancer Services on a simulated cluster: under faults, and among
//! few and many Services. `simulate` runs a scenario once for each random seed in a range.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use client::resource::SERVICES;
use controller::metrics::reads_on_this_thread;
use controller_testing::{Cluster, Faults, schemas, simulate};
use load_balancer_class::{ASSIGNED_CONDITION, Service};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::pools::steps::STEPS;
use crate::pools::{self, Pool};

/// A time after which the controller is certainly idle. It exceeds the longest backoff and a change of the leader.
const SETTLE_TIME: Duration = Duration::from_secs(90);
const SHARING_KEY: &str = "metallb.io/allow-shared-ip";

/// Starts replicas of the controller with one address pool, which is written `NAME=RANGE,RANGE`.
fn start(cluster: &Cluster, replicas: usize, pool: &str) {
    let pool: Pool = pool.parse().unwrap();
    cluster.start_replicas(replicas, move |client| {
        let pools = [pool.clone()];
        async move { pools::run(&client, Some(&pools)).await }
    });
}

fn load_balancer(name: &str, port: usize) -> Value {
    json!({"metadata": {"namespace": "n", "name": name}, "spec": {"type": "LoadBalancer", "ports": [{"port": port}]}})
}

fn addresses_of(cluster: &Cluster, name: &str) -> Vec<IpAddr> {
    cluster.get::<Service>("n", name).unwrap().addresses()
}

/// The sharing rule for the Services of these tests, which have one port each and differ in nothing else.
fn may_share(first: &Service, second: &Service) -> bool {
    let key = first.metadata.annotation(SHARING_KEY);
    key.is_some() && key == second.metadata.annotation(SHARING_KEY) && first.spec.ports != second.spec.ports
}

/// Fails as soon as two Services have one address that they may not share, or a Service loses a valid address.
fn add_invariants(cluster: &Cluster) {
    // The valid addresses that each Service had at the previous check.
    let mut valid_by_uid: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    cluster.add_invariant(move |objects| {
        let services = objects.list::<Service>();
        for (index, service) in services.iter().enumerate() {
            let ips = service.addresses();
            for other in &services[..index] {
                let is_shared = other.addresses().iter().any(|ip| ips.contains(ip));
                assert!(!is_shared || may_share(service, other), "an address is given out twice:\n{objects}");
            }
            let previous = valid_by_uid.remove(&service.metadata.uid);
            let named = &service.spec.load_balancer_ip;
            // Addresses are valid if the Service is a load balancer, and its `loadBalancerIP` is either empty or equal
            // to the first address.
            let is_valid = |ips: &[IpAddr]| {
                service.is_managed() && ips.first().is_some_and(|ip| named.is_empty() || ip.to_string() == *named)
            };
            if let Some(previous) = previous
                && is_valid(&previous)
            {
                assert_eq!(ips, previous, "{} has lost its address", service.metadata.name);
            }
            if is_valid(&ips) {
                valid_by_uid.insert(service.metadata.uid.clone(), ips);
            }
        }
    });
}

/// Creates, deletes or edits one of eight Services, which compete for the addresses 192.0.2.1 to 192.0.2.4.
fn make_random_change(cluster: &Cluster) {
    let name = format!("s{}", cluster.random(8));
    if cluster.get::<Service>("n", &name).is_none() {
        let mut service = load_balancer(&name, 80 + cluster.random(3));
        if cluster.random(2) == 0 {
            service["metadata"]["annotations"] = json!({SHARING_KEY: "key"});
        }
        cluster.create(SERVICES, service);
        return;
    }
    let patch = match cluster.random(6) {
        0 => json!({"spec": {"loadBalancerIP": format!("192.0.2.{}", 1 + cluster.random(4))}}),
        // The real API server clears the addresses along with the type.
        1 => json!({"spec": {"type": "ClusterIP"}, "status": {"loadBalancer": null}}),
        2 | 3 => json!({"spec": {"type": "LoadBalancer"}}),
        _ => {
            cluster.delete(SERVICES, "n", &name);
            return;
        }
    };
    cluster.patch(SERVICES, "n", &name, &patch);
}

/// Asserts that no Service waits for an address that it could have, and that no Service has a wrong address.
fn assert_converged(cluster: &Cluster) {
    let services = cluster.list::<Service>();
    for service in &services {
        let name = &service.metadata.name;
        assert_eq!(service.is_assigned(), !service.addresses().is_empty(), "{name}");
        if !service.is_managed() {
            assert!(!service.is_assigned(), "{name} is not a load balancer, but has an address");
            continue;
        }
        let named = &service.spec.load_balancer_ip;
        let pool = (1..=4).map(|host| IpAddr::from([192, 0, 2, host]));
        let acceptable: Vec<IpAddr> = pool.filter(|ip| named.is_empty() || ip.to_string() == *named).collect();
        if let Some(ip) = service.addresses().first() {
            assert!(acceptable.contains(ip), "{name} has {ip}");
            continue;
        }
        for ip in acceptable {
            let mut holders = services.iter().filter(|other| other.addresses().contains(&ip));
            assert!(holders.any(|holder| !may_share(service, holder)), "{name} could have {ip}");
        }
    }
}

#[test]
fn no_fault_gives_out_an_address_twice_or_leaves_one_unused() {
    simulate(0..12, async |cluster| {
        add_invariants(cluster);
        start(cluster, 2, "a=192.0.2.1-192.0.2.4");
        // Each of two rounds makes 30 random changes, and then lets the controller converge.
        for _ in 0..2 {
            for _ in 0..30 {
                make_random_change(cluster);
                cluster.sleep_up_to(Duration::from_secs(6)).await;
            }
            cluster.settle(SETTLE_TIME).await;
            assert_converged(cluster);
        }
    });
}

/// Creates the Service `first`, and returns while the controller's write of its address is still on its way.
async fn start_slow_write(cluster: &Cluster) {
    cluster.set_faults(Faults { max_latency: Duration::from_secs(1), ..Faults::NONE });
    cluster.settle(Duration::from_secs(10)).await;
    let requests = cluster.request_count();
    cluster.create(SERVICES, load_balancer("first", 80));
    // Poll until the controller has sent its write.
    while cluster.request_count() == requests {
        tokio::time::sleep(Duration::from_micros(100)).await;
    }
    // The next requests are fast, so they overtake that write.
    cluster.set_faults(Faults::NONE);
}

#[test]
fn a_write_for_an_outdated_version_of_a_service_has_no_effect() {
    simulate(0..10, async |cluster| {
        cluster.set_faults(Faults::NONE);
        add_invariants(cluster);
        start(cluster, 1, "a=192.0.2.1");
        start_slow_write(cluster).await;
        // `first` stops being a load balancer before the write arrives, so the only address must go to `second`.
        let patch = json!({"spec": {"type": "ClusterIP"}, "status": {"loadBalancer": null}});
        cluster.patch(SERVICES, "n", "first", &patch);
        cluster.create(SERVICES, load_balancer("second", 80));
        cluster.settle(SETTLE_TIME).await;
        assert_eq!(addresses_of(cluster, "second"), [IpAddr::from([192, 0, 2, 1])]);
    });
}

#[test]
fn a_new_leader_waits_for_the_last_write_of_its_predecessor() {
    simulate(0..10, async |cluster| {
        cluster.set_faults(Faults::NONE);
        add_invariants(cluster);
        let pools = ["a=192.0.2.1".parse().unwrap()];
        let client = cluster.client();
        // The first leader is stopped while its write is in flight.
        tokio::select! {
            () = pools::run(&client, Some(&pools)) => panic!("the controller has ended"),
            () = start_slow_write(cluster) => {}
        }
        // `second` requests the address explicitly, which gives it priority. It would get the address too if the new
        // leader did not wait for the write that assigns the address to `first`.
        let mut second = load_balancer("second", 80);
        second["spec"]["loadBalancerIP"] = "192.0.2.1".into();
        cluster.create(SERVICES, second);
        start(cluster, 1, "a=192.0.2.1");
        cluster.settle(SETTLE_TIME).await;
        assert_eq!(addresses_of(cluster, "first"), [IpAddr::from([192, 0, 2, 1])]);
    });
}

#[test]
fn the_later_service_moves_when_an_edit_ends_the_sharing() {
    simulate(0..3, async |cluster| {
        start(cluster, 2, "a=192.0.2.1-192.0.2.4");
        for (name, port) in [("b", 80), ("a", 81)] {
            let mut service = load_balancer(name, port);
            service["metadata"]["annotations"] = json!({SHARING_KEY: "key"});
            cluster.create(SERVICES, service);
            cluster.settle(SETTLE_TIME).await;
        }
        let shared = addresses_of(cluster, "b");
        assert_eq!(addresses_of(cluster, "a"), shared);
        // Now both Services use port 81. `b` keeps the address, because it has had the address longer.
        cluster.patch(SERVICES, "n", "b", &json!({"spec": {"ports": [{"port": 81}]}}));
        cluster.wait_until("the later Service has moved", || addresses_of(cluster, "a") != shared).await;
        assert_eq!(addresses_of(cluster, "b"), shared);
        assert_eq!(addresses_of(cluster, "a"), [IpAddr::from([192, 0, 2, 2])]);
    });
}

#[test]
fn a_warning_is_recorded_once() {
    simulate(0..1, async |cluster| {
        cluster.set_faults(Faults::NONE);
        // The pool has no IPv4 address, so the Service gets a warning. An unrelated edit must not repeat the warning.
        start(cluster, 1, "a=2001:db8::1");
        cluster.create(SERVICES, load_balancer("a", 80));
        cluster.settle(SETTLE_TIME).await;
        let requests = cluster.request_count();
        cluster.patch(SERVICES, "n", "a", &json!({"metadata": {"labels": {"edited": "true"}}}));
        cluster.settle(SETTLE_TIME).await;
        let events = cluster.read(|objects| objects.list_json(client::resource::EVENTS));
        assert_eq!(cluster.event_reasons(), ["SyncLoadBalancerFailed"]);
        assert_eq!(events[0]["count"], 1);
        assert_eq!(cluster.request_count(), requests);
    });
}

/// The work of the controller for one change.
#[derive(Debug, PartialEq)]
struct Work {
    cache_reads: u64,
    allocator_steps: u64,
    /// The requests to the API server, without those for Leases and Events.
    requests: usize,
}

async fn measure(cluster: &Cluster, change: impl FnOnce()) -> Work {
    let before =
        Work { cache_reads: reads_on_this_thread(), allocator_steps: STEPS.get(), requests: cluster.request_count() };
    change();
    cluster.settle(Duration::from_secs(10)).await;
    Work {
        cache_reads: reads_on_this_thread() - before.cache_reads,
        allocator_steps: STEPS.get() - before.allocator_steps,
        requests: cluster.request_count() - before.requests,
    }
}

/// Measures several changes among `count` Services. Nine tenths of them have an IPv4 address, and one more IPv4 address
/// is free. The other Services compete for the pool's only IPv6 address.
fn work_among(count: u32) -> Vec<Work> {
    let ip = |number: u32| Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + number);
    let work = Mutex::new(Vec::new());
    simulate(0..1, async |cluster| {
        cluster.set_faults(Faults::NONE);
        // The Services below this number have an IPv4 address. The next Service will get the IPv6 address.
        let assigned = count - count / 10;
        for number in 0..count {
            let mut service = load_balancer(&format!("s{number:04}"), 80);
            if number < assigned {
                let conditions = json!([{"type": ASSIGNED_CONDITION, "status": "True"}]);
                service["metadata"]["annotations"] = json!({SHARING_KEY: format!("key{number}")});
                service["status"] =
                    json!({"conditions": conditions, "loadBalancer": {"ingress": [{"ip": ip(number)}]}});
            } else {
                service["spec"]["ipFamilies"] = json!(["IPv6"]);
            }
            cluster.create(SERVICES, service);
        }
        start(cluster, 1, &format!("a={}-{},2001:db8::1", ip(0), ip(assigned)));
        cluster.settle(Duration::from_secs(20)).await;

        let mut sharing = load_balancer("sharing", 81);
        sharing["metadata"]["annotations"] = json!({SHARING_KEY: "key7"});
        let new_port = json!({"spec": {"ports": [{"port": 82}]}});
        let measured = vec![
            // `new` takes the last free IPv4 address.
            measure(cluster, || drop(cluster.create(SERVICES, load_balancer("new", 80)))).await,
            // `sharing` joins the address of s0007.
            measure(cluster, || drop(cluster.create(SERVICES, sharing))).await,
            // `waiting` finds no free address.
            measure(cluster, || drop(cluster.create(SERVICES, load_balancer("waiting", 80)))).await,
            // The new port does not conflict with that of `sharing`, so nothing moves.
            measure(cluster, || assert!(cluster.patch(SERVICES, "n", "s0007", &new_port))).await,
            // This frees an address for `waiting`.
            measure(cluster, || assert!(cluster.delete(SERVICES, "n", "s0020"))).await,
            // This frees the IPv6 address for the next Service that waits for it.
            measure(cluster, || assert!(cluster.delete(SERVICES, "n", &format!("s{assigned:04}")))).await,
        ];
        assert_eq!(addresses_of(cluster, "new"), [ip(assigned)]);
        assert_eq!(addresses_of(cluster, "sharing"), [ip(7)]);
        assert_eq!(addresses_of(cluster, "waiting"), [ip(20)]);
        assert_eq!(addresses_of(cluster, &format!("s{:04}", assigned + 1)), ["2001:db8::1".parse::<IpAddr>().unwrap()]);
        *work.lock() = measured;
    });
    work.into_inner()
}

#[test]
fn the_work_for_one_service_does_not_grow_with_the_cluster() {
    let among_few = work_among(50);
    // Each change in `work_among` causes one request if a Service gets an address, and none otherwise. Requests
    // for Events, such as the warning about `waiting`, are not counted.
    assert_eq!(Vec::from_iter(among_few.iter().map(|work| work.requests)), [1, 1, 0, 0, 1, 1]);
    assert_eq!(work_among(5000), among_few);
}

#[test]
fn the_fields_of_a_service_exist() {
    schemas::assert_fields_exist::<Service>();
}
