//! Renders [`Metrics`] in the Prometheus text format.

use super::{Labels, Metrics, Phase, PluginMetrics, Series, USERS};
use crate::request_info::Operation;
use api_resources::warnings;
use daemon::metrics::{Family, Page};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Labels {
    /// Returns the names and values of all labels except `code`.
    fn pairs(&self) -> Vec<(&str, &str)> {
        vec![
            ("component", "apiserver"),
            ("group", &self.group),
            ("resource", &self.resource),
            ("scope", self.scope),
            ("subresource", self.subresource),
            ("verb", self.verb),
            ("version", &self.version),
        ]
    }

    /// Adds the label `dry_run`, which upstream has on some metrics. Its value is always empty here.
    fn pairs_with_dry_run(&self) -> Vec<(&str, &str)> {
        let mut pairs = self.pairs();
        pairs.insert(1, ("dry_run", ""));
        pairs
    }
}

/// Writes the request, admission, watch and authentication metrics.
pub fn write(page: &mut Page, metrics: &Metrics) {
    admission(page, metrics);
    metrics.policies.write(page);
    metrics.webhooks.write(page);

    let name = page.family(Family::gauge(
        "apiserver_current_inflight_requests",
        "Requests that are being served, by kind (mutating or readOnly).",
    ));
    page.sample(name, &[("request_kind", "mutating")], metrics.writing.load(Ordering::Relaxed));
    page.sample(name, &[("request_kind", "readOnly")], metrics.reading.load(Ordering::Relaxed));

    let name = page.family(Family::gauge(
        "apiserver_longrunning_requests",
        "Open watches, logs and other streams, by verb and resource.",
    ));
    for (labels, guard) in metrics.running.lock().iter() {
        // Each request holds a clone of the guard, and so does the map.
        page.sample(name, &labels.pairs(), Arc::strong_count(&guard.0) - 1);
    }

    requests(page, &metrics.requests.lock());

    let name = page.family(Family::counter(
        "apiserver_request_terminations_total",
        "Requests that were throttled, timed out or panicked.",
    ));
    for (labels, count) in metrics.terminated.lock().iter() {
        let code = labels.code.to_string();
        page.sample(name, &[vec![("code", code.as_str())], labels.pairs()].concat(), count);
    }

    events(page, metrics);
    authentication(page, metrics);
}

fn admission(page: &mut Page, metrics: &Metrics) {
    let name = page.family(Family::histogram(
        "apiserver_admission_controller_admission_duration_seconds",
        "Time that admission plugins take, by plugin name and operation.",
    ));
    for plugin in &metrics.admission {
        let durations = plugin.durations.lock();
        for (phase, phase_name) in [(Phase::Admit, "admit"), (Phase::Validate, "validate")] {
            for operation in Operation::ALL {
                for rejected in [false, true] {
                    let histogram = &durations[PluginMetrics::index(phase, operation, rejected)];
                    if histogram.count() == 0 {
                        continue;
                    }
                    let labels = [
                        ("name", plugin.name),
                        ("operation", operation.name()),
                        ("rejected", if rejected { "true" } else { "false" }),
                        ("type", phase_name),
                    ];
                    page.histogram(name, &labels, histogram);
                }
            }
        }
    }
}

fn requests(page: &mut Page, by_code: &BTreeMap<Labels, Series>) {
    let name = page
        .family(Family::counter("apiserver_request_total", "Finished requests, by verb, resource and status code."));
    for (labels, series) in by_code {
        let code = labels.code.to_string();
        let pairs = [vec![("code", code.as_str())], labels.pairs_with_dry_run()].concat();
        page.sample(name, &pairs, series.durations.count());
    }

    // The remaining metrics have no `code` label.
    let mut merged: BTreeMap<Labels, Series> = BTreeMap::new();
    for (labels, series) in by_code {
        let sum = merged.entry(Labels { code: 0, ..labels.clone() }).or_default();
        sum.durations.merge(&series.durations);
        sum.sli_durations.merge(&series.sli_durations);
        sum.sizes.merge(&series.sizes);
    }

    let name = page.family(Family::histogram(
        "apiserver_request_duration_seconds",
        "Time that requests take, by verb and resource.",
    ));
    for (labels, series) in &merged {
        page.histogram(name, &labels.pairs_with_dry_run(), &series.durations);
    }

    let name = page.family(Family::histogram(
        "apiserver_request_sli_duration_seconds",
        "Time that requests other than streams take, excluding queueing and admission webhooks.",
    ));
    for (labels, series) in merged.iter().filter(|(labels, _)| !labels.is_long_running()) {
        page.histogram(name, &labels.pairs(), &series.sli_durations);
    }

    let name = page.family(Family::histogram(
        "apiserver_response_sizes",
        "Size in bytes of the responses to reads, by verb and resource.",
    ));
    for (labels, series) in merged.iter().filter(|(_, series)| series.sizes.count() > 0) {
        page.histogram(name, &labels.pairs(), &series.sizes);
    }

    deprecated_apis(page, merged.keys());
}

fn deprecated_apis<'a>(page: &mut Page, requested: impl Iterator<Item = &'a Labels>) {
    // The set merges the verbs and scopes of a resource.
    let mut deprecated: BTreeSet<[(&str, &str); 5]> = BTreeSet::new();
    for Labels { group, version, resource, subresource, .. } in requested {
        if warnings::deprecation(group, version, resource).is_some() {
            deprecated.insert([
                ("group", group),
                ("removed_release", ""),
                ("resource", resource),
                ("subresource", subresource),
                ("version", version),
            ]);
        }
    }
    let name = page
        .family(Family::gauge("apiserver_requested_deprecated_apis", "1 for each deprecated API that was requested."));
    for labels in &deprecated {
        page.sample(name, labels, 1);
    }
}

fn events(page: &mut Page, metrics: &Metrics) {
    // Both families are written from one copy, so that they agree and watches do not wait for the formatting.
    let copy: Vec<_> = metrics.events.lock().iter().map(|(key, sizes)| (key.clone(), sizes.lock().clone())).collect();

    let name = page.family(Family::histogram(
        "apiserver_watch_events_sizes",
        "Size in bytes of the events sent to watches, by resource.",
    ));
    for ((group, version, resource), sizes) in &copy {
        page.histogram(name, &[("group", group), ("resource", resource), ("version", version)], sizes);
    }

    let name = page.family(Family::counter("apiserver_watch_events_total", "Events sent to watches, by resource."));
    for ((group, version, resource), sizes) in &copy {
        page.sample(name, &[("group", group), ("resource", resource), ("version", version)], sizes.count());
    }
}

fn authentication(page: &mut Page, metrics: &Metrics) {
    let name = page.family(Family::histogram(
        "apiserver_client_certificate_expiration_seconds",
        "Time until the client certificate expires, for each request that has one.",
    ));
    page.histogram(name, &[], &metrics.certificates.lock());

    let name =
        page.family(Family::counter("authenticated_user_requests", "Authenticated requests, by user or kind of user."));
    for (user, count) in USERS.into_iter().chain(["email_id", "other"]).zip(&metrics.users) {
        let count = count.load(Ordering::Relaxed);
        if count > 0 {
            page.sample(name, &[("username", user)], count);
        }
    }

    let name = page.family(Family::counter("authentication_attempts", "Authentication attempts, by result."));
    for (result, count) in ["success", "failure", "error"].into_iter().zip(&metrics.attempts) {
        page.sample(name, &[("result", result)], count.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::PLUGINS;
    use std::time::Duration;

    #[test]
    fn one_request_feeds_all_request_metrics() {
        let metrics = Metrics::new([]);
        let get = Labels { verb: "GET", ..Labels::default() };
        for (code, millis, waited) in [(200, 1, 0), (200, 9030, 9000), (404, 70_000, 0)] {
            metrics.record(&get, code, Duration::from_millis(millis), Duration::from_millis(waited), Some(5000));
        }
        let watch = Labels { verb: "WATCH", version: "v1".into(), resource: "endpoints".into(), ..Labels::default() };
        metrics.record(&watch, 200, Duration::from_millis(1), Duration::ZERO, None);
        let mut page = Page::default();
        requests(&mut page, &metrics.requests.lock());
        let out = page.into_text();
        let series =
            "component=\"apiserver\",group=\"\",resource=\"\",scope=\"\",subresource=\"\",verb=\"GET\",version=\"\"";
        let with_dry_run = series.replacen(',', ",dry_run=\"\",", 1);
        let expected = [
            "apiserver_request_total{code=\"200\",component=\"apiserver\",dry_run=\"\",group=\"\",resource=\"\",scope=\"\",subresource=\"\",verb=\"GET\",version=\"\"} 2".to_string(),
            format!("apiserver_request_duration_seconds_bucket{{{with_dry_run},le=\"0.005\"}} 1"),
            format!("apiserver_request_sli_duration_seconds_bucket{{{series},le=\"0.05\"}} 2"),
            format!("apiserver_request_sli_duration_seconds_bucket{{{series},le=\"5\"}} 2"),
            format!("apiserver_request_sli_duration_seconds_bucket{{{series},le=\"60\"}} 2"),
            format!("apiserver_request_sli_duration_seconds_count{{{series}}} 3"),
            format!("apiserver_response_sizes_bucket{{{series},le=\"1e+06\"}} 3"),
            "apiserver_requested_deprecated_apis{group=\"\",removed_release=\"\",resource=\"endpoints\",subresource=\"\",version=\"v1\"} 1".to_string(),
        ];
        for part in expected {
            assert!(out.contains(&part), "{part} in {out}");
        }
        assert!(!out.contains("sli_duration_seconds_count{component=\"apiserver\",group=\"\",resource=\"endpoints\""));
        assert!(!out.contains("response_sizes_count{component=\"apiserver\",group=\"\",resource=\"endpoints\""));
    }

    #[test]
    fn admission_is_recorded_per_plugin() {
        let metrics = Metrics::new(PLUGINS.iter().map(|plugin| plugin.name()));
        let elapsed = Duration::from_millis(1);
        metrics.record_admission(0, Phase::Admit, Operation::Create, false, elapsed);
        metrics.record_admission(0, Phase::Validate, Operation::Connect, true, elapsed);
        metrics.record_admission(PLUGINS.len() - 1, Phase::Validate, Operation::Delete, false, elapsed);
        let mut page = Page::default();
        admission(&mut page, &metrics);
        let out = page.into_text();
        let first = PLUGINS[0].name();
        let last = PLUGINS[PLUGINS.len() - 1].name();
        for labels in [
            format!("name=\"{first}\",operation=\"CREATE\",rejected=\"false\",type=\"admit\""),
            format!("name=\"{first}\",operation=\"CONNECT\",rejected=\"true\",type=\"validate\""),
            format!("name=\"{last}\",operation=\"DELETE\",rejected=\"false\",type=\"validate\""),
        ] {
            assert!(out.contains(&format!("_count{{{labels}}} 1")), "{labels} in {out}");
        }
        assert_eq!(out.matches("_count").count(), 3);
    }

    #[test]
    fn users_and_their_certificates_are_counted() {
        let metrics = Metrics::new([]);
        metrics.record_certificate(700_000);
        let users = ["admin", "a@b", "root", "root"];
        users.iter().for_each(|user| metrics.record_user(user));
        let mut page = Page::default();
        authentication(&mut page, &metrics);
        let out = page.into_text();
        for want in [
            "expiration_seconds_bucket{le=\"604800\"} 0",
            "expiration_seconds_bucket{le=\"2.592e+06\"} 1",
            "username=\"admin\"} 1",
            "username=\"email_id\"} 1",
            "username=\"other\"} 2",
        ] {
            assert!(out.contains(want), "{want} in {out}");
        }
    }
}
