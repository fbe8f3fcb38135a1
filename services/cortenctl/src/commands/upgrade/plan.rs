//! Decides in which order machines are upgraded, and whether rebooting one would cost the store (Corten's etcd) its
//! quorum. This module does no I/O.

use anyhow::bail;
use machine_api::v1::UpgradeStatusResponse;

/// Whether the user accepts that the Kubernetes API is down while a control plane reboots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    Refused,
    /// Accepted only if the machine is the only control plane, in which case an outage is unavoidable.
    AcceptedIfOnlyMember,
    Accepted,
}

/// The stages of a run, in order. With this order, no worker is ever newer than a control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    DowngradedWorkers,
    ControlPlanes,
    UpgradedWorkers,
}

/// Sorts machines by stage. Among the control planes, the store's leader comes last, so that leadership moves only
/// once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) stage: Stage,
    pub(super) is_leader: bool,
}

/// Ranks a machine that goes to the version `next`.
pub(super) fn rank(machine: &UpgradeStatusResponse, next: Option<&str>) -> Rank {
    let stage = if machine.is_control_plane {
        Stage::ControlPlanes
    } else if is_downgrade(machine, next) {
        Stage::DowngradedWorkers
    } else {
        Stage::UpgradedWorkers
    };
    Rank { stage, is_leader: machine.quorum.as_ref().is_some_and(|quorum| quorum.is_leader) }
}

/// Returns true if `next` is a lower version than the machine runs.
pub(super) fn is_downgrade(machine: &UpgradeStatusResponse, next: Option<&str>) -> bool {
    let parse = |version| semver::Version::parse(version).ok();
    let Some(next) = next.and_then(parse) else { return false };
    let Some(now) = parse(&machine.version) else { return false };
    // Unlike `<`, `cmp_precedence` ignores the build metadata, which is a commit hash and has no order.
    next.cmp_precedence(&now).is_lt()
}

/// Fails if the store would have no quorum while this machine reboots.
pub(super) fn check_quorum(machine: &UpgradeStatusResponse, outage: Outage) -> anyhow::Result<()> {
    let Some(quorum) = &machine.quorum else { return Ok(()) };
    let voters = quorum.voters as usize;
    let name = &machine.hostname;
    // The voters that stay up are all except this machine and the members that are down already.
    let remaining = voters.saturating_sub(1 + quorum.down.len());
    let keeps_quorum = remaining > voters / 2;
    let is_outage_accepted = outage == Outage::Accepted || (outage == Outage::AcceptedIfOnlyMember && voters == 1);
    if keeps_quorum || is_outage_accepted {
        return Ok(());
    }
    let cause = match quorum.down.join(", ") {
        down if down.is_empty() => format!("it has too few voters ({voters})"),
        down => format!("other members are down ({down})"),
    };
    bail!("the store would lose its quorum while {name} reboots, because {cause}; to continue, pass --allow-outage")
}

#[cfg(test)]
mod tests {
    use machine_api::v1::Quorum;

    use super::*;

    /// Returns the status of a follower in a store with `voters` voting members, of which `down` are down.
    fn voter(voters: u32, down: usize) -> UpgradeStatusResponse {
        let quorum = Some(Quorum { voters, down: vec!["x".to_owned(); down], is_leader: false });
        UpgradeStatusResponse { is_control_plane: true, quorum, ..UpgradeStatusResponse::default() }
    }

    #[test]
    fn followers_come_before_the_leader_and_no_worker_is_ever_newer() {
        let worker = UpgradeStatusResponse { version: "0.9.0+b".to_owned(), ..UpgradeStatusResponse::default() };
        let follower = voter(3, 0);
        let mut leader = voter(3, 0);
        leader.quorum.as_mut().unwrap().is_leader = true;
        // Each row has the target version and the expected order. The last two rows downgrade the worker.
        for (next, order) in [
            ("0.10.0", [&follower, &leader, &worker]),
            ("0.9.0", [&follower, &leader, &worker]),
            ("0.9.0+a", [&follower, &leader, &worker]),
            ("0.9.0-rc.1", [&worker, &follower, &leader]),
            ("0.8.1", [&worker, &follower, &leader]),
        ] {
            assert!(order.is_sorted_by(|a, b| rank(a, Some(next)) < rank(b, Some(next))), "{next}");
        }
    }

    #[test]
    fn a_reboot_needs_a_quorum_of_the_other_voters_or_an_accepted_outage() {
        // The other voters that are up must be more than half of all `voters`. `down` is the number that are down.
        for (voters, down, outage, is_allowed) in [
            (1, 0, Outage::Refused, false),
            (1, 0, Outage::AcceptedIfOnlyMember, true),
            (2, 0, Outage::AcceptedIfOnlyMember, false),
            (2, 0, Outage::Accepted, true),
            (3, 0, Outage::Refused, true),
            (3, 1, Outage::AcceptedIfOnlyMember, false),
            (4, 1, Outage::Refused, false),
            (5, 1, Outage::Refused, true),
            (5, 2, Outage::Refused, false),
        ] {
            assert_eq!(check_quorum(&voter(voters, down), outage).is_ok(), is_allowed, "{voters} {down}");
        }
        // A worker is no member of the store, so it may always reboot.
        assert!(check_quorum(&UpgradeStatusResponse::default(), Outage::Refused).is_ok());
    }
}
