//! Checks `machine.network.interfaces` of a proposed configuration against the machine's NICs, so that a misspelt name
//! does not leave the machine unreachable.

use machine_config::network::Interface;

use super::plan::{Plan, plan};
use super::problem::Problem;
use super::record::Record;
use super::snapshot::Snapshot;
use super::{Error, list};
use crate::machine::Machine;

/// Returns a note for each link that `interfaces` name but the machine lacks.
///
/// # Errors
/// Fails if no NIC would get an address. This check is skipped if `brings_drivers` is set, which means that the
/// configuration adds drivers, and further NICs may appear.
pub(crate) async fn review(
    machine: &Machine,
    interfaces: &[Interface],
    brings_drivers: bool,
) -> Result<Vec<String>, Error> {
    if interfaces.is_empty() {
        return Ok(Vec::new());
    }
    let snapshot = Snapshot::read(&netlink::Handle::new()?, &machine.paths).await?;
    let plan = plan(interfaces, &snapshot, &Record::load(&machine.paths));
    if !brings_drivers {
        check(interfaces, &plan, &snapshot)?;
    }
    Ok(plan.problems.iter().map(|problem| format!("warning: machine.network.interfaces: {problem}")).collect())
}

/// Fails if none of the configured NICs exists, or if no usable link would get an address.
fn check(interfaces: &[Interface], plan: &Plan, snapshot: &Snapshot) -> Result<(), Error> {
    // A bond or a bridge does not count as a NIC, even if it exists already.
    let mut nics = plan.wanted.iter().filter(|link| link.create.is_none() && link.name != "lo");
    if nics.all(|link| snapshot.named(&link.name).is_none()) {
        return Err(Error::Unreachable(list(&plan.problems)));
    }
    let present = plan.wanted.iter().filter(|link| !plan.problems.contains(&Problem::NoLink(link.name.clone())));
    // The VLANs are taken from the configuration, because the plan lacks those on links that are yet to be created.
    let vlans = interfaces.iter().flat_map(|interface| &interface.vlans).map(|vlan| &vlan.settings);
    let mut settings = present.map(|link| &link.settings).chain(vlans);
    let has_address = settings.any(|link| link.dhcp.ipv4 || link.dhcp.ipv6 || link.slaac || !link.addresses.is_empty());
    if has_address { Ok(()) } else { Err(Error::NoAddress) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subsystems::network::fixtures::{desired, machine};

    #[test]
    fn some_nic_must_get_an_address() {
        let mut snapshot = machine(2);
        snapshot.links.push(netlink::Link { index: 9, name: "br0".into(), ..netlink::Link::default() });
        // The machine has two NICs and the bridge `br0`. `eht0`, `eht1` and `ibg` are deliberate typos.
        for (interfaces, is_ok) in [
            ("{interface: eth0, dhcp: true}, {interface: eht1, dhcp: true}", true),
            ("{interface: br1, bridge: {interfaces: [eth0]}, vlans: [{vlanId: 7, dhcp: true}]}", true),
            ("{interface: eht0, dhcp: true}", false),
            ("{deviceSelector: {driver: ibg}, dhcp: true}", false),
            ("{interface: br0, bridge: {interfaces: [eht0]}, dhcp: true}", false),
            ("{interface: eth0, mtu: 9000}, {interface: eht1, dhcp: true}", false),
        ] {
            let wanted = desired(interfaces).network.interfaces;
            let plan = plan(&wanted, &snapshot, &Record::default());
            assert_eq!(check(&wanted, &plan, &snapshot).is_ok(), is_ok, "{interfaces}");
        }
    }
}
