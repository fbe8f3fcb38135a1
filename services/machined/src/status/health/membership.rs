//! The health check `membership`, which looks at the members of the store (Corten's etcd). A problem of this machine's
//! member is a failure, and a problem of another member is a warning.

use machine_api::v1::StoreMember;
use machine_config::Role;

use super::{Status, Verdict, worst};
use crate::config::Running;
use crate::machine::Machine;
use crate::subsystems::membership::{self, plan::Cluster, quorum};

pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    if running.config.role == Role::Worker {
        return None;
    }
    Some(match membership::cluster(machine, running).await {
        Ok(cluster) => evaluate(&cluster, &membership::peers::url(running.node.ip)),
        Err(status) => (Status::Failed, status.message().to_owned()),
    })
}

/// `url` is the peer URL that this machine should have.
fn evaluate(cluster: &Cluster, url: &str) -> Verdict {
    let name =
        |member: &StoreMember| if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() };
    let voters = quorum::voters(&cluster.members).count();
    let mut problems = Vec::new();
    if !cluster.has_quorum {
        let all = quorum::voters(&cluster.members).map(name).collect::<Vec<_>>().join(", ");
        problems
            .push((Status::Failed, format!("no quorum: {} of {all} must run and reach each other", voters / 2 + 1)));
    }
    for member in &cluster.members {
        let is_own = member.id == cluster.own;
        let status = if is_own { Status::Failed } else { Status::Warning };
        if is_own && member.peer_urls != [url] {
            let old = member.peer_urls.join(",");
            let reason =
                format!("the other members still use this member's old address {old}, and updating it needs a quorum");
            problems.push((status, reason));
        } else if member.learner {
            problems.push((status, format!("{} is a learner and does not vote yet", name(member))));
        } else if cluster.has_quorum && !member.healthy {
            problems.push((status, format!("{} is down or unreachable", name(member))));
        }
    }
    // An even number of voters needs a larger quorum than the odd number below it, and tolerates no more failures.
    if voters.is_multiple_of(2) {
        let one_fewer = voters.saturating_sub(1);
        let reason = format!("{voters} voters survive no more failures than {one_fewer} would: use an odd number");
        problems.push((Status::Warning, reason));
    }
    worst(problems, format!("{voters} of {voters} voters are healthy"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_weakness_is_named() {
        // `kinds` has one letter per member: `v` is a healthy voter, `d` a voter that is down, and `l` a learner. The
        // members are named m0, m1 and so on, and m0 is this machine. All have the peer URL `u`, and
        // `url` is the peer URL that m0 should have.
        for (kinds, has_quorum, url, status, reason) in [
            ("vvv", true, "u", Status::Ok, "3 of 3 voters are healthy"),
            ("vvd", true, "u", Status::Warning, "m2 is down or unreachable"),
            ("dvv", true, "u", Status::Failed, "m0 is down or unreachable"),
            ("vl", true, "u", Status::Warning, "m1 is a learner"),
            ("vv", true, "u", Status::Warning, "2 voters survive no more failures than 1"),
            ("ddd", false, "u", Status::Failed, "no quorum: 2 of m0, m1, m2 must run"),
            ("dd", false, "new", Status::Failed, "this member's old address u"),
        ] {
            let member = |(id, kind): (u64, char)| StoreMember {
                id,
                name: format!("m{id}"),
                peer_urls: vec!["u".into()],
                learner: kind == 'l',
                healthy: kind != 'd',
                ..StoreMember::default()
            };
            let members = (0..).zip(kinds.chars()).map(member).collect();
            let verdict = evaluate(&Cluster { own: 0, has_quorum, members }, url);
            assert!(verdict.0 == status && verdict.1.contains(reason), "{kinds}: {verdict:?}");
        }
    }
}
