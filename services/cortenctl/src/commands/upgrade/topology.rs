//! The roles and zones of machines, as the control plane knows them from their Nodes. An upgrade needs the zones to
//! keep each batch of workers within one zone, and the roles to tell whether an unreachable machine is a worker that
//! may be skipped.

use anyhow::bail;
use machine_api::v1::ClusterMachine;

use crate::{Global, connect, context, names, output, progress};

/// The cluster's machines, or `None` if the control plane has not listed them.
#[derive(Default)]
pub(super) struct Topology(Option<Vec<ClusterMachine>>);

impl Topology {
    /// Lists the machines. A failure is only a warning, because the run may turn out not to need the list.
    pub(super) async fn fetch(global: &Global) -> Self {
        let listed = async {
            let context = context::load(global)?;
            let endpoints = if global.endpoints.is_empty() { &context.endpoints } else { &global.endpoints };
            anyhow::ensure!(!endpoints.is_empty(), "name a control plane with -e");
            anyhow::Ok(names::discover(endpoints, &connect::credentials(&context)?).await?.machines?)
        };
        match listed.await {
            Ok(machines) => Self(Some(machines)),
            Err(error) => {
                progress::warn(&format!("cannot list the cluster's machines: {}", output::one_line(&error)));
                Self(None)
            }
        }
    }

    /// Returns true if the unreachable machine at `address` is known to be a worker. All Nodes that match must be
    /// workers, since a stale Node may have the address of a control plane.
    pub(super) fn is_worker(&self, address: &str, server_name: Option<&str>) -> bool {
        // An address whose port is not the machine API's (50000) is the end of a tunnel. Its host says nothing about
        // the machine behind the tunnel.
        let address_host = match machine_client::split(address) {
            Ok((host, _)) if !connect::is_forwarded(address) => host,
            _ => address.to_owned(),
        };
        let host = server_name.unwrap_or(&address_host);
        let Some(machines) = &self.0 else { return false };
        let found: Vec<_> = machines.iter().filter(|machine| machine.name == host || machine.address == host).collect();
        !found.is_empty() && found.iter().all(|machine| machine.is_worker)
    }

    /// Returns the zone of a worker's Node, or an empty string if the Node has no zone label.
    pub(super) fn zone(&self, name: &str) -> anyhow::Result<&str> {
        let reason = match &self.0 {
            Some(machines) => match machines.iter().find(|machine| machine.name == name) {
                Some(machine) if machine.is_worker => return Ok(&machine.zone),
                // A control plane of an older version reports neither roles nor zones.
                Some(_) => "the control plane does not list it as a worker, and may need its upgrade first",
                None => "it has no Node with an address",
            },
            None => "the cluster's machines cannot be listed",
        };
        bail!(
            "a batch must stay in one zone, but the zone of {name} is unknown: {reason}; nothing was changed \
             (--max-unavailable 1 needs no zones)"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster in which the Node of a former worker, "stale", has the same address as the control plane.
    fn topology() -> Topology {
        let machine = |(name, last_octet, zone): (&str, u8, &str)| ClusterMachine {
            name: name.to_owned(),
            address: format!("10.0.0.{last_octet}"),
            answering: false,
            is_worker: name != "control",
            zone: zone.to_owned(),
        };
        Topology(Some([("stale", 1, ""), ("control", 1, ""), ("worker", 2, "a")].map(machine).into()))
    }

    #[test]
    fn a_listed_worker_is_known_by_address_or_name() {
        // Columns: the address, the TLS server name, and whether the machine is known to be a worker.
        for (address, server_name, expected) in [
            ("10.0.0.2", None, true),
            ("10.0.0.2:50000", None, true),
            ("worker", None, true),
            ("127.0.0.1:7", Some("worker"), true),
            // Port 7 is not the machine API's port, so this is a tunnel to an unknown machine.
            ("10.0.0.2:7", None, false),
            // The control plane has this address too.
            ("10.0.0.1", None, false),
            // No Node has this address.
            ("10.0.0.3", None, false),
        ] {
            assert_eq!(topology().is_worker(address, server_name), expected, "{address}");
        }
    }

    #[test]
    fn an_unknown_zone_is_an_error_but_a_missing_label_is_an_empty_zone() {
        assert_eq!([topology().zone("worker").unwrap(), topology().zone("stale").unwrap()], ["a", ""]);
        for (topology, name, reason) in [
            (topology(), "absent", "has no Node"),
            (topology(), "control", "does not list it as a worker"),
            (Topology::default(), "worker", "cannot be listed"),
        ] {
            assert!(topology.zone(name).unwrap_err().to_string().contains(reason), "{name}");
        }
    }
}
