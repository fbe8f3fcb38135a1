//! Bookkeeping of advertised and allocated devices. Pure: the caller makes the plugin calls.
//! Times are seconds since the kubelet's start.

use std::collections::{BTreeMap, BTreeSet};

use cri_api::device_plugin as api;

use super::super::topology::{NumaMask, TopologyHint};
use crate::allocation::error::DeviceError;
use crate::allocation::health::Health;
use crate::pod::Map;

/// Seconds for which a resource keeps its capacity, and pods wait, after its plugin disconnects.
pub const GRACE: i64 = 300;

pub type Ids = BTreeSet<String>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    pub healthy: bool,
    /// NUMA affinity; empty if the plugin reports no topology.
    pub nodes: Vec<i64>,
}

/// A resource and the state of its plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resource {
    pub devices: BTreeMap<String, Device>,
    pub options: api::DevicePluginOptions,
    /// Registration counter, used to ignore updates from a replaced plugin.
    pub registration: u64,
    /// Time since which the plugin is gone. It is back with its next list of devices.
    pub disconnected_at: Option<i64>,
}

/// The devices of one resource that are allocated to a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceAllocation {
    pub uid: String,
    pub container: String,
    pub resource: String,
    /// Device IDs by NUMA node; -1 means unknown.
    pub devices: BTreeMap<i64, Vec<String>>,
    /// The plugin's protobuf-encoded `ContainerAllocateResponse`.
    pub response: Vec<u8>,
}

impl DeviceAllocation {
    pub fn ids(&self) -> Ids {
        self.devices.values().flatten().cloned().collect()
    }
}

/// A container's request for devices of one resource.
#[derive(Clone, Copy, Debug)]
pub struct DeviceRequest<'a> {
    pub uid: &'a str,
    pub container: &'a str,
    pub resource: &'a str,
    pub count: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidates {
    /// Devices taken over from the pod's init containers.
    pub reused: Ids,
    /// Number of additional devices needed.
    pub missing: usize,
    /// Free devices on the hinted NUMA nodes.
    pub aligned: Ids,
    /// Free devices on other nodes.
    pub unaligned: Ids,
    /// Free devices whose node is not known.
    pub no_affinity: Ids,
}

impl Candidates {
    /// Returns the available and must-include IDs for `GetPreferredAllocation`.
    pub fn preferred_allocation_args(&self) -> (Ids, Ids) {
        let enough = self.missing < self.aligned.len();
        let mut must = self.reused.clone();
        let mut from: Ids = self.reused.union(&self.aligned).cloned().collect();
        if !enough {
            must.extend(self.aligned.iter().cloned());
            from.extend(self.unaligned.iter().chain(&self.no_affinity).cloned());
        }
        (from, must)
    }

    /// Picks devices by NUMA alignment, breaking ties by the plugin's preference.
    pub fn pick(&self, preferred: &Ids) -> Ids {
        let (aligned, rest): (Vec<&String>, Vec<&String>) = preferred.iter().partition(|id| self.aligned.contains(*id));
        let enough = self.missing < self.aligned.len();
        let known = |id: &&String| self.unaligned.contains(*id) || self.no_affinity.contains(*id);
        let wanted: Vec<&String> = if enough {
            aligned.into_iter().chain(&self.aligned).collect()
        } else {
            let rest = rest.into_iter().filter(known);
            self.aligned.iter().chain(rest).chain(&self.unaligned).chain(&self.no_affinity).collect()
        };
        let mut picked = self.reused.clone();
        for id in wanted {
            if picked.len() >= self.reused.len() + self.missing {
                break;
            }
            picked.insert(id.clone());
        }
        picked
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    pub resources: BTreeMap<String, Resource>,
    /// In order of allocation.
    pub allocations: Vec<DeviceAllocation>,
}

impl Pool {
    /// Applies a `ListAndWatch` update.
    pub fn list(&mut self, resource: &str, registration: u64, devices: Vec<api::Device>) {
        let Some(known) = self.resources.get_mut(resource).filter(|r| r.registration == registration) else { return };
        known.disconnected_at = None;
        known.devices = devices
            .into_iter()
            .map(|d| {
                let nodes = d.topology.map(|t| t.nodes.iter().map(|n| n.id).collect()).unwrap_or_default();
                (d.id, Device { healthy: d.health == "Healthy", nodes })
            })
            .collect();
    }

    /// Marks all devices of a disconnected plugin unhealthy.
    pub fn mark_disconnected(&mut self, resource: &str, registration: u64, now: i64) {
        let Some(known) = self.resources.get_mut(resource).filter(|r| r.registration == registration) else { return };
        known.devices.values_mut().for_each(|d| d.healthy = false);
        known.disconnected_at.get_or_insert(now);
    }

    pub fn manages(&self, resource: &str) -> bool {
        self.resources.contains_key(resource) || self.allocations.iter().any(|h| h.resource == resource)
    }

    /// Tells whether the plugin of a resource is gone, but not yet for so long that it is given up.
    pub fn awaits(&self, resource: &str, now: i64) -> bool {
        self.resources.get(resource).and_then(|r| r.disconnected_at).is_some_and(|at| now - at < GRACE)
    }

    /// Returns the health of an allocation's devices. One that its plugin no longer lists is unhealthy.
    pub fn health(&self, allocation: &DeviceAllocation) -> BTreeMap<String, Health> {
        let listed = self.resources.get(&allocation.resource).filter(|r| r.disconnected_at.is_none());
        let of = |id: &String| match listed.map(|r| r.devices.get(id)) {
            None => Health::Unknown,
            Some(Some(device)) if device.healthy => Health::Healthy,
            Some(_) => Health::Unhealthy,
        };
        allocation.devices.values().flatten().map(|id| (id.clone(), of(id))).collect()
    }

    /// Returns capacity and allocatable. Both are zero once a disconnected plugin's grace period has expired.
    pub fn amounts(&self, now: i64) -> (Map, Map) {
        let mut capacity = Map::new();
        let mut allocatable = Map::new();
        for (name, resource) in &self.resources {
            let expired = resource.disconnected_at.is_some_and(|at| now - at >= GRACE);
            let all = if expired { 0 } else { resource.devices.len() };
            let healthy = if expired { 0 } else { resource.devices.values().filter(|d| d.healthy).count() };
            capacity.insert(name.clone(), all.to_string());
            allocatable.insert(name.clone(), healthy.to_string());
        }
        (capacity, allocatable)
    }

    pub fn allocation(&self, uid: &str, container: &str, resource: &str) -> Option<&DeviceAllocation> {
        self.allocations.iter().find(|h| h.uid == uid && h.container == container && h.resource == resource)
    }

    pub fn allocations_of<'a>(
        &'a self,
        uid: &'a str,
        container: &'a str,
    ) -> impl Iterator<Item = &'a DeviceAllocation> {
        self.allocations.iter().filter(move |h| h.uid == uid && h.container == container)
    }

    fn in_use(&self, resource: &str) -> Ids {
        self.allocations.iter().filter(|h| h.resource == resource).flat_map(DeviceAllocation::ids).collect()
    }

    /// Releases the devices of pods that are no longer `live`. Returns true if there were any.
    pub fn remove_stale(&mut self, live: &dyn Fn(&str) -> bool) -> bool {
        let before = self.allocations.len();
        self.allocations.retain(|h| live(&h.uid));
        before != self.allocations.len()
    }

    /// Finds candidate devices, or returns `None` if the container already has its allocation.
    pub fn choose(
        &self,
        needed: &DeviceRequest<'_>,
        reusable: &Ids,
        nodes: Option<NumaMask>,
    ) -> Result<Option<Candidates>, DeviceError> {
        let DeviceRequest { uid, container, resource, count } = *needed;
        let has = self.allocation(uid, container, resource).map(DeviceAllocation::ids);
        if let Some(has) = has.as_ref().filter(|has| has.len() != count) {
            let old = has.len();
            return Err(DeviceError::RequestChanged {
                uid: uid.to_owned(),
                container: container.to_owned(),
                resource: resource.to_owned(),
                old,
                new: count,
            });
        }
        let Some(known) = self.resources.get(resource) else {
            return Err(DeviceError::Unregistered { resource: resource.to_owned() });
        };
        let healthy: Ids = known.devices.iter().filter(|(_, d)| d.healthy).map(|(id, _)| id.clone()).collect();
        if healthy.is_empty() {
            return Err(DeviceError::NoneHealthy { resource: resource.to_owned() });
        }
        if let Some(has) = has {
            if !has.is_subset(&healthy) {
                return Err(DeviceError::NoLongerHealthy { resource: resource.to_owned() });
            }
            return Ok(None);
        }
        let reused: Ids = reusable.iter().take(count).cloned().collect();
        let missing = count - reused.len();
        let in_use = self.in_use(resource);
        let free: Ids = healthy.difference(&in_use).cloned().collect();
        if free.len() < missing {
            return Err(DeviceError::NotEnough {
                resource: resource.to_owned(),
                requested: missing,
                available: free.len(),
            });
        }
        let alignment = |id: &String| known.devices.get(id).map_or(Alignment::NoAffinity, |d| alignment(d, nodes));
        let of = |wanted: Alignment| free.iter().filter(|id| alignment(id) == wanted).cloned().collect();
        let aligned = of(Alignment::Aligned);
        let unaligned = of(Alignment::Unaligned);
        let no_affinity = of(Alignment::NoAffinity);
        Ok(Some(Candidates { reused, missing, aligned, unaligned, no_affinity }))
    }

    /// Lists the NUMA masks that can satisfy the request, or `None` if the plugin reports no topology.
    pub fn hints(&self, needed: &DeviceRequest<'_>, reusable: &Ids, all: NumaMask) -> Option<Vec<TopologyHint>> {
        let known = self.resources.get(needed.resource)?;
        if known.devices.values().all(|d| d.nodes.is_empty()) {
            return None;
        }
        let count_in = |ids: &mut dyn Iterator<Item = &String>, set: NumaMask| {
            ids.filter(|id| known.devices.get(*id).is_some_and(|d| is_aligned(d, set))).count()
        };
        // An existing allocation pins the container to its devices' NUMA nodes.
        let has = self.allocation(needed.uid, needed.container, needed.resource).map(DeviceAllocation::ids);
        let in_use = self.in_use(needed.resource);
        let healthy = known.devices.iter().filter(|(_, d)| d.healthy).map(|(id, _)| id);
        let free: Ids = match has {
            Some(has) => has,
            None => healthy.filter(|id| !in_use.contains(*id)).chain(reusable).cloned().collect(),
        };
        let enough = |set: &NumaMask| count_in(&mut known.devices.keys(), *set) >= needed.count;
        let fewest = all.subsets().into_iter().filter(enough).map(NumaMask::count).min().unwrap_or(all.count());
        let possible = all.subsets().into_iter().filter(|set| {
            let reused = count_in(&mut reusable.iter(), *set);
            (reused == reusable.len() || reused >= needed.count) && count_in(&mut free.iter(), *set) >= needed.count
        });
        Some(possible.map(|set| TopologyHint { nodes: Some(set), preferred: set.count() == fewest }).collect())
    }

    pub fn record_allocation(&mut self, needed: &DeviceRequest<'_>, ids: &Ids, response: Vec<u8>) {
        let mut devices: BTreeMap<i64, Vec<String>> = BTreeMap::new();
        for id in ids {
            let found = self.resources.get(needed.resource).and_then(|r| r.devices.get(id));
            let nodes = found.map(|d| d.nodes.clone()).filter(|n| !n.is_empty()).unwrap_or_else(|| vec![-1]);
            for node in nodes {
                devices.entry(node).or_default().push(id.clone());
            }
        }
        self.allocations.push(DeviceAllocation {
            uid: needed.uid.to_owned(),
            container: needed.container.to_owned(),
            resource: needed.resource.to_owned(),
            devices,
            response,
        });
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Alignment {
    Aligned,
    Unaligned,
    NoAffinity,
}

fn alignment(device: &Device, nodes: Option<NumaMask>) -> Alignment {
    match nodes {
        None => Alignment::NoAffinity,
        Some(_) if device.nodes.is_empty() => Alignment::NoAffinity,
        Some(nodes) if is_aligned(device, nodes) => Alignment::Aligned,
        Some(_) => Alignment::Unaligned,
    }
}

fn is_aligned(device: &Device, nodes: NumaMask) -> bool {
    device.nodes.iter().any(|n| usize::try_from(*n).is_ok_and(|n| nodes.has(n)))
}

#[cfg(test)]
#[path = "pool_tests.rs"]
mod tests;
