//! Kubernetes's version skew rules, for an upgrade that changes the minor version of Kubernetes (a [`Level`]). A
//! cluster goes up one minor version at a time, apart from the skips that [`Level::reaches`] allows, and no worker may
//! be ahead of a control plane. This module does no I/O.

use release::Level;

/// A machine of the cluster.
#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) is_control_plane: bool,
    /// The machine's current minor version of Kubernetes.
    pub(super) now: Level,
    /// The machine's minor version at the end of this run.
    pub(super) next: Level,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum VersionSkewError {
    #[error(
        "{name} runs Kubernetes {now}, and an upgrade cannot downgrade it to {next}; `cortenctl rollback` returns a \
         machine to its previous system"
    )]
    Down { name: String, now: Level, next: Level },
    #[error(
        "{name} runs Kubernetes {now}, which is more than one minor version below {next}; upgrade the whole cluster \
         to each minor version in between first"
    )]
    TooFar { name: String, now: Level, next: Level },
    #[error(
        "the image has Kubernetes {next}, and this cortenctl is built for {own}; use the cortenctl of the \
         image's release"
    )]
    WrongClient { next: Level, own: Level },
    #[error(
        "the worker {worker} would run a newer Kubernetes than the control plane {control_plane}; control planes must \
         be upgraded first and rolled back last"
    )]
    WorkerAhead { worker: String, control_plane: String },
}

/// Checks an upgrade. `own` is the minor version that this `cortenctl` was built for. An upgrade to any other minor
/// version is rejected, because `cortenctl` does not know that version's rules.
pub(super) fn check(members: &[Member], own: Level) -> Result<(), VersionSkewError> {
    for &Member { ref name, now, next, .. } in members.iter().filter(|member| member.next != member.now) {
        if next < now {
            return Err(VersionSkewError::Down { name: name.clone(), now, next });
        }
        // Every machine must be close enough to the new minor version, even a machine that this run does not upgrade.
        if let Some(behind) = members.iter().find(|member| !member.now.reaches(next)) {
            return Err(VersionSkewError::TooFar { name: behind.name.clone(), now: behind.now, next });
        }
        if next != own {
            return Err(VersionSkewError::WrongClient { next, own });
        }
    }
    check_order(members)
}

/// Fails if this run would put a worker ahead of a control plane. A worker that is ahead already is no error, so that
/// the control planes can catch up with it.
pub(super) fn check_order(members: &[Member]) -> Result<(), VersionSkewError> {
    let (control_planes, workers): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.is_control_plane);
    for worker in workers {
        for control_plane in &control_planes {
            let is_caused_by_this_run = worker.next > worker.now || control_plane.next < control_plane.now;
            if worker.next > control_plane.next && is_caused_by_this_run {
                return Err(VersionSkewError::WorkerAhead {
                    worker: worker.name.clone(),
                    control_plane: control_plane.name.clone(),
                });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn level(minor: &str) -> Level {
        format!("1.{minor}").parse().unwrap()
    }

    /// Parses a cluster with one word for each machine. `c35>37` is a control plane that goes from 1.35 to 1.37, and
    /// `w35` is a worker that stays at 1.35.
    fn members(text: &str) -> Vec<Member> {
        let member = |word: &str| {
            let (now, next) = word[1..].split_once('>').unwrap_or((&word[1..], &word[1..]));
            Member { name: word.into(), is_control_plane: word.starts_with('c'), now: level(now), next: level(next) }
        };
        text.split(' ').map(member).collect()
    }

    #[test]
    fn a_cluster_goes_up_by_one_minor_version_with_its_control_planes_first() {
        // Each row has the cluster, the minor version of cortenctl, and a part of the expected result. The step from
        // 1.35 to 1.37 is an allowed skip.
        for (cluster, own, want) in [
            ("c37>38 w37>38", "38", "Ok"),
            ("c35>37 c35>37 w35>37", "37", "Ok"),
            ("c37 c35>37 w35", "37", "Ok"),
            ("c37 w35>37", "37", "Ok"),
            ("c35 w35", "37", "Ok"),
            ("c35>37 c35 w37", "37", "Ok"),
            ("c37>39", "39", "TooFar"),
            ("c35>38", "38", "TooFar"),
            ("c37>38 w35", "38", "TooFar { name: \"w35\""),
            ("c37>35 w37>35", "37", "Down"),
            ("c37>38", "37", "WrongClient"),
            ("c35 w35>37", "37", "WorkerAhead"),
            ("c35>37 c35 w35>37", "37", "control_plane: \"c35\""),
        ] {
            let got = format!("{:?}", check(&members(cluster), level(own)));
            assert!(got.contains(want), "{cluster}: {got}");
        }
    }

    #[test]
    fn workers_roll_back_first() {
        for (cluster, is_ordered) in [("c37 w37>35", true), ("c37>35 c37 w35", true), ("c37>35 c37 w37", false)] {
            assert_eq!(check_order(&members(cluster)).is_ok(), is_ordered, "{cluster}");
        }
    }
}
