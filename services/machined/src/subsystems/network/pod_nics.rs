//! Hides the NICs that `device-manager` has moved into pods from the machine's own network.
//!
//! When such a NIC comes back, `device-manager` restores its name, MAC address and MTU, and only then deletes the NIC's
//! record. Setting the link up any earlier could make the restoration fail, and would ask DHCP for a lease with the
//! pod's MAC address.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::snapshot::Snapshot;
use crate::machine::Paths;

/// The file in which `device-manager` keeps a record for each NIC that it has moved into a pod.
const RECORDS: &str = "/run/corten/devices/cards/cards.json";

#[derive(Deserialize)]
struct Record {
    /// The NIC's bus address, such as `0000:03:00.0`.
    device: String,
}

/// Takes the NICs that are on their way to or from a pod out of the snapshot. Returns true if it has removed any.
pub(super) fn hide(snapshot: &mut Snapshot, paths: &Paths) -> bool {
    let Ok(json) = std::fs::read(paths.at(RECORDS)) else { return false };
    // Ignore the records if `device-manager` is disabled. Nothing would ever delete them, so the NICs would stay hidden
    // forever.
    if crate::host::devices::is_switched_off(paths) {
        return false;
    }
    let records: BTreeMap<String, Record> = serde_json::from_slice(&json).unwrap_or_default();
    let count = snapshot.links.len();
    let is_in_pod =
        |index| snapshot.nics.get(index).is_some_and(|nic| records.values().any(|r| r.device == nic.bus_path));
    let kept = snapshot.links.iter().filter(|link| !is_in_pod(&link.index)).cloned().collect();
    snapshot.links = kept;
    snapshot.links.len() < count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::files::{self, Entry};
    use crate::machine::Machine;
    use crate::subsystems::network::fixtures::machine;

    #[test]
    fn a_nic_is_hidden_as_long_as_its_record_lasts() {
        let root = tempfile::tempdir().unwrap();
        let paths = Machine::new(root.path().to_owned()).paths;
        // The machine has eth0 and eth1, and the first row has a record for eth0. `expected` is the first link that
        // remains in the snapshot. The arguments file shows that `device-manager` is enabled.
        for (records, expected) in [(r#"{"unit": {"device": "0000:03:00.0", "serial": 1}}"#, "eth1"), ("{}", "eth0")] {
            let entries = [Entry::public(RECORDS, records), Entry::public("/run/corten/args/device-manager", "")];
            files::write_all(&paths, &entries).unwrap();
            let mut snapshot = machine(2);
            assert_eq!(hide(&mut snapshot, &paths), expected == "eth1");
            assert_eq!(snapshot.links[0].name, expected);
        }
    }
}
