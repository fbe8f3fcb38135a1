//! Metrics about the expiry of certificates, the clock's synchronization, backups, and the store (Corten's etcd).

use std::time::Duration;

use apimachinery::cron::{self, Schedule};
use daemon::metrics::{Family, Page};
use jiff::{SignedDuration, Timestamp};
use machine_api::v1::{TimeResponse, TimeState};
use machine_config::Role;
use store_api::etcdserverpb::StatusRequest;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;

use super::labelled;
use crate::config::Running;
use crate::identity::certificates::{self, Certificate};
use crate::machine::Machine;
use crate::subsystems::membership::plan::Cluster;
use crate::subsystems::membership::{self, peers};

/// Long enough for `membership::cluster`, which sends two consecutive rounds of requests to the members.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn write(page: &mut Page, machine: &Machine, running: &Running) {
    let leaves = running.leaves();
    let authorities = certificates::authorities(&running.config);
    let family = Family::gauge(
        "corten_certificate_expiration_timestamp_seconds",
        "Unix time at which the certificate expires, by file.",
    );
    labelled(page, family, "file", leaves.iter().map(Certificate::expiry));
    let family = Family::gauge(
        "corten_authority_expiration_timestamp_seconds",
        "Unix time at which the CA certificate expires, by configuration field.",
    );
    labelled(page, family, "field", authorities.iter().map(Certificate::expiry));
    // A machine that shares its host's kernel does not control the clock.
    if machine.owns_kernel {
        clock(page, &machine.time.borrow());
    }
    backups(page, machine, running);
    if running.config.role != Role::Worker && membership::has_store(machine).await {
        let cluster = tokio::time::timeout(STORE_TIMEOUT, membership::cluster(machine, running)).await;
        members(page, &cluster.ok().and_then(Result::ok).unwrap_or_default());
        let _ = tokio::time::timeout(STORE_TIMEOUT, store(page, machine, running)).await;
    }
}

/// Writes the clock's metrics, unless NTP is disabled.
fn clock(page: &mut Page, time: &TimeResponse) {
    let is_synchronized = time.state() == TimeState::Synchronized;
    if is_synchronized || time.state() == TimeState::Unsynchronized {
        let family = Family::gauge(
            "corten_time_synchronized",
            "1 if the clock is synchronized with an NTP server, otherwise 0.",
        );
        page.single(family, u8::from(is_synchronized));
    }
    if is_synchronized {
        let family = Family::gauge(
            "corten_time_offset_seconds",
            "How far the clock was behind its NTP server at the last poll.",
        );
        page.single(family, time.offset_nanos as f64 / 1e9);
    }
}

fn backups(page: &mut Page, machine: &Machine, running: &Running) {
    let snapshots = machine.reports.snapshots.borrow();
    let failing = snapshots.iter().map(|(place, backup)| (place.as_str(), u8::from(backup.failure.is_some())));
    let family = Family::gauge(
        "corten_snapshot_failing",
        "1 if a snapshot of the store is overdue or old ones cannot be deleted, by destination.",
    );
    labelled(page, family, "destination", failing);
    let newest = snapshots.iter().filter_map(|(place, backup)| Some((place.as_str(), backup.newest?.as_second())));
    let family = Family::gauge(
        "corten_snapshot_newest_timestamp_seconds",
        "Unix time of the newest snapshot of the store, by destination.",
    );
    labelled(page, family, "destination", newest);

    let schedule =
        running.config.cluster.storage.backups.as_ref().and_then(|backups| cron::parse(&backups.schedule).ok());
    if let Some(due) = schedule.and_then(|schedule| due(&schedule, Timestamp::now())) {
        // A drill makes no backups, so none is ever overdue. Without the metric, an alert would ask for a schedule.
        let due = if running.config.cluster.drill.is_some() { Timestamp::UNIX_EPOCH } else { due };
        let family = Family::gauge(
            "corten_volume_backups_due_timestamp_seconds",
            "Unix time of the latest scheduled volume backup that should have finished by now.",
        );
        page.single(family, due.as_second());
    }
}

/// Returns the last scheduled time whose backups should be complete by now. Backups get six hours to complete, since a
/// node backs up its volumes one after another.
fn due(schedule: &Schedule, now: Timestamp) -> Option<Timestamp> {
    schedule.last(Timestamp::UNIX_EPOCH, now.checked_sub(SignedDuration::from_hours(6)).ok()?)
}

/// Writes the metrics of the store's members. If there is no quorum, the members' health is left out, because every
/// member would look unhealthy. A member that has never started has no name, and is always left out.
fn members(page: &mut Page, cluster: &Cluster) {
    let family = Family::gauge(
        "corten_store_has_quorum",
        "1 if this machine reaches a member of the store that has a leader, otherwise 0.",
    );
    page.single(family, u8::from(cluster.has_quorum));
    let known = cluster.members.iter().filter(|member| cluster.has_quorum && !member.name.is_empty());
    let healthy = known.map(|member| (member.name.as_str(), u8::from(member.healthy)));
    let family =
        Family::gauge("corten_store_member_healthy", "1 if the store member responds and has a leader, otherwise 0.");
    labelled(page, family, "member", healthy);
}

async fn store(page: &mut Page, machine: &Machine, running: &Running) {
    let Ok(channel) = peers::connect(&machine.paths, &running.node.ip.to_string(), peers::PORT).await else { return };
    let Ok(response) = MaintenanceClient::new(channel).status(StatusRequest {}).await else { return };
    let status = response.into_inner();
    page.single(Family::gauge("corten_store_size_bytes", "Size of this store member's data."), status.db_size);
    page.single(
        Family::gauge("corten_store_quota_bytes", "Size at which this store member rejects writes."),
        status.db_size_quota,
    );
    page.single(
        Family::gauge("corten_store_alarms", "Active alarms of the store, such as a full disk."),
        status.errors.len(),
    );
}

#[cfg(test)]
mod tests {
    use machine_api::v1::StoreMember;

    use super::*;
    use crate::status::metrics::samples;

    #[test]
    fn only_a_clock_with_servers_is_reported() {
        for (state, expected) in [
            (TimeState::Disabled, &[][..]),
            (TimeState::Unsynchronized, &["corten_time_synchronized 0"]),
            (TimeState::Synchronized, &["corten_time_synchronized 1", "corten_time_offset_seconds -0.25"]),
        ] {
            let time = TimeResponse { state: state.into(), offset_nanos: -250_000_000, ..TimeResponse::default() };
            assert_eq!(samples(|page| clock(page, &time)), expected);
        }
    }

    #[test]
    fn members_are_reported_only_with_a_quorum() {
        let member = StoreMember { name: "a".into(), ..StoreMember::default() };
        let cluster =
            |has_quorum| Cluster { own: 0, has_quorum, members: vec![member.clone(), StoreMember::default()] };
        let has_quorum = false;
        assert_eq!(samples(|page| members(page, &cluster(has_quorum))), ["corten_store_has_quorum 0"]);
        let has_quorum = true;
        let expected = ["corten_store_has_quorum 1", r#"corten_store_member_healthy{member="a"} 0"#];
        assert_eq!(samples(|page| members(page, &cluster(has_quorum))), expected);
    }

    #[test]
    fn backups_of_volumes_get_six_hours() {
        let schedule = cron::parse("@every 24h").unwrap();
        let at = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
        // The backups that are scheduled for hour 48 become due at hour 54. Until then, those of hour 24 are due.
        assert_eq!([53, 54].map(|now| due(&schedule, at(now))), [Some(at(24)), Some(at(48))]);
    }
}
