use telemetry_api::settings::LogSource::{Audit, Kernel, Pods, Services};

use super::*;
use crate::tests::documents;
use crate::{Document, Effect, changes, parse};

fn with(telemetry: &str, destinations: &str) -> Document {
    let patch =
        format!("cluster: {{telemetry: {{{telemetry}}}}}\nmachine: {{logging: {{destinations: [{destinations}]}}}}");
    Document::read("c", &documents().controlplane).unwrap().patch("p", &patch).unwrap()
}

fn of(telemetry: &str) -> Option<Telemetry> {
    parse("c", with(telemetry, "").text()).unwrap().cluster.telemetry
}

#[test]
fn each_part_has_its_own_switch() {
    let on = Settings::default;
    assert_eq!(of(""), Some(Telemetry::default()));
    assert_eq!(of("disabled: true, logs: {size: 1Gi}"), None);
    assert_eq!(of("metricsAPIs: {disabled: true}"), Some(Telemetry { metrics_apis: false, settings: on() }));
    let longer = Some(Retention { seconds: 48 * 3600, ..Retention::HISTORY });
    for (section, settings) in [
        ("scrapePods: {disabled: true}", Settings { scrape_pods: false, ..on() }),
        ("history: {disabled: true}", Settings { history: None, ..on() }),
        ("history: {retention: 48h}", Settings { history: longer, ..on() }),
        ("alerts: {disabled: true}", Settings { alerts: None, ..on() }),
        ("logs: {disabled: true}", Settings { logs: None, ..on() }),
        ("logs: {size: 1Gi}", Settings { logs: Some(Retention { bytes: 1 << 30, ..Retention::LOGS }), ..on() }),
        ("victoriaMetrics: {enabled: true}", Settings { victoria_metrics: true, ..on() }),
    ] {
        assert_eq!(of(section), Some(Telemetry { metrics_apis: true, settings }), "{section}");
        let found = changes(&with("", ""), &with(section, ""));
        assert!(!found.is_empty() && found.iter().all(|change| change.effect == Effect::Live), "{section}");
    }
}

#[test]
fn credentials_become_headers() {
    for (fields, name, value) in [
        ("bearerToken: t", "authorization", "Bearer t"),
        ("basicAuth: {username: u, password: p}", "authorization", "Basic dTpw"),
        ("headers: {X-Scope-OrgID: a}", "x-scope-orgid", "a"),
    ] {
        let all = of(&format!("remoteWrite: [{{url: 'https://[fd00::1]/w?db=a', {fields}}}]")).unwrap().settings;
        assert_eq!(all.remote_write[0].headers, [(name.to_owned(), value.to_owned())].into(), "{fields}");
    }
}

#[test]
fn log_destinations_keep_their_old_meaning() {
    let all = [Services, Kernel, Pods, Audit];
    for (fields, url, sources, octet_counting) in [
        ("endpoint: 'tcp://a:1/'", "tcp://a:1", &all[..2], false),
        ("endpoint: 'udp://[fd00::1]:1', sources: [pods]", "udp://[fd00::1]:1", &[Pods], false),
        ("endpoint: 'tls://a:1', format: syslog, framing: octet_counting", "tls://a:1", &all, true),
        ("endpoint: 'http://a/v1/logs', format: otlp", "http://a/v1/logs", &all, false),
    ] {
        let config = parse("c", with("", &format!("{{{fields}}}")).text()).unwrap();
        let found = &config.machine.settings.log_destinations[0];
        assert_eq!((&*found.endpoint.url, &*found.sources, found.octet_counting), (url, sources, octet_counting));
    }
}

/// The section, the log destinations, and a part of the one error.
const WRONG: &[(&str, &str, &str)] = &[
    ("disabled: true", "{endpoint: 'udp://a:1'}", "telemetry.disabled: cannot be combined with machine.logging.dest"),
    ("disabled: true, remoteWrite: [{url: 'http://a'}]", "", "remoteWrite[0]: cannot be combined with cluster.tel"),
    ("disabled: true, victoriaMetrics: {enabled: true}", "", "victoriaMetrics.enabled: cannot be combined with"),
    ("disabled: true, alerts: {disabled: true, webhooks: [{url: 'http://a'}]}", "", "webhooks[0]: cannot be combined"),
    ("alerts: {disabled: true, webhooks: [{url: 'http://a'}]}", "", "with cluster.telemetry.alerts.disabled"),
    ("alerts: {alertmanagers: [{url: 'http://a/api/v2/alerts'}]}", "", "url: must be Alertmanager's own address"),
    ("remoteWrite: [{url: 'https://u:x7351@a'}]", "", "url: must not have a user or a password"),
    ("remoteWrite: [{url: 'http://fd00::1/'}]", "", "url: is not of the form"),
    ("remoteWrite: [{url: 'http://a/b c'}]", "", "url: is not of the form"),
    ("remoteWrite: [{url: 'http://a'}, {url: 'http://a'}]", "", "remoteWrite[1]: is listed twice"),
    ("remoteWrite: [{url: 'http://a', bearerToken: \"x7351\\n\"}]", "", "bearerToken: must be one line"),
    ("remoteWrite: [{url: 'http://a', bearerToken: t, headers: {Authorization: x7351}}]", "", "only one of"),
    ("remoteWrite: [{url: 'http://a', headers: {Content-Type: a}}]", "", "Content-Type: is managed by the system"),
    ("remoteWrite: [{url: 'http://a', headers: {'a b': c}}]", "", "a b: is not the name of a header"),
    ("remoteWrite: [{url: 'http://a', basicAuth: {username: u}}]", "", "basicAuth.password: is required"),
    ("remoteWrite: [{url: 'http://a', ca: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==}]", "", "ca: needs an address"),
    ("externalLabels: {a-b: c}", "", "externalLabels.a-b: is not the name of a label"),
    ("externalLabels: {job: c}", "", "externalLabels.job: is managed by the system"),
    ("history: {retention: 1s}", "", "history.retention: \"1s\" must be from 1m0s to"),
    ("logs: {size: 1Ki}", "", "logs.size: \"1Ki\" is not a size from 16Mi to 1Ti"),
    ("", "{endpoint: 'https://a'}", "endpoint: needs the format loki or otlp"),
    ("", "{endpoint: 'tcp://a:1', format: loki}", "endpoint: is not of the form https://"),
    ("", "{endpoint: 'tcp://a:1', bearerToken: t}", "bearerToken: needs an address that begins with https://"),
    ("", "{endpoint: 'udp://a:1', format: syslog, framing: newline}", "framing: applies only to the format syslog"),
    ("", "{endpoint: 'tcp://a:1', sources: []}", "sources: must not be empty"),
    ("", "{endpoint: 'tcp://a:1', sources: [all]}", "is not a source (services, kernel, pods, audit)"),
];

#[test]
fn mistakes_are_named_without_secrets() {
    for (telemetry, destinations, reason) in WRONG {
        let problems = with(telemetry, destinations).check().unwrap_err();
        let text = problems.to_string();
        assert!(problems.list.len() == 1 && text.contains(reason) && !text.contains("x7351"), "{reason}: {text}");
    }
}

#[test]
fn credentials_are_secret_and_may_differ_between_machines() {
    let document = |secret: &str| {
        let write = format!("{{url: 'http://a', bearerToken: t-{secret}, headers: {{X-Own: h-{secret}}}}}");
        let logs = format!("{{endpoint: 'http://a', format: loki, basicAuth: {{username: u, password: p-{secret}}}}}");
        with(&format!("remoteWrite: [{write}], alerts: {{webhooks: [{{url: 'http://a/w-{secret}'}}]}}"), &logs)
    };
    let redacted = document("7351").redacted();
    assert!(!redacted.text.contains("-7351") && redacted.text.contains("http://a"), "{}", redacted.text);
    assert_eq!(redacted.secrets.iter().filter(|secret| secret.contains("-7351")).count(), 4);
    let shared = |document: Document| {
        Vec::from_iter(document.cluster_settings().into_iter().filter(|(path, _)| path.contains("telemetry")))
    };
    assert_eq!(shared(document("1")), shared(document("2")));
    assert_eq!(shared(with("disabled: false, logs: {disabled: false}, victoriaMetrics: {enabled: false}", "")), []);
    assert_ne!(shared(with("logs: {disabled: true}", "")), []);
}
