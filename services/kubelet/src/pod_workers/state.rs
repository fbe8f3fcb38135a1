//! The pod worker's lifecycle state machine. Pure.
//!
//! ```text
//! Running ──deleted, removed or terminal──▶ Terminating ──▶ Releasing ──▶ Terminated (the API object remains)
//!                                                               │             │
//!                                                               ▼             │
//!                               Gone ◀──removed── Finalizing ◀── Removing ◀───┘ deleted or removed
//! ```
//!
//! A running pod can also be halted for a node shutdown, which is final for this kubelet but not for the pod.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    #[default]
    Running,
    /// Containers are being stopped with this grace period in seconds.
    Terminating(i64),
    /// Volumes and the cgroup are being released.
    Releasing,
    /// The pod is terminal. Exited containers and logs are kept while the API object exists.
    Terminated,
    /// Exited containers and logs are being removed.
    Removing,
    /// Waiting for the API object to be deleted.
    Finalizing,
    Gone,
    /// Its containers are stopped, or being stopped, and start again after the next boot.
    Halted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The pod was added or updated. Carries the grace period if it is being deleted.
    Updated(Option<i64>),
    /// The API object is gone. Carries the grace period in seconds.
    Removed(i64),
    /// The pod is terminal. Carries the grace period for any remaining containers.
    Terminal(i64),
    /// The node is shutting down. Carries the grace period in seconds.
    NodeShutdown(i64),
    /// A container or a referenced object changed.
    Woken,
    /// The current stage's action completed.
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reconcile the containers with the spec.
    Sync,
    /// Stop the containers, cancelling any action in progress.
    Stop(i64),
    /// Like `Stop`, but keep the pod's sandbox, claims and phase.
    Halt(i64),
    /// Release volumes and the cgroup.
    Release,
    /// Remove exited containers and logs.
    Remove,
    /// Publish the final status and delete the API object.
    Finalize,
    Exit,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodState {
    pub stage: Stage,
    deleted: bool,
    removed: bool,
}

impl PodState {
    /// Applies an event and returns the next action, if any.
    pub fn step(&mut self, event: Event) -> Option<Action> {
        match event {
            Event::Updated(Some(_)) => self.deleted = true,
            Event::Removed(_) => self.removed = true,
            _ => {}
        }
        let (stage, action) = self.next(event)?;
        self.stage = stage;
        Some(action)
    }

    fn next(&self, event: Event) -> Option<(Stage, Action)> {
        match (self.stage, event) {
            (Stage::Running, Event::Updated(None) | Event::Woken) => Some((Stage::Running, Action::Sync)),
            (Stage::Running, Event::Updated(Some(grace)) | Event::Removed(grace)) => {
                Some((Stage::Terminating(grace), Action::Stop(grace)))
            }
            (Stage::Running, Event::Terminal(grace)) => Some((Stage::Terminating(grace), Action::Stop(grace))),
            (Stage::Running, Event::NodeShutdown(grace)) => Some((Stage::Halted, Action::Halt(grace))),
            // The grace period can only be shortened.
            (Stage::Terminating(now), Event::Updated(Some(grace)) | Event::Removed(grace)) if grace < now => {
                Some((Stage::Terminating(grace), Action::Stop(grace)))
            }
            (Stage::Terminating(_), Event::Done) => Some((Stage::Releasing, Action::Release)),
            (Stage::Releasing, Event::Done) if self.deleted || self.removed => Some((Stage::Removing, Action::Remove)),
            (Stage::Terminated, Event::Updated(Some(_)) | Event::Removed(_)) => Some((Stage::Removing, Action::Remove)),
            (Stage::Removing, Event::Done) if self.removed => Some((Stage::Gone, Action::Exit)),
            (Stage::Removing, Event::Done) => Some((Stage::Finalizing, Action::Finalize)),
            (Stage::Finalizing, Event::Removed(_)) => Some((Stage::Gone, Action::Exit)),
            _ => None,
        }
    }

    /// Makes the only transition that has no action: from releasing to terminated.
    pub fn settle(&mut self) {
        if self.stage == Stage::Releasing && !self.deleted && !self.removed {
            self.stage = Stage::Terminated;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(events: &[Event]) -> (PodState, Vec<Option<Action>>) {
        let mut state = PodState::default();
        let actions = events
            .iter()
            .map(|event| {
                let action = state.step(*event);
                if action.is_none() && *event == Event::Done {
                    state.settle();
                }
                action
            })
            .collect();
        (state, actions)
    }

    #[test]
    fn a_deleted_pod_is_stopped_released_removed_and_reported() {
        let (state, actions) = run(&[
            Event::Updated(None),
            Event::Updated(Some(30)),
            Event::Done,
            Event::Done,
            Event::Done,
            Event::Removed(0),
        ]);
        use Action::*;
        assert_eq!(actions, [Some(Sync), Some(Stop(30)), Some(Release), Some(Remove), Some(Finalize), Some(Exit)]);
        assert_eq!(state.stage, Stage::Gone);
    }

    #[test]
    fn a_halted_pod_stays_down_and_a_terminating_one_goes_on() {
        let (_, actions) = run(&[Event::NodeShutdown(30), Event::Woken, Event::Updated(None), Event::Terminal(5)]);
        assert_eq!(actions, [Some(Action::Halt(30)), None, None, None]);
        let (_, actions) = run(&[Event::Updated(Some(30)), Event::NodeShutdown(30), Event::Done]);
        assert_eq!(actions, [Some(Action::Stop(30)), None, Some(Action::Release)]);
    }

    #[test]
    fn shorter_grace_period_overrides_earlier_deletion() {
        let (_, actions) =
            run(&[Event::Updated(Some(30)), Event::Updated(Some(60)), Event::Woken, Event::Updated(Some(0))]);
        assert_eq!(actions, [Some(Action::Stop(30)), None, None, Some(Action::Stop(0))]);
    }

    #[test]
    fn a_completed_pod_keeps_its_records_until_it_is_deleted() {
        let (state, _) = run(&[Event::Terminal(30), Event::Done, Event::Done]);
        assert_eq!(state.stage, Stage::Terminated);
        let (state, actions) =
            run(&[Event::Terminal(30), Event::Done, Event::Done, Event::Woken, Event::Updated(Some(30))]);
        assert_eq!(actions[3..], [None, Some(Action::Remove)]);
        assert_eq!(state.stage, Stage::Removing);
    }

    #[test]
    fn orphaned_pod_is_removed_without_status_update() {
        let (state, actions) = run(&[Event::Updated(None), Event::Removed(1), Event::Done, Event::Done, Event::Done]);
        assert_eq!(actions.last(), Some(&Some(Action::Exit)));
        assert_eq!(state.stage, Stage::Gone);
    }

    #[test]
    fn deletion_while_completing_is_not_forgotten() {
        let (_, actions) = run(&[Event::Terminal(30), Event::Updated(Some(60)), Event::Done, Event::Done]);
        assert_eq!(actions[2..], [Some(Action::Release), Some(Action::Remove)]);
    }
}
