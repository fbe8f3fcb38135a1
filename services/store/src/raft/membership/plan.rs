//! Decides whether a membership change is allowed. Pure; rules and errors are etcd's.

use std::collections::BTreeSet;

use super::MemberNode;
use crate::config::Url;
use crate::error::Rejection;

/// A member with its replication status on the leader.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    pub id: u64,
    pub node: MemberNode,
    /// Set for learners, except new voters that have not caught up.
    pub learner: bool,
    /// Set if the member is the leader or has answered it recently.
    pub active: bool,
    /// Index of the last entry that is replicated to the member.
    pub matched: u64,
}

impl MemberStatus {
    fn started(&self) -> bool {
        !self.node.name.is_empty()
    }
}

fn check_urls(members: &[MemberStatus], own: Option<u64>, urls: &[String]) -> Result<(), Rejection> {
    if urls.is_empty() || urls.iter().any(|url| url.parse::<Url>().is_err()) {
        return Err(Rejection::BadMemberUrls);
    }
    let others = members.iter().filter(|member| Some(member.id) != own);
    let taken: BTreeSet<&String> = others.flat_map(|member| &member.node.peer_urls).collect();
    if urls.iter().any(|url| taken.contains(url)) { Err(Rejection::PeerUrlExists) } else { Ok(()) }
}

fn find(members: &[MemberStatus], id: u64) -> Result<&MemberStatus, Rejection> {
    members.iter().find(|member| member.id == id).ok_or(Rejection::MemberNotFound)
}

fn voters(members: &[MemberStatus]) -> impl Iterator<Item = &MemberStatus> {
    members.iter().filter(|member| !member.learner)
}

/// Checks the addition of a member.
///
/// # Errors
/// The URLs are invalid or in use, there are too many learners, or too few voters have started.
pub fn add(
    members: &[MemberStatus],
    urls: &[String],
    learner: bool,
    max_learners: usize,
    strict: bool,
) -> Result<(), Rejection> {
    check_urls(members, None, urls)?;
    if learner {
        let learners = members.iter().filter(|member| member.learner).count();
        return if learners >= max_learners { Err(Rejection::TooManyLearners) } else { Ok(()) };
    }
    let started = voters(members).filter(|member| member.started()).count();
    let after = voters(members).count() + 1;
    // A single member may always get a second one.
    if strict && started < after / 2 + 1 && !(started == 1 && after == 2) {
        return Err(Rejection::NotEnoughStarted);
    }
    Ok(())
}

/// Checks the removal of a member; `leader` is the member that executes it.
///
/// # Errors
/// The member does not exist, or too few would remain.
pub fn remove(members: &[MemberStatus], leader: u64, id: u64, strict: bool) -> Result<(), Rejection> {
    let member = find(members, id)?;
    if member.learner {
        return Ok(());
    }
    let left: Vec<&MemberStatus> = voters(members).filter(|other| other.id != id).collect();
    if left.is_empty() {
        return Err(Rejection::NotEnoughStarted);
    }
    if !strict {
        return Ok(());
    }
    if left.iter().filter(|other| other.started()).count() < left.len() / 2 + 1 {
        return Err(Rejection::NotEnoughStarted);
    }
    // A member that is down does not contribute to the quorum, so its removal costs nothing.
    let down = id != leader && !member.active;
    let active = voters(members).filter(|other| other.active).count();
    if !down && active - usize::from(member.active) < left.len() / 2 + 1 {
        return Err(Rejection::Unhealthy);
    }
    Ok(())
}

/// Checks new peer URLs of a member.
///
/// # Errors
/// The member does not exist, or the URLs are invalid or in use.
pub fn update(members: &[MemberStatus], id: u64, urls: &[String]) -> Result<(), Rejection> {
    find(members, id)?;
    check_urls(members, Some(id), urls)
}

/// Checks the promotion of a learner; `last` is the leader's last index.
///
/// # Errors
/// The member does not exist, is a voter already, or is too far behind.
pub fn promote(members: &[MemberStatus], id: u64, last: u64) -> Result<(), Rejection> {
    let member = find(members, id)?;
    if !member.learner {
        return Err(Rejection::NotLearner);
    }
    // As in etcd, the learner must have 90 % of the log.
    if u128::from(member.matched) * 10 < u128::from(last) * 9 { Err(Rejection::LearnerNotReady) } else { Ok(()) }
}

/// Lists new voters that have caught up to within 100 entries.
pub fn caught_up(members: &[MemberStatus], last: u64) -> BTreeSet<u64> {
    const MAX_LAG: u64 = 100;
    let near =
        |member: &&MemberStatus| member.node.to_vote && member.active && last.saturating_sub(member.matched) <= MAX_LAG;
    members.iter().filter(near).map(|member| member.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member as "v" or "l" (voter, learner), then "s" (started), then "a" (active).
    fn members(kinds: &[&str]) -> Vec<MemberStatus> {
        let member = |(place, kind): (usize, &&str)| {
            let name = if kind.contains('s') { format!("m{place}") } else { String::new() };
            let node = MemberNode { name, peer_urls: vec![format!("http://10.0.0.{place}:1")], ..Default::default() };
            MemberStatus {
                id: place as u64,
                node,
                learner: kind.contains('l'),
                active: kind.contains('a'),
                matched: 50,
            }
        };
        kinds.iter().enumerate().map(member).collect()
    }

    fn url(text: &str) -> Vec<String> {
        vec![text.to_owned()]
    }

    #[test]
    fn additions() {
        let new = url("http://10.0.0.9:1");
        type Case<'a> = (&'a [&'a str], &'a [String], bool, Result<(), Rejection>);
        let cases: [Case; 8] = [
            (&["vsa"], &new, false, Ok(())),
            (&["vsa", "v"], &new, false, Err(Rejection::NotEnoughStarted)),
            (&["vsa", "vsa", "v"], &new, false, Err(Rejection::NotEnoughStarted)),
            (&["vsa", "vs", "vsa"], &new, false, Ok(())),
            (&["vsa"], &new, true, Ok(())),
            (&["vsa", "l"], &new, true, Err(Rejection::TooManyLearners)),
            (&["vsa"], &url("http://10.0.0.0:1"), false, Err(Rejection::PeerUrlExists)),
            (&["vsa"], &url("10.0.0.9"), false, Err(Rejection::BadMemberUrls)),
        ];
        for (kinds, urls, learner, expected) in cases {
            assert_eq!(add(&members(kinds), urls, learner, 1, true), expected, "{kinds:?} {urls:?}");
        }
        assert_eq!(add(&members(&["vsa", "v"]), &new, false, 1, false), Ok(()));
        assert_eq!(add(&members(&["vsa"]), &[], false, 1, true), Err(Rejection::BadMemberUrls));
    }

    #[test]
    fn removals() {
        let cases: [(&[&str], u64, Result<(), Rejection>); 8] = [
            (&["vsa"], 0, Err(Rejection::NotEnoughStarted)),
            (&["vsa", "vsa", "vsa"], 7, Err(Rejection::MemberNotFound)),
            (&["vsa", "vsa", "vsa"], 1, Ok(())),
            (&["vsa", "vsa", "vsa"], 0, Ok(())),
            (&["vsa", "vsa", "vs"], 2, Ok(())),
            (&["vsa", "vsa", "vs"], 1, Err(Rejection::Unhealthy)),
            (&["vsa", "v", "vsa"], 2, Err(Rejection::NotEnoughStarted)),
            (&["vsa", "ls"], 1, Ok(())),
        ];
        for (kinds, id, expected) in cases {
            assert_eq!(remove(&members(kinds), 0, id, true), expected, "{kinds:?} {id}");
        }
    }

    #[test]
    fn promotions_and_updates() {
        let all = members(&["vsa", "lsa"]);
        assert_eq!(promote(&all, 1, 55), Ok(()));
        assert_eq!(promote(&all, 1, 56), Err(Rejection::LearnerNotReady));
        assert_eq!(promote(&all, 0, 50), Err(Rejection::NotLearner));
        assert_eq!(promote(&all, 9, 50), Err(Rejection::MemberNotFound));
        assert_eq!(update(&all, 1, &url("http://10.0.0.1:1")), Ok(()));
        assert_eq!(update(&all, 1, &url("http://10.0.0.0:1")), Err(Rejection::PeerUrlExists));
        assert_eq!(update(&all, 9, &url("http://10.0.0.8:1")), Err(Rejection::MemberNotFound));
        let mut all = members(&["vsa", "sa", "s", "sa"]);
        (1..4).for_each(|place| all[place].node.to_vote = true);
        all[3].matched = 10;
        assert_eq!(caught_up(&all, 120), BTreeSet::from([1]));
    }
}
