//! The cards that are in pods, and the steps that bring them there and back.
//!
//! Each step can be repeated, and the record outlives all of them. So whatever point a process was killed at, taking
//! the card back is the way to recover.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use device_api::{AddressPool, Device, Network, parse_networks};
use ipnet::IpNet;
use netlink::{Handle, LinkMonitor, LinkProfile};
use nix::errno::Errno;
use tracing::{info, warn};

use super::error::Error;
use super::hook::Request;
use super::namespace::{self, Namespace};
use super::plan::{self, Attachment};
use super::pools::Allocator;
use crate::files;
use crate::ledger::{Allocation, Ledger};
use crate::view::View;

const FILE: &str = "cards.json";
/// The time within which a card's link must come up for its addresses to be announced.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often, and how far apart, they are announced: `MAX_NEIGHBOR_ADVERTISEMENT` and `RETRANS_TIMER` of RFC 4861.
const ANNOUNCEMENTS: (u32, Duration) = (3, Duration::from_secs(1));
/// Family, name and value of the card's sysctls in the pod, which keeps its default route whatever a router advertises.
const SYSCTLS: [(&str, &str, &str); 3] =
    [("ipv4", "arp_notify", "1"), ("ipv6", "ndisc_notify", "1"), ("ipv6", "accept_ra_defrtr", "0")];

/// A request of the hook, with the state that is needed to serve it.
pub struct AttachRequest<'a> {
    pub request: &'a Request,
    pub namespace: &'a Namespace,
    pub allocation: &'a Allocation,
    /// The pools of all classes.
    pub pools: &'a [AddressPool],
    /// The index of the node's block in them.
    pub node: Option<u128>,
}

pub struct Cards {
    /// Contains the records and the pins. A reboot clears both, and resets the cards.
    folder: PathBuf,
    pci_devices: PathBuf,
    /// By the name of the unit.
    records: BTreeMap<String, Attachment>,
}

impl Cards {
    pub fn open(run_dir: &Path, host_root: &Path) -> Self {
        let folder = run_dir.join("cards");
        let records = files::read_json(&folder.join(FILE)).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(%error, "cannot read which NICs are in pods");
            }
            BTreeMap::new()
        });
        Cards { folder, pci_devices: host_root.join("sys/bus/pci/devices"), records }
    }

    /// Lists the units whose cards are still in pods although their allocations have ended.
    pub fn released(&self, ledger: &Ledger) -> Vec<String> {
        let is_allocated = |unit: &str, record: &Attachment| {
            ledger.get(unit).is_some_and(|allocation| allocation.serial == record.serial)
        };
        self.records.iter().filter(|(unit, record)| !is_allocated(unit, record)).map(|(unit, _)| unit.clone()).collect()
    }

    /// Iterates over the cards that have arrived in their pods.
    pub fn in_pods(&self) -> impl Iterator<Item = &Attachment> {
        self.records.values().filter(|record| record.is_ready)
    }

    /// Lists the cards that a sandbox has.
    fn in_namespace(&self, id: u64) -> Vec<Attachment> {
        self.in_pods().filter(|record| record.namespace == id).cloned().collect()
    }

    /// Takes a card back if its allocation has ended.
    pub async fn reclaim(&mut self, unit: &str, view: &View) -> Result<(), Error> {
        if !self.released(&view.ledger).iter().any(|released| released == unit) {
            return Ok(());
        }
        let entry = view.entries.iter().find(|entry| entry.device.name == unit && !entry.is_gone);
        self.detach(unit, entry.map(|entry| &*entry.device)).await
    }

    pub fn is_in_pod(&self, unit: &str) -> bool {
        self.records.get(unit).is_some_and(|record| record.is_ready)
    }

    /// Returns the request that brings a card back into its running pod, if the kernel has made its interface anew on
    /// the machine: after it was plugged in again, or its driver was bound again.
    pub async fn reattach_request(
        &self,
        unit: &str,
        allocation: &Allocation,
    ) -> Result<Option<(Request, Namespace)>, Error> {
        let record = self.records.get(unit).filter(|record| record.is_ready && record.serial == allocation.serial);
        let (Some(record), Some(namespace)) = (record, Namespace::pinned(&self.pin(unit))?) else { return Ok(None) };
        let is_on_host = record.find(&namespace.enter(Handle::new)?.profiles().await?, record.index).is_none()
            && self.interface_of(&allocation.device, &Handle::new()?.profiles().await?).is_some()
            && namespace.has_sandbox()?;
        // The record has the name that the annotation gave it.
        let request = Request { unit: unit.to_owned(), pod: record.pod.clone(), networks: String::new() };
        Ok(is_on_host.then_some((request, namespace)))
    }

    /// Brings a card into a pod. Returns its record, or `None` if it was there already.
    pub async fn attach(&mut self, args: &AttachRequest<'_>) -> Result<Option<Attachment>, Error> {
        let AttachRequest { request, namespace, allocation, .. } = *args;
        if namespace.id == Namespace::own()?.id {
            return Err(Error::HostNetwork);
        }
        let unit = &request.unit;
        let pod = namespace.enter(Handle::new)?;
        let former = self.records.get(unit).filter(|record| record.serial == allocation.serial).cloned();
        if let Some(record) = former.as_ref().filter(|record| record.is_ready) {
            if record.namespace == namespace.id && record.find(&pod.profiles().await?, record.index).is_some() {
                return Ok(None);
            }
            let other = Namespace::pinned(&self.pin(unit))?.filter(|_| record.pod != request.pod);
            if other.map(|other| other.has_sandbox()).transpose()? == Some(true) {
                return Err(Error::InOtherPod(record.pod_name()));
            }
        }
        self.detach(unit, Some(&allocation.device)).await?;
        let machine = Handle::new()?;
        let former = former.filter(|record| record.pod == request.pod);
        let record = self.plan_attachment(args, former.as_ref(), &machine.profiles().await?, &pod.profiles().await?)?;
        self.save(unit, Some(record.clone()))?;
        let moved = async {
            namespace.pin(&self.pin(unit))?;
            machine.move_as(&record.original, namespace.descriptor(), record.index, &record.interface).await?;
            configure(namespace, &pod, &record, &allocation.class.network).await
        };
        if let Err(error) = moved.await {
            if let Err(error) = self.detach(unit, Some(&allocation.device)).await {
                warn!(%error, unit, "cannot move a NIC back to the host");
            }
            return Err(error);
        }
        self.save(unit, Some(Attachment { is_ready: true, ..record.clone() }))?;
        info!(unit, pod = record.pod_name(), interface = record.interface, "moved a NIC into its pod");
        Ok(Some(record))
    }

    /// Makes the record for a card that is on the machine. A new sandbox gets the name and addresses of the `former`.
    fn plan_attachment(
        &self,
        args: &AttachRequest<'_>,
        former: Option<&Attachment>,
        on_machine: &[LinkProfile],
        in_pod: &[LinkProfile],
    ) -> Result<Attachment, Error> {
        let AttachRequest { request, namespace, allocation: Allocation { device, class, serial, .. }, pools, node } =
            *args;
        let original = self.interface_of(device, on_machine).ok_or(Error::NoInterface)?.clone();
        let entries = parse_networks(&request.networks)?;
        let given: Vec<String> = self.in_namespace(namespace.id).into_iter().map(|other| other.interface).collect();
        let (name, preferred) = former.map(|former| (&*former.interface, &*former.addresses)).unzip();
        let used = self.records.values().flat_map(|record| &record.addresses).map(IpNet::addr).collect();
        let mut allocator = Allocator { pools, node, used };
        let addresses = class.network.pools.iter().map(|pool| allocator.allocate(pool, preferred.unwrap_or_default()));
        Ok(Attachment {
            serial: *serial,
            class: class.name.clone(),
            device: device.address.clone(),
            pod: request.pod.clone(),
            namespace: namespace.id,
            interface: plan::name_in_pod(&class.name, &entries, &given, name, in_pod)?,
            index: plan::free_index(original.index, in_pod),
            addresses: addresses.collect::<Result<_, _>>()?,
            original,
            is_ready: false,
        })
    }

    /// Returns a card to the machine as it was, wherever it is now, and frees its addresses.
    async fn detach(&mut self, unit: &str, device: Option<&Device>) -> Result<(), Error> {
        let Some(record) = self.records.get(unit).cloned() else { return Ok(()) };
        self.save(unit, Some(Attachment { is_ready: false, ..record.clone() }))?;
        let machine = Handle::new()?;
        let original = &record.original;
        let mut index = original.index;
        if let Some(namespace) = Namespace::pinned(&self.pin(unit))? {
            let pod = namespace.enter(Handle::new)?;
            let in_pod = pod.profiles().await?;
            if let Some(link) = record.find(&in_pod, record.index) {
                // A VLAN would stay in the pod and go on working.
                for upper in in_pod.iter().filter(|upper| upper.lower == Some(link.index) && upper.hardware.is_empty())
                {
                    pod.delete_link(upper.index).await?;
                }
                let on_machine = machine.profiles().await?;
                index = plan::free_index(index, &on_machine);
                let name = plan::name_on_machine(original, index, &on_machine);
                pod.move_as(link, Namespace::own()?.descriptor(), index, &name).await?;
            }
        }
        namespace::unpin(&self.pin(unit))?;
        let on_machine = machine.profiles().await?;
        match record.find(&on_machine, index) {
            Some(link) => {
                for error in machine.restore(link, original).await {
                    warn!(%error, unit, "cannot restore the original settings of a NIC");
                }
                info!(unit, pod = record.pod_name(), "moved a NIC back to the host");
            }
            None if record.may_return(device, &on_machine) => return Err(Error::NotReturned(record.pod_name())),
            None => info!(unit, pod = record.pod_name(), "a NIC disappeared while it was in a pod"),
        }
        Ok(self.save(unit, None)?)
    }

    fn interface_of<'a>(&self, device: &Device, on_machine: &'a [LinkProfile]) -> Option<&'a LinkProfile> {
        plan::interface_of(device, on_machine, |name| self.pci_devices.join(&device.address).join(name).is_dir())
    }

    fn pin(&self, unit: &str) -> PathBuf {
        self.folder.join(format!("{unit}.{}", namespace::PIN_EXTENSION))
    }

    fn save(&mut self, unit: &str, record: Option<Attachment>) -> io::Result<()> {
        let mut records = self.records.clone();
        records.remove(unit);
        records.extend(record.map(|record| (unit.to_owned(), record)));
        files::write_json(&self.folder.join(FILE), &records)?;
        self.records = records;
        Ok(())
    }
}

async fn configure(namespace: &Namespace, pod: &Handle, record: &Attachment, network: &Network) -> Result<(), Error> {
    if let Some(mtu) = network.mtu {
        pod.set_mtu(record.index, mtu).await?;
    }
    let set = |(family, name, value): (&str, &str, &str)| {
        match linux::sysctl::set(&format!("net.{family}.conf.{}.{name}", record.interface), value) {
            // A kernel without IPv6, or an MTU below its minimum.
            Err(error) if error.is(Errno::ENOENT) => Ok(()),
            result => result,
        }
    };
    namespace.enter(|| SYSCTLS.into_iter().try_for_each(set))?;
    pod.set_up(record.index).await?;
    for address in &record.addresses {
        pod.add_unique_address(record.index, *address).await?;
    }
    for route in plan::routes(network, record.index) {
        pod.replace_route(&route).await?;
    }
    Ok(())
}

/// Sends gratuitous ARP and unsolicited neighbour advertisements, since neighbours may have cached another MAC address.
/// The kernel does so by itself only as the interface goes up, when a real card has no carrier yet. They are
/// repeated, because the other end of a link that has just come up may not listen yet.
pub async fn announce(namespace: Namespace, record: &Attachment) -> Result<(), Error> {
    let (pod, mut changes) = namespace.enter(|| Handle::new().and_then(|pod| Ok((pod, LinkMonitor::new()?))))?;
    let (mut left, interval) = ANNOUNCEMENTS;
    let announced = async {
        while let Some(link) = pod.link_by_name(&record.interface).await? {
            if !link.carrier {
                changes.changed().await;
                continue;
            }
            pod.announce(link.index, record.original.broadcast.clone()).await?;
            left -= 1;
            if left == 0 {
                break;
            }
            tokio::time::sleep(interval).await;
        }
        Ok::<_, netlink::Error>(())
    };
    Ok(tokio::time::timeout(CARRIER_TIMEOUT, announced).await.map_err(io::Error::from)??)
}
