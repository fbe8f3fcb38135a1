//! Event sequences for three services: `a` always runs, `b` (after a) on workers, `c` (after b) on control planes.

use super::Action::{Kill, Spawn, Terminate};
use super::*;

const fn spec(name: &'static str, target: Target, after: &'static [&'static str]) -> Spec {
    Spec { target, after, grace_ms: 5_000, ..Spec::new(name) }
}

const TABLE: &[Spec] =
    &[spec("a", Target::Maintenance, &[]), spec("b", Target::Worker, &["a"]), spec("c", Target::ControlPlane, &["b"])];
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// Applies each event at its time and asserts the exact actions, ignoring log messages.
fn history(steps: &[(u64, Event, &[Action])]) -> Supervisor {
    let mut supervisor = Supervisor::new(TABLE);
    for (number, (now, event, want)) in steps.iter().enumerate() {
        let mut got = supervisor.step(event.clone(), *now);
        got.retain(|action| !matches!(action, Action::Log(..)));
        assert_eq!(&got, want, "step {number}: {event:?} at {now}");
    }
    supervisor
}

fn exited(row: usize) -> Event {
    Event::Exited(row, "exit code 1".to_owned())
}

fn words(supervisor: &Supervisor) -> Vec<&'static str> {
    supervisor.list().iter().map(|service| service.state.name()).collect()
}

#[test]
fn a_target_starts_in_order_and_a_smaller_one_stops_in_reverse() {
    let supervisor = history(&[
        (0, Event::Tick, &[Spawn(A)]),
        (1, Event::Target(Target::ControlPlane), &[]),
        (2, Event::Started(A, 10), &[Spawn(B)]),
        (3, Event::Started(B, 11), &[Spawn(C)]),
        (4, Event::Started(C, 12), &[]),
        (5, Event::Target(Target::Maintenance), &[Terminate(C)]),
        (6, exited(C), &[Terminate(B)]),
        (7, exited(B), &[]),
    ]);
    assert_eq!(words(&supervisor), ["Running", "Waiting", "Waiting"]);
    assert_eq!(supervisor.deadline(), None);
}

#[test]
fn a_service_that_is_switched_off_is_neither_started_nor_listed() {
    let mut supervisor = history(&[(0, Event::Tick, &[Spawn(A)]), (1, Event::Started(A, 10), &[])]);
    supervisor.enable(|spec| spec.name != "b");
    assert_eq!(supervisor.step(Event::Target(Target::Worker), 2), []);
    assert_eq!(supervisor.step(Event::Start(B), 3), []);
    assert_eq!(words(&supervisor), ["Running", "Waiting"]);
    supervisor.enable(|_| true);
    assert_eq!(supervisor.step(Event::Tick, 4), [Spawn(B)]);
}

#[test]
fn back_off_grows_and_resets_after_a_healthy_run() {
    let supervisor = history(&[
        (0, Event::Tick, &[Spawn(A)]),
        (0, Event::Started(A, 1), &[]),
        (10, exited(A), &[]),
        (1_009, Event::Tick, &[]),
        (1_010, Event::Tick, &[Spawn(A)]),
        (1_010, Event::Started(A, 2), &[]),
        (1_020, exited(A), &[]),
        (3_019, Event::Tick, &[]),
        (3_020, Event::Tick, &[Spawn(A)]),
        (3_020, Event::Started(A, 3), &[]),
        (3_020 + HEALTHY_AFTER_MS, exited(A), &[]),
        (4_020 + HEALTHY_AFTER_MS, Event::Tick, &[Spawn(A)]),
    ]);
    assert_eq!(supervisor.list()[A].restarts, 3);
}

#[test]
fn the_longest_back_off_is_bounded() {
    let mut supervisor = history(&[(0, Event::Tick, &[Spawn(A)])]);
    let mut now = 0;
    for _ in 0..20 {
        let failed = Event::NotStarted { row: A, reason: "no memory".into(), permanent: false };
        supervisor.step(failed, now);
        let at = supervisor.deadline().unwrap();
        assert!(at - now <= MAX_BACKOFF_MS);
        now = at;
        assert_eq!(supervisor.step(Event::Tick, now), [Spawn(A)]);
    }
}

#[test]
fn a_stop_persists_and_escalates_to_sigkill() {
    let supervisor = history(&[
        (0, Event::Tick, &[Spawn(A)]),
        (0, Event::Started(A, 1), &[]),
        (100, Event::Stop(A), &[Terminate(A)]),
        (5_099, Event::Tick, &[]),
        (5_100, Event::Tick, &[Kill(A)]),
        (5_101, Event::Tick, &[]),
        (5_200, exited(A), &[]),
        (90_000, Event::Tick, &[]),
    ]);
    assert_eq!(words(&supervisor)[A], "Stopped");
    let mut supervisor = supervisor;
    assert_eq!(supervisor.step(Event::Start(A), 90_001), [Spawn(A)]);
}

#[test]
fn only_a_shutdown_abandons_a_service_that_survives_sigkill() {
    let mut supervisor = history(&[
        (0, Event::Target(Target::Worker), &[Spawn(A)]),
        (0, Event::Started(A, 1), &[Spawn(B)]),
        (0, Event::Started(B, 2), &[]),
        (0, Event::Restart(B), &[Terminate(B)]),
        (5_000, Event::Tick, &[Kill(B)]),
        // A second process must not start beside the blocked one.
        (60_000, Event::Tick, &[]),
        (60_000, Event::StopAll, &[Terminate(A)]),
        (65_000, Event::Tick, &[Kill(A)]),
    ]);
    assert_eq!(supervisor.deadline(), Some(75_000));
    supervisor.step(Event::Tick, 74_999);
    assert!(!supervisor.all_stopped());
    supervisor.step(Event::Tick, 75_000);
    assert!(supervisor.all_stopped());
}

#[test]
fn admin_can_stop_a_dependency() {
    let supervisor = history(&[
        (0, Event::Target(Target::Worker), &[Spawn(A)]),
        (1, Event::Started(A, 1), &[Spawn(B)]),
        (2, Event::Started(B, 2), &[]),
        (3, Event::Restart(A), &[Terminate(A)]),
        (4, exited(A), &[Spawn(A)]),
        (5, Event::Started(A, 3), &[]),
    ]);
    assert_eq!(words(&supervisor), ["Running", "Running", "Waiting"]);
    assert_eq!(supervisor.list()[A].restarts, 0, "a restart on request is not a failure");
}

#[test]
fn a_stop_during_the_start_is_not_lost() {
    history(&[
        (0, Event::Tick, &[Spawn(A)]),
        (1, Event::Stop(A), &[]),
        (2, Event::Started(A, 1), &[Terminate(A)]),
        (3, exited(A), &[]),
    ]);
}

#[test]
fn missing_binary_is_not_retried_automatically() {
    let missing = Event::NotStarted { row: A, reason: "no such file".into(), permanent: true };
    let supervisor = history(&[
        (0, Event::Tick, &[Spawn(A)]),
        (1, missing, &[]),
        (99_000, Event::Tick, &[]),
        (99_001, Event::Start(A), &[Spawn(A)]),
    ]);
    assert_eq!(words(&supervisor)[A], "Starting");
}

#[test]
fn shutdown_stops_in_reverse_order_and_is_final() {
    let mut supervisor = history(&[
        (0, Event::Target(Target::Worker), &[Spawn(A)]),
        (1, Event::Started(A, 1), &[Spawn(B)]),
        (2, Event::Started(B, 2), &[]),
        (3, Event::StopAll, &[Terminate(B)]),
        (4, Event::Target(Target::ControlPlane), &[]),
        (5, exited(B), &[Terminate(A)]),
    ]);
    assert!(!supervisor.all_stopped());
    supervisor.step(exited(A), 6);
    assert!(supervisor.all_stopped());
    assert_eq!(supervisor.step(Event::Start(A), 7), []);
}

#[test]
fn a_restart_waits_for_a_stopped_dependency() {
    history(&[
        (0, Event::Target(Target::Worker), &[Spawn(A)]),
        (1, Event::Started(A, 1), &[Spawn(B)]),
        (2, Event::Started(B, 2), &[]),
        (10, exited(B), &[]),
        (11, Event::Stop(A), &[Terminate(A)]),
        (12, exited(A), &[]),
        (1_010, Event::Tick, &[]),
        (2_000, Event::Start(A), &[Spawn(A)]),
        (2_001, Event::Started(A, 3), &[Spawn(B)]),
    ]);
}

#[test]
fn a_service_outlives_another_only_when_both_stop() {
    const TABLE: &[Spec] =
        &[spec("a", Target::Maintenance, &[]), Spec { outlives: &["a"], ..spec("b", Target::Worker, &[]) }];
    for (event, first) in [(Event::StopAll, A), (Event::Target(Target::Maintenance), B)] {
        let mut supervisor = Supervisor::new(TABLE);
        for event in [Event::Target(Target::Worker), Event::Started(A, 10), Event::Started(B, 11)] {
            supervisor.step(event, 0);
        }
        let mut actions = supervisor.step(event, 1);
        actions.retain(|action| !matches!(action, Action::Log(..)));
        assert_eq!(actions, [Terminate(first)]);
    }
}

#[test]
fn per_service_timeout_is_honored() {
    history(&[
        (0, Event::Tick, &[Spawn(A)]),
        (0, Event::Started(A, 1), &[]),
        (1, Event::Grace(A, 60_000), &[]),
        (10, Event::StopAll, &[Terminate(A)]),
        (60_009, Event::Tick, &[]),
        (60_010, Event::Tick, &[Kill(A)]),
    ]);
}
