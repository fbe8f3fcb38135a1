//! Node ports: one bitmap for the whole range, changed by compare-and-swap.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::task;
use node_services::MACHINE_PORTS;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::{Context, invalid, node_ports};
use crate::storage::{Preconditions, Storage};
use api_resources::errors::{ApiError, FieldError};
use api_resources::resource::Resource;
use api_resources::strategy::Strategy;
use api_resources::strategy::service::{needs_health_port, needs_node_ports};
use api_resources::strategy::tree::{each_indexed, int_at, items, set, str_at};

/// Storage location of the bitmap. It is not an API resource and is not registered.
static RECORD: LazyLock<Resource> = LazyLock::new(|| Resource {
    namespaced: false,
    verbs: &[],
    storage: "ranges".into(),
    ..Resource::new("", "v1", "servicenodeports", "RangeAllocation", &Strategy::BASE)
});
const NAME: &str = "servicenodeports";
/// Time for which a port allocated by this process is not considered leaked, even if no Service has it.
const IN_FLIGHT: Duration = Duration::from_secs(60);

/// The set of ports taken in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bitmap {
    range: (u16, u16),
    taken: BTreeSet<u16>,
}

impl Bitmap {
    pub fn new(range: (u16, u16)) -> Self {
        Self { range, taken: BTreeSet::new() }
    }

    /// Decodes a RangeAllocation, dropping ports outside `range`.
    pub fn read(range: (u16, u16), record: &Value) -> Self {
        let mut map = Self::new(range);
        let low = str_at(record, &["range"]).split('-').next().and_then(|t| t.parse::<u16>().ok()).unwrap_or(range.0);
        let bytes = STANDARD.decode(str_at(record, &["data"])).unwrap_or_default();
        for (i, byte) in bytes.iter().enumerate() {
            for bit in 0..8 {
                if byte & (1 << bit) != 0 {
                    let port = usize::from(low) + i * 8 + bit;
                    map.taken.extend(u16::try_from(port).ok().filter(|p| (range.0..=range.1).contains(p)));
                }
            }
        }
        map
    }

    /// Encodes into a RangeAllocation.
    pub fn write(&self, record: &mut Value) {
        let mut bytes = vec![0u8; usize::from(self.range.1 - self.range.0) / 8 + 1];
        for port in &self.taken {
            let at = usize::from(port - self.range.0);
            bytes[at / 8] |= 1 << (at % 8);
        }
        set(record, "range", format!("{}-{}", self.range.0, self.range.1));
        set(record, "data", STANDARD.encode(bytes));
    }

    /// Finds a free port from a random offset. The lower band (86 ports by default) is preferred for static ports and
    /// comes last.
    pub fn free(&self, random: u16) -> Option<u16> {
        let size = u32::from(self.range.1 - self.range.0) + 1;
        let band = if size < 32 { 0 } else { (size / 32).clamp(16, 128) };
        let upper = size - band;
        let order = (0..upper).map(|i| band + (u32::from(random) + i) % upper).chain(0..band);
        let is_free = |port: &u16| !self.taken.contains(port) && MACHINE_PORTS.iter().all(|own| own.number != *port);
        order.filter_map(|i| u16::try_from(u32::from(self.range.0) + i).ok()).find(is_free)
    }
}

/// A field of a Service that holds a node port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    /// Index into the Service's `spec.ports`.
    Port(usize),
    HealthCheck,
}

impl Field {
    fn of(self, svc: &Value) -> i64 {
        let number = match self {
            Self::Port(i) => items(svc, &["spec", "ports"]).get(i).and_then(|p| int_at(p, &["nodePort"])),
            Self::HealthCheck => int_at(svc, &["spec", "healthCheckNodePort"]),
        };
        number.unwrap_or(0)
    }

    fn fill(self, svc: &mut Value, port: u16) {
        match self {
            Self::Port(at) => each_indexed(&mut svc["spec"], "ports", |i, p| {
                if i == at {
                    set(p, "nodePort", port);
                }
            }),
            Self::HealthCheck => set(&mut svc["spec"], "healthCheckNodePort", port),
        }
    }

    /// Builds the allocation error. As upstream, it is 422 for a service port but 500 for the health check port.
    fn allocation_error(self, svc: &Value, port: i64, detail: &str) -> ApiError {
        match self {
            Self::Port(i) => {
                invalid(svc, &[FieldError::invalid(format!("spec.ports[{i}].nodePort"), port, detail.to_owned())])
            }
            Self::HealthCheck => {
                ApiError::internal(format!("failed to allocate requested HealthCheck NodePort {port}: {detail}"))
            }
        }
    }
}

/// The node ports that a Service still needs.
#[derive(Debug, Default, PartialEq, Eq)]
struct PortRequests {
    /// Ports that the client chose and the Service does not hold yet.
    chosen: Vec<(Field, u16)>,
    /// Fields that get any free port.
    any: Vec<Field>,
}

impl PortRequests {
    /// A number outside the range is an error.
    fn of(svc: &Value, held: &[u16], (low, high): (u16, u16)) -> Result<Self, ApiError> {
        let listed = if needs_node_ports(svc) { items(svc, &["spec", "ports"]).len() } else { 0 };
        let health = needs_health_port(svc).then_some(Field::HealthCheck);
        let mut requests = Self::default();
        for field in (0..listed).map(Field::Port).chain(health) {
            let number = field.of(svc);
            match u16::try_from(number).ok().filter(|port| (low..=high).contains(port)) {
                _ if number == 0 => requests.any.push(field),
                Some(port) if held.contains(&port) => {}
                Some(port) => requests.chosen.push((field, port)),
                None => {
                    let range = format!("The range of valid ports is {low}-{high}");
                    return Err(field.allocation_error(
                        svc,
                        number,
                        &format!("provided port is not in the valid range. {range}"),
                    ));
                }
            }
        }
        Ok(requests)
    }
}

/// Allocates the node ports that the client requested and fills in missing ones, including the health check port.
pub async fn assign(cx: &Context<'_>, svc: &mut Value, old: Option<&Value>) -> Result<(), ApiError> {
    let requests = PortRequests::of(svc, &old.map(node_ports).unwrap_or_default(), cx.allocators.ports)?;
    if requests != PortRequests::default() {
        let fresh = claim(cx, svc, &requests).await?;
        for (field, port) in requests.any.iter().zip(fresh) {
            field.fill(svc, port);
        }
    }
    Ok(())
}

async fn claim(cx: &Context<'_>, svc: &Value, requests: &PortRequests) -> Result<Vec<u16>, ApiError> {
    let storage = cx.storage;
    let range = cx.allocators.ports;
    // A port that is set in the bitmap but used by no Service was leaked by a failed request.
    let used = in_use(storage).await?;
    let pending = pending(cx);
    let chosen: BTreeSet<u16> = requests.chosen.iter().map(|(_, port)| *port).collect();
    let mut fresh = Vec::new();
    let mut choose = |mut record: Value| {
        let mut map = Bitmap::read(range, &record);
        // Whatever the bitmap says, a Service's port is taken.
        map.taken.extend(&used);
        fresh.clear();
        for (field, port) in &requests.chosen {
            let leaked = !used.contains(port) && !pending.contains(port);
            // TCP and UDP ports of one Service may share a number; the health check port may not.
            let shared = *field == Field::HealthCheck && requests.chosen.iter().any(|(f, p)| f != field && p == port);
            if shared || (map.taken.contains(port) && !leaked) {
                return Err(field.allocation_error(svc, i64::from(*port), "provided port is already allocated"));
            }
        }
        map.taken.extend(&chosen);
        for _ in &requests.any {
            if map.free(0).is_none() {
                map.taken = used.iter().chain(&pending).chain(&chosen).chain(&fresh).copied().collect();
            }
            let port = map
                .free(rand::random())
                .ok_or_else(|| ApiError::internal("failed to allocate a nodePort: range is full"))?;
            map.taken.insert(port);
            fresh.push(port);
        }
        map.write(&mut record);
        Ok(record)
    };
    if cx.dry_run {
        let record = storage.get(&RECORD, "", NAME).await?.map_or_else(|| json!({}), |s| s.object());
        choose(record)?;
    } else {
        ensure(storage, range).await?;
        storage.guaranteed_update(&RECORD, "", NAME, &Preconditions::default(), choose).await?;
        let now = Instant::now();
        cx.allocators.pending.lock().extend(fresh.iter().chain(&chosen).map(|p| (*p, now)));
    }
    Ok(fresh)
}

fn pending(cx: &Context<'_>) -> BTreeSet<u16> {
    let mut pending = cx.allocators.pending.lock();
    pending.retain(|(_, since)| since.elapsed() < IN_FLIGHT);
    pending.iter().map(|(p, _)| *p).collect()
}

async fn ensure(storage: &Storage, range: (u16, u16)) -> Result<(), ApiError> {
    if storage.get(&RECORD, "", NAME).await?.is_some() {
        return Ok(());
    }
    let mut record = json!({"apiVersion": "v1", "kind": "RangeAllocation", "metadata": {"name": NAME}});
    Bitmap::new(range).write(&mut record);
    match storage.create(&RECORD, record).await {
        Err(e) if e.code() != 409 => Err(e),
        _ => Ok(()),
    }
}

/// Releases ports in the background. Returns the background task, if there is one.
pub fn release(cx: &Context<'_>, ports: Vec<u16>) -> Option<JoinHandle<()>> {
    if ports.is_empty() {
        return None;
    }
    cx.allocators.pending.lock().retain(|(p, _)| !ports.contains(p));
    let storage = cx.storage.clone();
    let range = cx.allocators.ports;
    Some(tokio::spawn(task::isolated(async move {
        if let Err(error) = drop_claims(&storage, range, ports).await {
            tracing::warn!(%error, "failed to release node ports; they will be repaired at the next start");
        }
    })))
}

async fn drop_claims(storage: &Storage, range: (u16, u16), mut ports: Vec<u16>) -> Result<(), ApiError> {
    // A write whose response was lost may still have created the Service.
    let used = in_use(storage).await?;
    ports.retain(|p| !used.contains(p));
    let drop = |mut record: Value| {
        let mut map = Bitmap::read(range, &record);
        map.taken.retain(|p| !ports.contains(p));
        map.write(&mut record);
        Ok(record)
    };
    storage.guaranteed_update(&RECORD, "", NAME, &Preconditions::default(), drop).await.map(|_| ())
}

async fn in_use(storage: &Storage) -> Result<BTreeSet<u16>, ApiError> {
    Ok(storage
        .list(storage.require("", "services")?, None)
        .await?
        .0
        .iter()
        .flat_map(|s| node_ports(&s.object()))
        .collect())
}

/// Rebuilds the bitmap from the existing Services.
pub async fn repair(cx: &Context<'_>, services: &[Value]) -> Result<(), ApiError> {
    let range = cx.allocators.ports;
    let used: BTreeSet<u16> =
        services.iter().flat_map(node_ports).filter(|p| (range.0..=range.1).contains(p)).collect();
    ensure(cx.storage, range).await?;
    let set = |mut record: Value| {
        Bitmap { range, taken: used.clone() }.write(&mut record);
        Ok(record)
    };
    cx.storage.guaranteed_update(&RECORD, "", NAME, &Preconditions::default(), set).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_round_trips() {
        let mut map = Bitmap::new((30000, 32767));
        map.taken.extend([30000, 30007, 30008, 32767]);
        let mut record = json!({});
        map.write(&mut record);
        assert_eq!(record["range"], "30000-32767");
        assert_eq!(Bitmap::read((30000, 32767), &record), map);
        assert_eq!(Bitmap::read((30005, 30010), &record).taken, BTreeSet::from([30007, 30008]));
    }

    #[test]
    fn service_requests_only_missing_ports() {
        let balancer = |policy: &str, ports: Value| json!({"spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "ports": ports}});
        let range = (30000, 32767);
        let requests_of = |svc: &Value, held: &[u16]| PortRequests::of(svc, held, range).expect("in range");
        let mut local = balancer("Local", json!([{"port": 80}, {"port": 81, "nodePort": 30001}]));
        let requests = requests_of(&local, &[]);
        assert_eq!(requests.any, [Field::Port(0), Field::HealthCheck]);
        assert_eq!(requests.chosen, [(Field::Port(1), 30001)]);
        for field in requests.any {
            field.fill(&mut local, if field == Field::HealthCheck { 30005 } else { 30004 });
        }
        assert_eq!(node_ports(&local), [30004, 30001, 30005]);
        assert_eq!(
            requests_of(&local, &node_ports(&local)),
            PortRequests::default(),
            "allocated ports are not requested again"
        );
        local["spec"]["allocateLoadBalancerNodePorts"] = json!(false);
        assert_eq!(requests_of(&local, &[]).chosen, [(Field::HealthCheck, 30005)]);
        assert_eq!(requests_of(&balancer("Cluster", json!([])), &[]), PortRequests::default());
        for invalid in [80, 70_000, -1] {
            local["spec"]["healthCheckNodePort"] = json!(invalid);
            let error = PortRequests::of(&local, &[], range).expect_err("out of range").to_string();
            assert!(error.contains("The range of valid ports is 30000-32767"), "{error}");
        }
    }

    #[test]
    fn allocates_until_ports_are_exhausted() {
        let mut map = Bitmap::new((30000, 30099));
        for i in 0..100 {
            let port = map.free(7).expect("one is left");
            assert!(map.taken.insert(port), "{port} twice");
            assert_eq!(port < 30016, i >= 84, "the lower band last");
        }
        assert_eq!(map.free(7), None);
    }
}
