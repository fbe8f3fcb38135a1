//! The order in which machines are upgraded, and the steps that would stop the store. Pure.

use anyhow::bail;
use machine_api::v1::UpgradeStatusResponse;

/// The user's consent to a time without the Kubernetes API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    Refused,
    /// Only where it is evident, because the named machine is the whole control plane.
    OfOnlyMember,
    Accepted,
}

/// Returns a key that sorts control planes first, so that no worker is newer than they are, and their leader last among
/// them, so that leadership moves once.
pub(super) fn rank(machine: &UpgradeStatusResponse) -> (bool, bool) {
    (!machine.is_control_plane, machine.quorum.as_ref().is_some_and(|quorum| quorum.is_leader))
}

/// Fails if the store would have no quorum while this machine reboots.
pub(super) fn check_quorum(machine: &UpgradeStatusResponse, outage: Outage) -> anyhow::Result<()> {
    let Some(quorum) = &machine.quorum else { return Ok(()) };
    let (voters, name) = (quorum.voters as usize, &machine.hostname);
    let remaining = voters.saturating_sub(1 + quorum.down.len());
    if remaining > voters / 2 || outage == Outage::Accepted || (outage == Outage::OfOnlyMember && voters == 1) {
        return Ok(());
    }
    let cause = match quorum.down.join(", ") {
        down if down.is_empty() => format!("it has too few voters ({voters})"),
        down => format!("other members are down ({down})"),
    };
    bail!("the store would lose its quorum while {name} reboots, because {cause}; to go on, pass --allow-outage")
}

#[cfg(test)]
mod tests {
    use machine_api::v1::Quorum;

    use super::*;

    fn voter(voters: u32, down: usize, is_leader: bool) -> UpgradeStatusResponse {
        let quorum = Some(Quorum { voters, down: vec!["x".to_owned(); down], is_leader });
        UpgradeStatusResponse { is_control_plane: true, quorum, ..UpgradeStatusResponse::default() }
    }

    #[test]
    fn followers_come_before_the_leader_and_workers_last() {
        assert!(
            [voter(3, 0, false), voter(3, 0, true), UpgradeStatusResponse::default()]
                .is_sorted_by(|a, b| rank(a) < rank(b))
        );
    }

    #[test]
    fn a_step_needs_a_quorum_without_its_machine() {
        for (voters, down, outage, is_allowed) in [
            (1, 0, Outage::Refused, false),
            (1, 0, Outage::OfOnlyMember, true),
            (2, 0, Outage::OfOnlyMember, false),
            (2, 0, Outage::Accepted, true),
            (3, 0, Outage::Refused, true),
            (3, 1, Outage::OfOnlyMember, false),
            (4, 1, Outage::Refused, false),
            (5, 1, Outage::Refused, true),
            (5, 2, Outage::Refused, false),
        ] {
            assert_eq!(check_quorum(&voter(voters, down, false), outage).is_ok(), is_allowed, "{voters} {down}");
        }
        assert!(check_quorum(&UpgradeStatusResponse::default(), Outage::Refused).is_ok());
    }
}
