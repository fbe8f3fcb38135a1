//! Quorum arithmetic for the members of the store (Corten's etcd).

use machine_api::v1::StoreMember;

/// Returns true if the store would still have a quorum after the removal of the member `id`.
pub(super) fn survives_removal_of(members: &[StoreMember], id: u64) -> bool {
    let others = || voters(members).filter(|member| member.id != id);
    2 * others().filter(|member| member.healthy).count() > others().count()
}

/// Lists the members that count towards the quorum.
pub(crate) fn voters(members: &[StoreMember]) -> impl Iterator<Item = &StoreMember> {
    members.iter().filter(|member| !member.learner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_of_the_voters_must_remain() {
        // `kinds` has one letter per member: `v` is a healthy voter, `d` a voter that is down, and `l` a learner. The
        // first member is removed.
        for (kinds, expected) in [
            ("v", false),
            ("vl", false),
            ("lv", true),
            ("vv", true),
            ("vvv", true),
            ("vvd", false),
            ("dvv", true),
            ("vvvd", true),
            ("vvvvd", true),
        ] {
            let member =
                |(id, kind)| StoreMember { id, learner: kind == 'l', healthy: kind != 'd', ..Default::default() };
            let members: Vec<StoreMember> = (0..).zip(kinds.chars()).map(member).collect();
            assert_eq!(survives_removal_of(&members, 0), expected, "{kinds}");
        }
    }
}
