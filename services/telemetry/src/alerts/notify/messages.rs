//! Builds the JSON bodies of notifications: for Alertmanager's API v2, and for webhooks in version 4 of Alertmanager's
//! webhook format. Times are in Unix seconds.

use apimachinery::time::rfc3339;
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use telemetry_api::series::Labels;

use super::notification_log::{Entry, Group};

/// An Alertmanager resolves an alert that is not sent again within this many seconds. The time is long enough to
/// outlast a change of the leader or a short outage of the API server.
const VALIDITY: i64 = 15 * 60;
/// Go's zero time, which marks an alert that has not ended.
const NO_END: &str = "0001-01-01T00:00:00Z";

fn time(seconds: i64) -> String {
    rfc3339(Timestamp::from_second(seconds).unwrap_or_default())
}

/// Builds Alertmanager's `PostableAlert`. `external` has the configured labels that are added to every alert.
///
/// The alert's remedy (its advice to the administrator) is appended to the description, because the usual notification
/// templates show only the annotations that kube-prometheus uses.
fn postable(Entry { alert, resolved, .. }: &Entry, external: &Labels, now: i64) -> Value {
    // The alert's own labels come last, so they override external labels of the same name.
    let mut labels = json!(external.iter().chain(&alert.labels).collect::<std::collections::BTreeMap<_, _>>());
    labels["alertname"] = json!(alert.name);
    labels["severity"] = json!(alert.severity);
    json!({
        "labels": labels,
        "annotations": {"summary": alert.description, "description": format!("{} {}", alert.description, alert.remedy)},
        // The clock of the alert's node may be ahead, and Alertmanager refuses an alert that ends before it starts.
        "startsAt": time(alert.since.as_second().min(resolved.unwrap_or(now))),
        "endsAt": time(resolved.unwrap_or(now + VALIDITY)),
    })
}

pub fn for_alertmanager<'a>(entries: impl Iterator<Item = &'a Entry>, external: &Labels, now: i64) -> Value {
    entries.map(|entry| postable(entry, external, now)).collect()
}

/// Builds the message that Alertmanager would send to a webhook if it grouped alerts by name.
pub fn for_webhook(group: &Group<'_>, external: &Labels, now: i64) -> Value {
    let name = group.name;
    let status = |is_firing| if is_firing { "firing" } else { "resolved" };
    let alert = |(fingerprint, entry): (&&str, &&Entry)| {
        let mut alert = postable(entry, external, now);
        alert["status"] = json!(status(entry.resolved.is_none()));
        alert["endsAt"] = json!(entry.resolved.map_or(NO_END.to_owned(), time));
        alert["generatorURL"] = json!("");
        alert["fingerprint"] = json!(fingerprint);
        alert
    };
    let alerts: Vec<Value> = group.entries.iter().map(alert).collect();
    // Returns the entries of a map field that have the same value in all alerts.
    let common = |field: &str| -> Map<String, Value> {
        let first = alerts.first().and_then(|alert| alert[field].as_object()).cloned().unwrap_or_default();
        first.into_iter().filter(|(key, value)| alerts.iter().all(|alert| alert[field][key] == *value)).collect()
    };
    json!({
        "version": "4",
        "receiver": "corten",
        "status": status(group.entries.values().any(|entry| entry.resolved.is_none())),
        // Alertmanager's group key is the route's matchers (here none) and the group's labels.
        "groupKey": format!("{{}}:{{alertname={name:?}}}"),
        "groupLabels": {"alertname": name},
        "commonLabels": common("labels"),
        "commonAnnotations": common("annotations"),
        "externalURL": "",
        "truncatedAlerts": 0,
        "alerts": alerts,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::notify::notification_log::NotificationLog;
    use crate::alerts::notify::notification_log::tests::alert;

    #[test]
    fn an_alert_overrides_external_labels_and_never_ends_before_it_starts() {
        let external = Labels::from([("cluster".into(), "c".into()), ("node".into(), "other".into())]);
        let mut notification_log = NotificationLog::default();
        // The state of every alert is known, so an alert that is missing from an update counts as resolved.
        let is_unknown = false;
        // "A1" is the alert A of node 1. It claims to have started at second 60, although the current time is 10.
        notification_log.update(vec![alert("A1")], |_| is_unknown, 10);
        let expected = json!([{
            "labels": {"alertname": "A", "severity": "warning", "node": "1", "cluster": "c"},
            "annotations": {"summary": "It is full.", "description": "It is full. Empty it."},
            "startsAt": time(10),
            "endsAt": time(10 + VALIDITY),
        }]);
        assert_eq!(for_alertmanager(notification_log.entries(), &external, 10), expected);

        notification_log.mark_delivered("hook", "A", 10);
        // At second 100 (00:01:40), A has ended on node 1 and fires on node 2.
        notification_log.update(vec![alert("A2")], |_| is_unknown, 100);
        let message = for_webhook(&notification_log.due_groups("hook", 100)[0], &external, 100);
        assert_eq!(message["commonLabels"], json!({"alertname": "A", "severity": "warning", "cluster": "c"}));
        assert_eq!([&message["status"], &message["groupKey"]], ["firing", r#"{}:{alertname="A"}"#]);
        for alert in message["alerts"].as_array().unwrap() {
            let expected =
                if alert["labels"]["node"] == "1" { ["resolved", "1970-01-01T00:01:40Z"] } else { ["firing", NO_END] };
            assert_eq!([&alert["status"], &alert["endsAt"]], expected);
        }
    }
}
